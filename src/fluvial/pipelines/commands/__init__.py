"""The commands that only serve pipelines."""
