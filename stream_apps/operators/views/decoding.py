"""Converts decoded events to the Arrow types of their table's columns."""

import pyarrow as pa

from fluvial.columnar.arrow_columns import column_to_arrow
from fluvial.columnar.records import I64, EventColumns, take
from fluvial.declare.views import SqlTable


def events_to_arrow(table: SqlTable, events: EventColumns, rows: I64, schema: pa.Schema) -> pa.Table:
    """Return some events of a table, with the columns and types of a schema."""
    arrays = []
    for field in schema:
        column = events.columns[field.name]
        values = column_to_arrow(column if len(rows) == len(column) else take(column, rows))
        if pa.types.is_timestamp(field.type):
            values = values.cast(pa.timestamp("ms", field.type.tz))
        arrays.append(values.cast(field.type))
    return pa.Table.from_arrays(arrays, schema=schema)
