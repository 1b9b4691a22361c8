"""Imports files: a reader for each format yields chunks of cells, and a plan maps their columns to the fields of events."""
