"""What only `fluvial plan` and `fluvial apply` need of edits; see `fluvial.deployment.changes.views.edits`."""
