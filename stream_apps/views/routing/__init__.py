"""Copies the records of a table from the partitions of its topic to the tasks that have their keys."""
