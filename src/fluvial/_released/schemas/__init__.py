"""Released import paths in `fluvial.schemas`."""
