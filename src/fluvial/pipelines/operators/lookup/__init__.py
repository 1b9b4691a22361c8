"""Adds the fields of lookup tables to events."""
