"""Raw records of the log in Parquet files: written by ``fluvial archive``, read by replays and by any Parquet reader.

Import `fluvial.storage.archive.reader`, which documents the names of files, and `fluvial.storage.archive.writer`.
"""
