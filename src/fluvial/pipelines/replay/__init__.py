"""Replays: recompute rows from the log, compare them with the table, and write what differs."""
