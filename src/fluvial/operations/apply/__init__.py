"""`fluvial apply`: `planning` decides what to do, and `run` does it."""
