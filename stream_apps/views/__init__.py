"""Tables and materialized views in SQL. docs/design.md follows a row through these packages.

`stream_apps.plan` has cut each ``SELECT`` into nodes. In a worker, `runtime` decides at which offsets a
view is refreshed. `tables` turns records into changes, which wait in `epochs` until `dataflow` passes them through the `nodes`.
These keep their rows in `storage`, and `messages` carries changes between partitions. `routing` copies records to tasks, and
`scheduling` writes the marks that cause refreshes. `freshness` tracks how current views are, `saved` keeps their rows as files,
`deployment` reads deployed state outside a running partition, and `upgrade` converts the state of earlier releases.
"""
