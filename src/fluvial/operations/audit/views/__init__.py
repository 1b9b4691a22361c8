"""Compares a view with what DuckDB returns for its text."""
