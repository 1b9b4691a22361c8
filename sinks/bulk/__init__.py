"""Bulk loading: a backlog of rows is streamed to the replicas as SSTable data, as `sstableloader` does."""
