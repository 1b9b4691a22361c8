"""Lookups: the few rows of some keys of a view, at little more than the cost of Cassandra's driver.

Arrow and DuckDB have a fixed cost of milliseconds for a query, and threads wait for each other. A lookup uses none of them.
It only answers what it can answer exactly: for anything else it returns None, and `query.views.queries` answers.
"""
