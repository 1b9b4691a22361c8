"""The read-only HTTP API: tables, series, rows, live rows. `fluvial.services.api` runs it."""
