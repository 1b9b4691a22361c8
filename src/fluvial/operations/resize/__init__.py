"""The steps of a resize that use servers. `fluvial.run.resizing` runs them, and `stream_apps.views.moving` moves the state."""
