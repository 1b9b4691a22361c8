"""Tables and materialized views in SQL. docs/design.md follows a row through these packages.

`declare` reads the statements, and `plan` cuts each ``SELECT`` into nodes. In a worker, `runtime` decides at which offsets a
view is refreshed. `tables` turns records into changes, which wait in `epochs` until `dataflow` passes them through the `nodes`.
These keep their rows in `storage`, and `messages` carries changes between partitions. `results` is the form of the rows in Kafka
and Cassandra, where `read` finds them. `audit`, `rebuild` and `erase` are what these commands do to views.
"""
