"""The read-only HTTP API: tables, series, rows, live rows. `fluvial.run.api` runs it."""
