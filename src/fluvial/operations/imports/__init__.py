"""`fluvial import`: publishes the events of files and archives."""
