"""Imports the raw records that ``fluvial archive`` has written into a SQL table.

An archive is a log, not a list of rows: it also has dead letters, older schemas, and marks that remove earlier events.
`finding` recognises one, `removals` and `conversion` turn its records into those of the table, and `ordering` merges
its partitions. `fluvial.operations.imports.archives.run` publishes the result.
"""
