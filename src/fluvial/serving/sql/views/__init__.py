"""Runs a user's SELECT over stored tables and the rows of views."""
