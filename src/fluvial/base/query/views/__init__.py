"""Reads the table of a view, for queries and SQL."""
