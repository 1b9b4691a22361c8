"""Runs the nodes of a plan. `runner` has the protocol, and `factory` lists the runner of each kind of node.

The dataflow of a view gives each runner the changes of its node's inputs at each refresh, and gets the changes of its output. The
classes of the nodes are in `fluvial.stream_apps.plan.views.nodes`. A node's "statement" is the SQL that DuckDB runs for it. Most
runners with a state extend `RecomputeRunner`, which stores input and output, or `SummaryRunner`, which stores only output.
"""
