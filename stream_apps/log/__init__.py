"""Reads the log again, for rebuilds, audits and erasures: its offsets in `bounds`, and its records in `sources`."""
