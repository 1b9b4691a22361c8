"""Runs the nodes of materialized views; `fluvial.plan.views` plans them.

`operator` decides at which offsets a view is refreshed. `tables` turns records into `changes`, which `dataflow` passes through
the nodes: `mapping` for those without a state, `recomputing` for the others. These keep their rows in a `store` on disk.
`shuffle` carries changes between partitions.
"""
