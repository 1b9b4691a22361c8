"""Converts the checkpoints of release 0.3 while they are loaded, and keeps its workers from loading newer ones."""
