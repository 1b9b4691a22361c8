"""Moves the state of tables and views to new logs, for a restore or a resize. It knows nothing of servers."""
