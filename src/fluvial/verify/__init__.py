"""Checks of stored results against the log. They change no result."""
