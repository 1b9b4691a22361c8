"""Writes a CQL statement that reads the table of a view, as an example for its users."""

from fluvial.base.cassandra.names import protect_name
from fluvial.base.results.layout import SHARD, ViewLayout

_EXAMPLE_ROWS = 20


def format_read_statement(layout: ViewLayout, keyspace: str) -> str:
    """Return a SELECT of the view's columns, with a ``?`` for each column of the key and for the bucket.

    SELECT room, day, mean FROM fluvial.room_day WHERE room = ? LIMIT 20
    """
    columns = ", ".join(protect_name(name) for name, _ in layout.columns)
    statement = f"SELECT {columns} FROM {protect_name(keyspace)}.{protect_name(layout.name)}"  # noqa: S608 (quoted)
    conditions = [f"{protect_name(name)} = ?" for name in layout.partition_key if name != SHARD]
    if conditions and layout.shards:
        conditions.append(f"{SHARD} IN ({', '.join(map(str, range(layout.shards)))})")
    if conditions:
        statement += f" WHERE {' AND '.join(conditions)}"
    has_first_rows = bool(layout.sort_order) and layout.shards <= 1 and not layout.placed_columns
    return f"{statement} LIMIT {_EXAMPLE_ROWS}" if has_first_rows else statement
