"""Raw records of the log in Parquet files: written by ``fluvial archive``, read by rebuilds, imports and by any Parquet reader.

Import `fluvial.base.archive.reader`, which documents the names of files, and `fluvial.base.archive.writer`.
"""
