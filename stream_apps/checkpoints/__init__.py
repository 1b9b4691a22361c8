"""Checkpoints of a worker's state: their binary format, their records in Kafka, and their files in ``storage.url``.

A snapshot is the state of one partition in memory, with a component for each table and view. Its arrays are cut into blocks,
which are stored as Kafka records called chunks. A manifest locates these blocks. Stored rows are uploaded as files instead. Begin
with `store`, which writes and loads checkpoints.
"""
