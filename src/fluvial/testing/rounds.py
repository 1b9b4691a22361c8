"""Divides the records of a changing table into rounds. Within one refresh, views would see only the last version of a row."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from fluvial.base.formats.avro.schema import read_datum
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.testing.inputs import EncodedEvent

# Each round costs a refresh of all views.
MAX_ROUNDS = 16


def divide_into_rounds(
    table: SqlTable | None, schema: Mapping[str, Any], records: Sequence[EncodedEvent]
) -> list[Sequence[EncodedEvent]]:
    """Return consecutive parts of a topic's records. A part ends before a record that changes one of its rows."""
    if table is None or not table.primary_key or len({record.key for record in records}) == len(records):
        return [records]
    fields = [
        one["name"]
        for one, column in zip(schema["fields"], table.columns, strict=False)
        if column.name in table.primary_key
    ]
    starts = [0]
    keys: set[object] = set()
    for number, record in enumerate(records):
        key: object = record.key
        if len(fields) > 1 and record.value is not None:  # the record key may be only a part of the primary key
            row = read_datum(record.value, schema)
            key = repr([row[name] for name in fields])
        if key in keys:
            starts.append(number)
            keys.clear()
        keys.add(key)
    step = -(-len(starts) // MAX_ROUNDS)
    return [records[begin:end] for begin, end in pairwise([*starts[::step], len(records)])]
