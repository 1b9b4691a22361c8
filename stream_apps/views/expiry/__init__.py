"""Lets the events of a table expire, without changing a view. `plan.expiry` decides what each node can drop.

marks       the records that move a table's horizon
pacing      when a worker writes them
horizons    which horizons hold for all that follows an epoch
dataflow    drops the stored rows of nodes, and keeps their frozen states
frozen      one such state
frozen_rows the rows that a rebuild leaves as they are
"""
