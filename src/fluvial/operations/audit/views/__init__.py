"""Compares the Cassandra table of a view with what DuckDB returns for its query. `auditor` is the entry."""
