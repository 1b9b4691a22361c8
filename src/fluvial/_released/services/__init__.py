"""Released import paths of what is elsewhere now."""
