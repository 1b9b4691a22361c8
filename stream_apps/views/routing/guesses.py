"""A router that lacks the schema of a record guesses its task. If the task has that schema later, it checks the guess.

A router needs a record's schema to decode the key. The plan of a table names `refuse_misrouted` as the check that its tasks run.
"""

from dataclasses import replace

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import I64, EventColumns, RowError, take_records
from fluvial.base.formats.division import SLOT_BITS
from fluvial.base.formats.packs import PackedRecords
from fluvial.base.transport.truncations import find_truncations
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.routing.keys import TaskChooser

MISROUTED = "Misrouted"


def refuse_misrouted(
    table: SqlTable, decoder: Decoder, packed: PackedRecords, events: EventColumns, pack_offsets: I64
) -> EventColumns:
    """Return the events of a task, with an error for each event in the given packs that belongs to another task.

    Such an event would split its key between two tasks.
    """
    records = packed.records
    is_guessed = np.isin(records.offset >> SLOT_BITS, pack_offsets) & ~find_truncations(records.key)
    rows = np.flatnonzero(is_guessed & events.ok)
    chooser = TaskChooser(table, decoder.reader_schema, table.division.tasks)
    misrouted = rows[chooser.for_records(take_records(records, rows), decoder.source) != records.partition]
    is_ok = events.ok.copy()
    is_ok[misrouted] = False
    message = f"it was routed while its schema was unknown; `fluvial apply --rebuild {table.name}` routes it again"
    errors = [RowError(row, "decode", MISROUTED, message) for row in misrouted.tolist()]
    return replace(events, ok=is_ok, errors=(*events.errors, *errors))
