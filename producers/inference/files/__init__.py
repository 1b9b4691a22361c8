"""Infers a table from all rows of some files, together with the options that their import needs."""
