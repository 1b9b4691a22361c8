"""The background work of views in a worker. It may use clocks, because it only affects results by writing marks."""
