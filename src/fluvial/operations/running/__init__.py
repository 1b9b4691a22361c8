"""Lets a command wait for workers and sinks, or do their work if none are running."""
