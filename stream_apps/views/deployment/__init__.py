"""Reads what is deployed outside a running partition: plans, first offsets, and the state of tables."""
