"""Infers an external table from a sample of the records of a topic."""
