"""Recomputes pipelines for an audit, and reads the progress of their repairs."""
