"""What repairs, replays and rebuilds have in common: the log that they read again, and the versions that they write.

- `sources`: ranges of offsets, from Kafka or the archive.
- `erased`: the records that are left out of them.
- `versions`: which of two rows with the same primary key is the newer one.
- `replays`: the generations in which replays have written ranges of windows.
"""
