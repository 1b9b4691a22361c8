"""Aggregates the events of a pipeline in windows of event time."""
