"""Moves the state of tables and views into other tasks or onto new logs, for a restore or a resize. It uses no server."""
