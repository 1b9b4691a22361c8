"""The steps of a resize that use servers. `run` runs them, and `fluvial.operations.apply.moving` moves the state."""
