"""Raw records of the log in Parquet files: written by ``fluvial archive``, read by rebuilds, imports and by any Parquet reader.

`archiver` is the service, `writer` and `reader` handle the files of one partition, and `storage` defines where these are kept.
The clients of directories and object stores in this package also hold the files of tables and views.
"""
