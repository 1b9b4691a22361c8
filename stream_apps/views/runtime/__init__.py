"""Runs the table and the views of one partition. docs/design.md follows some rows through it."""
