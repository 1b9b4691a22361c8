"""Look up a sample of the rows that sinks have committed: the oldest and the newest ones in a partition of a result topic."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluvial.declare.durations import DAY_MS, HOUR_MS
from fluvial.formats.avro.decoder import Decoder
from fluvial.formats.columnar.records import I64, EventColumns, Longs, RecordColumns, take
from fluvial.formats.parsing.timestamps import datetime_from_ms
from fluvial.settings import Settings
from fluvial.storage.cassandra import prepare_cached
from fluvial.storage.cassandra.names import protect_name
from fluvial.storage.log.versions import generation_of, offset_of
from fluvial.stream_apps.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.results.layout import EXACT
from fluvial.transport.deletions import is_deletion
from fluvial.transport.erased import erased_rows, id_texts, read_erased_rows, read_outdated, without_erased
from fluvial.transport.messages import columns_of
from fluvial.transport.ranges import RecordReader

SAMPLE_RECORDS = 8
# How far after missing rows their deletions are searched for.
SEARCHED_RECORDS = 20_000


@dataclass(frozen=True, slots=True)
class _Row:
    """A row of a result topic: the values of its primary key, and its generation and source offset."""

    primary_key: tuple[Any, ...]
    version: tuple[int, int]


@dataclass(frozen=True, slots=True)
class RowSampler:
    """Compares a table with its result topic. Rows before ``generation`` are ignored: rebuilds delete some."""

    settings: Settings
    session: Any
    reader: RecordReader
    decoder: Decoder
    pipeline: PlannedPipeline | PlannedView
    generation: int

    def missing_share(self, partition: int, first: int, committed: int) -> float | None:
        """Return the share of missing or outdated rows in a sample of a partition's offsets before ``committed``. Blocking.

        Return None if no row there can tell. The greater share of two samples counts: the oldest rows show that a table was
        emptied, even if all open windows have been written again since; the newest ones that it was restored from a backup.
        """
        from fluvial.serving.query.tables import stored_layouts  # loads Arrow, which the check of a worker does without

        layout = self.pipeline.layout if isinstance(self.pipeline, PlannedView) else None
        if layout != stored_layouts(self.session, self.settings.cassandra.keyspace).get(self.pipeline.name):
            return None  # the table is that of another declaration
        begins = {first, max(first, committed - SAMPLE_RECORDS)} if first < committed else set()
        shares = [self._sample(partition, begin, min(begin + SAMPLE_RECORDS, committed)) for begin in sorted(begins)]
        return max((share for share in shares if share is not None), default=None)

    def _sample(self, partition: int, begin: int, end: int) -> float | None:
        topic = self.pipeline.result_topic
        records = self._read(partition, begin, end)
        share = self._look_up(self._expected_rows(records, self.decoder.decode(records)))
        if not share:
            return share
        # Rare, and slower: they may have been deleted on purpose.
        erased_offsets, erased_windows = read_erased_rows(self.settings.kafka, [topic])
        records = without_erased(records, erased_offsets)
        events = self.decoder.decode(records)
        is_present = events.ok & ~erased_rows(events, erased_windows.get(topic, ()))
        is_present &= ~read_outdated(self.settings.kafka, [topic]).contains(records)
        later = self._read(partition, begin, end + SEARCHED_RECORDS)
        if isinstance(self.pipeline, PlannedView) and len(later) >= SEARCHED_RECORDS:
            return None  # a view can delete a row at any later time
        deleted = self._deleted_keys(later)
        rows = self._expected_rows(records, EventColumns(events.columns, is_present, ()))
        return self._look_up([row for row in rows if row.primary_key not in deleted])

    def _read(self, partition: int, begin: int, end: int) -> RecordColumns:
        topic = self.pipeline.result_topic
        records = self.reader.read_range(topic, {partition: (begin, end)})
        return columns_of(topic, partition, (record for _, record in records if record.offset >= begin), end)

    def _expected_rows(self, records: RecordColumns, events: EventColumns) -> list[_Row]:
        is_expected = events.ok & ~is_deletion(records) & (events.longs("generation").values >= self.generation)
        if isinstance(self.pipeline, PlannedView):
            return self._rows(events, np.flatnonzero(is_expected))
        if days := self.pipeline.table.retention_days:
            is_expected &= events.longs("window_end").values + days * DAY_MS > time.time() * 1000 + HOUR_MS
        # A later row of an open window would hide the loss of its early ones.
        is_final = is_expected & (events.longs("final").values != 0)
        rows = self._rows(events, np.flatnonzero(is_final if is_final.any() else is_expected))
        return list({row.primary_key: row for row in rows}.values())

    def _deleted_keys(self, records: RecordColumns) -> set[tuple[Any, ...]]:
        events = self.decoder.decode(records)
        return {row.primary_key for row in self._rows(events, np.flatnonzero(events.ok & is_deletion(records)))}

    def _rows(self, events: EventColumns, places: I64) -> list[_Row]:
        if isinstance(self.pipeline, PlannedView):
            return self._rows_of_view(self.pipeline, events, places)
        starts, generations, offsets = (
            events.longs(name).values[places].tolist() for name in ("window_start", "generation", "source_offset")
        )
        days = [datetime_from_ms(start).date() for start in starts]
        values: dict[str, Sequence[Any]] = {"window_start": starts}
        if bucket := self.pipeline.table.bucket:
            values[bucket] = days if bucket == "day" else [day.replace(day=1) for day in days]
        for name in self.pipeline.key:
            convert = int if isinstance(events.columns[name], Longs) else bytes.decode
            values[name] = [convert(text) for text in id_texts(events.columns[name], places)]
        keys = zip(*(values[name] for name in self._key_columns), strict=True)
        return [_Row(key, version) for key, version in zip(keys, zip(generations, offsets, strict=True), strict=True)]

    def _rows_of_view(self, view: PlannedView, events: EventColumns, places: I64) -> list[_Row]:
        from fluvial.stream_apps.views.results.rows import fields_to_cells  # loads DuckDB, which pipelines do without

        fields = [view.layout.fields[name] for name in self._key_columns]
        keys = fields_to_cells(
            view.layout, {field: take(events.columns[field], places) for field in fields}
        ).to_pylist()
        versions = zip(
            *(events.longs(name).values[places].tolist() for name in ("generation", "source_offset")), strict=True
        )
        return [
            _Row(tuple(key[name] for name in self._key_columns), version)
            for key, version in zip(keys, versions, strict=True)
        ]

    @property
    def _key_columns(self) -> tuple[str, ...]:
        if isinstance(self.pipeline, PlannedView):
            return (*self.pipeline.layout.partition_key, *self.pipeline.layout.clustering)
        return (*self.pipeline.table.partition_columns, *self.pipeline.table.clustering_columns())

    def _look_up(self, rows: Sequence[_Row]) -> float | None:
        """Return the share of the rows that are missing or outdated; None if there are none."""
        table = f"{protect_name(self.settings.cassandra.keyspace)}.{protect_name(self.pipeline.name)}"
        where = " AND ".join(f"{protect_name(name)} = ?" for name in self._key_columns)
        is_view = isinstance(self.pipeline, PlannedView)
        version = f"WRITETIME({EXACT})" if is_view else "generation, source_offset"
        statement = prepare_cached(self.session, f"SELECT {version} FROM {table} WHERE {where}")  # noqa: S608
        answers = [self.session.execute_async(statement, row.primary_key) for row in rows]
        stored = [answer.result().one() for answer in answers]
        if is_view:
            stored = [one and (generation_of(one[0] or 0), offset_of(one[0] or 0)) for one in stored]
        missing = sum(
            one is None or (one[0] or 0, one[1] or 0) < row.version for row, one in zip(rows, stored, strict=True)
        )
        return missing / len(rows) if rows else None
