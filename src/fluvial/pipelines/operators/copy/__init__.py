"""Copies events or rows to a topic with another record key."""
