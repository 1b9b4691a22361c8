"""`fluvial compare VIEW`: what the edited files would do to the rows. `run` has the order of the work."""
