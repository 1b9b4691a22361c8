"""Audits: every record is accounted for, and every row is what the log says."""
