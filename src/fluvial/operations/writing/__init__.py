"""``INSERT`` and ``DELETE`` of ``fluvial sql``. The API and the MySQL protocol use none of this.

`scripts` divides a text into statements, `rows` lets DuckDB compute the rows of one,
and `table_writer` publishes them like an import.
"""
