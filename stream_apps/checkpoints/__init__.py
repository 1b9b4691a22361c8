"""Checkpoints of a worker's state: their binary format, their records in Kafka, and their files in ``storage.url``.

The arrays of a snapshot are cut into "blocks" of rows, which are compressed and stored in chunks. A manifest locates these
blocks. Segments are uploaded as files instead. Throughout this package, a "place" is a `StateId`: one partition of a topic that
workers process, in one generation. Begin with `store`, which writes and loads checkpoints.
"""
