"""Turns the records of a table into changes of its rows."""
