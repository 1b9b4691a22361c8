"""The rows that tables and nodes keep: sorted Arrow files on the worker's disk."""
