"""Chooses the time, key, identity and first view of a table from its rows, whether they come from a file or a topic. Pure."""
