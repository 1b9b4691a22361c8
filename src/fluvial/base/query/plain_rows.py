"""Converts rows that were read from Cassandra to the types that the same values have in Avro records.

`fluvial apply` uses it for stored alerts.
"""

import pyarrow as pa


def plain_table(table: pa.Table) -> pa.Table:
    """Convert texts to ``string``, and times (epoch ms), booleans and integers to ``int64``."""
    columns = []
    for column in table.columns:
        kind = column.type
        if pa.types.is_large_string(kind):
            column = column.cast(pa.string())
        elif pa.types.is_timestamp(kind) or pa.types.is_boolean(kind) or pa.types.is_integer(kind):
            column = column.cast(pa.int64())
        elif pa.types.is_list(kind) and pa.types.is_large_string(kind.value_type):
            column = column.cast(pa.list_(pa.string()))
        columns.append(column)
    return pa.Table.from_arrays(columns, names=table.column_names)
