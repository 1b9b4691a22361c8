"""Reads declarations in SQL. It checks each statement alone; the planner checks what a query reads and calls."""
