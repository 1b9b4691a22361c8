"""Query Cassandra by key and time; the rows are returned as Arrow.

`plan` plans a query without I/O, `reader` executes it, `tables` finds tables and lists their keys.
`views` reads the tables of views in any order, and `key_lookups` is a fast path for the rows of a few keys.
"""

from fluvial.base.formats.parsing.timestamps import iso
from fluvial.base.query.pages import Page
from fluvial.base.query.plan import Position, Query, QueryError, QueryTable, TimeRange, key_text, parse_key, plan
from fluvial.base.query.reader import read, read_batches, read_latest, read_pages
from fluvial.base.query.tables import describe_table, describe_tables, known_keys, resolve, series

__all__ = [
    "Page",
    "Position",
    "Query",
    "QueryError",
    "QueryTable",
    "TimeRange",
    "describe_table",
    "describe_tables",
    "iso",
    "key_text",
    "known_keys",
    "parse_key",
    "plan",
    "read",
    "read_batches",
    "read_latest",
    "read_pages",
    "resolve",
    "series",
]
