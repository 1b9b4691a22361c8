"""Logs, metrics, traces, progress and failpoints."""
