"""Imports files: a reader for each format yields chunks of rows, and a plan maps their columns to the fields of events."""
