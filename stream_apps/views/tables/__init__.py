"""Turns the records of a table into changes of its rows.

Begin with `stored`, which has the base class. `events` and `changing` are the two kinds of tables.
"""
