"""Finds the records of a statement that will not change their table, by applying them to a fork of it."""

from collections.abc import Sequence

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import EventColumns, RecordColumns
from fluvial.base.transport.partitioner import partition_for
from fluvial.operations.writing.scripts import Delete, Insert
from fluvial.producers.files.events import EncodedEvents
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.stream_apps.views.tables.stored import RECORD_OFFSET, StoredTable

# The ids of events follow from offsets, and no log gets this far.
_FIRST_OFFSET = 1 << 44


def may_ignore_rows(statement: Insert | Delete) -> bool:
    """Return whether the effect of a statement depends on the stored rows."""
    table = statement.table
    return isinstance(statement, Delete) or bool(table.identity or table.version or table.deleted)


def find_ignored_rows(
    partitions: Sequence[StoredTable], batches: Sequence[EncodedEvents], decoder: Decoder
) -> list[int]:
    """Return their numbers, from 1. ``partitions`` are all of the table in their order, and stay unchanged."""
    forks = [partition.fork() for partition in partitions]
    is_ignored = np.ones(sum(map(len, batches)), np.bool_)
    first_offset = _FIRST_OFFSET
    for batch in batches:
        events = _decode(batch, decoder)
        numbers = partition_for(batch.keys, len(forks)).clip(min=0)  # without a key, any partition will do
        for number in np.unique(numbers):
            table = forks[number]
            rows = np.flatnonzero(numbers == number)
            changes = table.apply(events_to_arrow(table.declared, events, rows, table.schema), first_offset + rows)
            is_ignored[numbers_of(changes, RECORD_OFFSET) - _FIRST_OFFSET] = False
        first_offset += len(batch)
    return [int(row) + 1 for row in np.flatnonzero(is_ignored)]


def explain_ignored_rows(statement: Insert | Delete) -> str:
    """Return why a table ignores rows of a statement."""
    table = statement.table
    if isinstance(statement, Delete):
        return (
            "the row has changed meanwhile, or its producer has written it to another partition than its key has; "
            "repeat the statement, or run `fluvial audit`"
        )
    if not table.primary_key:
        return f"an earlier event has the same identity ({', '.join(table.identity_columns)})"
    reasons = []
    if table.version:
        reasons.append(f"a stored or deleted row of that key has a greater version ({', '.join(table.version)})")
    if table.deleted:
        reasons.append(f"{table.deleted} is true and there is no row to delete")
    return ", or ".join(reasons)


def _decode(batch: EncodedEvents, decoder: Decoder) -> EventColumns:
    count = len(batch)
    zeros = np.zeros(count, np.int64)
    return decoder.decode(RecordColumns("", 0, np.arange(count), zeros, batch.keys, batch.values, zeros, count))
