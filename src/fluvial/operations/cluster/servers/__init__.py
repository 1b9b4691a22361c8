"""The servers of a local cluster, one per module."""
