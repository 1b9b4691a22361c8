"""Evaluates alert rules over the final rows of a pipeline."""
