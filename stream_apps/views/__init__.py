"""Tables and materialized views in SQL. CONTRIBUTING.md follows a row through these packages.

`declare` reads the statements, and `plan` cuts each ``SELECT`` into nodes. In a worker, `operator` decides at which offsets a
view is refreshed. `tables` turns records into changes, which `dataflow` passes through the `nodes`. These keep their rows in
`storage`, and `shuffle` carries changes between partitions. `results` is the form of the rows in Kafka and Cassandra, where
`read` finds them. `audit`, `rebuild` and `erase` are the parts of these commands that concern views.
"""
