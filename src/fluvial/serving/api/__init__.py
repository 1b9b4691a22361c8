"""The read-only HTTP API: rows by key, live streams of changes, SQL, alerts and status. `fluvial.services.api` runs it."""
