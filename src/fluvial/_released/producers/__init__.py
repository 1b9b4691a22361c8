"""Released import paths in `fluvial.producers`."""
