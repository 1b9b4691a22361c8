"""Chooses the order of inner joins and semi joins, and filters their inputs first.

A join stores both of its inputs, so each intermediate result costs as much as a table of that size. `graph` takes the joins as
written apart, `implied_filters` finds further conditions for their inputs, and `greedy` joins these again by `estimates`.
"""
