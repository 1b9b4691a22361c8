"""Continues what release 0.3 has stored and published."""
