"""Predicts which records of an import or a SQL statement the table will ignore or refuse, so that the user can be told.

It applies the records to a fork of the stored rows, which leaves the table unchanged. The table ignores repetitions of stored
events, and refuses conflicts.
"""

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, Self

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.registry import open_registry
from fluvial.errors import FluvialError
from fluvial.operations.imports.prior_rows import PriorRows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.stream_apps.views.tables.events import EventTable, offset_of_event
from fluvial.stream_apps.views.tables.stored import RECORD_OFFSET, StoredTable

# The ids of events follow from offsets, and no log gets this far.
_FIRST_OFFSET = 1 << 44
# An import repeats the work of the workers for at most this many of its events, and this many that the workers have yet to store.
MAX_CHECKED_EVENTS = 1_000_000
_ADVICE = "`fluvial status` shows any conflicts as dead letters"


class Prediction(NamedTuple):
    """The numbers of the records that change nothing, from 1, and why the table refuses some of these."""

    ignored_rows: list[int]
    conflicts: dict[int, str]


def predict_effects(
    partitions: Sequence[StoredTable], batches: Iterable[tuple[Spans, Spans]], decoder: Decoder, *, stores: bool = True
) -> Prediction:
    """Apply the keys and values of records to forks of all ``partitions`` of a table, which are in their order.

    Unless it ``stores`` them, which takes most of the time, events are not compared with those of earlier batches.
    """
    forks = [partition.fork() for partition in partitions]
    ignored_rows: list[int] = []
    reasons: dict[int, str] = {}
    first_offset = _FIRST_OFFSET
    for keys, values in batches:
        count = len(values)
        zeros = np.zeros(count, np.int64)
        events = decoder.decode(RecordColumns("", 0, np.arange(count), zeros, keys, values, zeros, count))
        numbers = partition_for(keys, len(forks)).clip(min=0)  # without a key, any partition will do
        is_ignored = np.ones(count, np.bool_)
        for number in np.unique(numbers):
            table = forks[number]
            rows = np.flatnonzero(numbers == number)
            records = events_to_arrow(table.declared, events, rows, table.schema)
            receive = table.compare if isinstance(table, EventTable) and not stores else table.receive
            changes, conflicts, _, late_changes = receive(records, first_offset + rows)
            is_ignored[numbers_of(changes, RECORD_OFFSET) - first_offset] = False
            for one in conflicts:
                reasons |= dict.fromkeys((offset_of_event(one.ids) - _FIRST_OFFSET + 1).tolist(), one.reason)
            for late in late_changes:
                reasons |= dict.fromkeys((late.offsets - _FIRST_OFFSET + 1).tolist(), late.reason)
        ignored_rows += (np.flatnonzero(is_ignored) + first_offset - _FIRST_OFFSET + 1).tolist()
        first_offset += count
    return Prediction(ignored_rows, dict(sorted(reasons.items())))


class ConflictReport(NamedTuple):
    """How many events of an import are known to be conflicts, and what to tell its user."""

    conflicts: int = 0
    notes: tuple[str, ...] = ()


class ConflictCheck:
    """Compares the events of an import with those that its table had before. Enter it before the first is published. Blocking.

    Create it before the import writes any record, so that it can tell an empty table by its topic.
    If the import ``replaces`` events, those that would be conflicts are its corrections.
    """

    def __init__(self, settings: Settings, catalog: Catalog, topic: str, *, replaces: bool = False) -> None:
        self._replaces = replaces
        self._settings = settings
        self._catalog = catalog
        tables = (table for table in catalog.tables.values() if table.identity and not table.ignores_conflicts)
        self._table = next((table for table in tables if table.topic == topic), None)
        if self._table is not None:
            admin = KafkaAdmin.connect(settings.kafka)
            if not any(admin.end_offsets(partitions_of(admin.partition_counts([topic]))).values()):
                self._table = None
        self._readers = ExitStack()
        self._prior_rows: PriorRows | None = None
        self._batches: list[tuple[Spans, Spans]] = []
        self._checked_count = 0
        self._is_complete = True

    def __enter__(self) -> Self:
        if self._table is not None:
            reader = partial(StoredTableReader, self._settings, self._catalog, self._table.name)
            self._prior_rows = PriorRows(lambda: self._readers.enter_context(reader()))
        return self

    def __exit__(self, *_: object) -> None:
        self._readers.close()

    def add(self, keys: Spans, values: Spans) -> None:
        """Note the next published records."""
        if self._prior_rows is None:
            return
        if self._checked_count < MAX_CHECKED_EVENTS:
            self._batches.append((keys, values))
            self._checked_count += len(values)
        else:
            self._is_complete = False

    def finish(self) -> ConflictReport:
        """Return the result. An import must work without access to the stored table, so then there is only a note."""
        if self._table is None or self._prior_rows is None or not self._batches:
            return ConflictReport()
        name = self._table.name
        if self._prior_rows.unstored_records > MAX_CHECKED_EVENTS:
            return ConflictReport(0, (f"{name} is too far behind to compare the events with it. {_ADVICE}",))
        try:
            with open_registry(self._settings.registry) as registry:
                decoder = Decoder(self._catalog.schema_of(self._table.topic), registry)
                partitions = self._prior_rows.read_partitions()
                ignored_rows, conflicts = predict_effects(partitions, self._batches, decoder, stores=False)
        except FluvialError as error:
            return ConflictReport(0, (f"cannot compare the events with {name}: {error.message}. {_ADVICE}",))
        notes = []
        if repetitions := len(ignored_rows) - len(conflicts):
            notes.append(f"{name} has {repetitions:,} of the events already, and counts them once")
        if self._replaces:
            notes.append(f"{len(conflicts):,} of the events replace one in {name} that has other values")
            conflicts = {}
        if conflicts:
            notes.append(
                f"{name} refuses {len(conflicts):,} of the events, and keeps them as dead letters "
                f"(`fluvial dead-letters list {name}`). The first: {next(iter(conflicts.values()))}"
            )
        if not self._is_complete:
            notes.append(f"only the first {self._checked_count:,} events were compared with {name}. {_ADVICE}")
        return ConflictReport(len(conflicts), tuple(notes))
