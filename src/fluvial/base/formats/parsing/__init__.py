"""Checks and conversions of what users type: arguments and times."""
