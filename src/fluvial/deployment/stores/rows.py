"""Checks whether Cassandra still has the rows that sinks have written, to detect an emptied or restored table.

The checks in `losses` and `view_rows` use this. It reads the oldest and the newest committed records in a partition of a view's
result topic, and looks up their rows in the view's table. A row counts as missing if the table has none, or only an older
version, unless it was deleted or erased on purpose.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import I64, EventColumns, RecordColumns
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.erased import read_erased, read_outdated, without_erased
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.ranges import RecordReader
from fluvial.settings import Settings
from fluvial.stream_apps.plan.results import ResultTable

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
    result: ResultTable
    generation: int
    #: A share up to this may be reported as 0, which takes fewer queries.
    tolerated_share: float = 0.0
    # Caches the result of each sample, by partition and range of offsets. The calls of one check often share the oldest rows.
    _shares: dict[tuple[int, int, int], float | None] = field(default_factory=dict)

    def missing_share(self, partition: int, first: int, committed: int) -> float | None:
        """Return the share of missing or outdated rows in a sample of a partition's offsets before ``committed``. Blocking.

        Return None if no row there can tell. The greater share of two samples counts: the oldest rows show that a table was
        emptied, even if all open windows have been written again since; the newest ones that it was restored from a backup.
        """
        from fluvial.base.query.tables import stored_layouts  # loads Arrow, which the check of a worker does without

        spec = self.result.spec
        stored = stored_layouts(self.session, self.settings.cassandra.keyspace, only=spec.name).get(spec.name)
        if (stored and stored.comment) != spec.note:
            return None  # the table belongs to another declaration
        begins = {first, max(first, committed - SAMPLE_RECORDS)} if first < committed else set()
        samples = [(partition, begin, min(begin + SAMPLE_RECORDS, committed)) for begin in sorted(begins)]
        self._shares.update({sample: self._sample(*sample) for sample in samples if sample not in self._shares})
        shares = [self._shares[sample] for sample in samples]
        return max((share for share in shares if share is not None), default=None)

    def _sample(self, partition: int, begin: int, end: int) -> float | None:
        """Return the share of the rows in a range of offsets that the table lacks without a reason; None if that is unknown."""
        topic = self.result.result_topic
        records = self._read(partition, begin, end)
        rows = self._expected_rows(records, self.decoder.decode(records))
        share = self._look_up(rows)
        if not share:
            return share
        # They may have been deleted on purpose.
        later = self._read(partition, begin, end + SEARCHED_RECORDS)
        if len(later) >= SEARCHED_RECORDS:
            return None  # the deletion may be at any later offset
        deleted = self._deleted_keys(later)
        share = self._look_up([row for row in rows if repr(row.primary_key) not in deleted])
        if not share:  # views delete rows all the time
            return share
        # Rare, and slower.
        records = without_erased(records, read_erased(self.settings.kafka, [topic]))
        events = self.decoder.decode(records)
        is_present = events.ok & ~read_outdated(self.settings.kafka, [topic]).contains(records)
        rows = self._expected_rows(records, EventColumns(events.columns, is_present, ()))
        return self._look_up([row for row in rows if repr(row.primary_key) not in deleted])

    def _read(self, partition: int, begin: int, end: int) -> RecordColumns:
        topic = self.result.result_topic
        records = self.reader.read_range(topic, {partition: (begin, end)})
        return columns_of(topic, partition, (record for _, record in records if record.offset >= begin), end)

    def _expected_rows(self, records: RecordColumns, events: EventColumns) -> list[_Row]:
        is_expected = events.ok & ~is_deletion(records) & (events.longs("generation").values >= self.generation)
        if (expires_ms := self.result.read_expiries(events.columns)) is not None:
            is_expected &= expires_ms > self.settings.clients.wall_clock() * 1000 + HOUR_MS
        return self._rows(events, np.flatnonzero(is_expected))

    def _deleted_keys(self, records: RecordColumns) -> set[str]:
        """Return the deleted keys as texts, because a NaN in a key does not equal itself."""
        events = self.decoder.decode(records)
        return {repr(row.primary_key) for row in self._rows(events, np.flatnonzero(events.ok & is_deletion(records)))}

    def _rows(self, events: EventColumns, places: I64) -> list[_Row]:
        generations, offsets = (events.longs(name).values[places].tolist() for name in ("generation", "source_offset"))
        values = self.result.read_primary_keys(events, places)
        keys = zip(*(values[name] for name in self._key_columns), strict=True)
        return [_Row(key, version) for key, version in zip(keys, zip(generations, offsets, strict=True), strict=True)]

    @property
    def _key_columns(self) -> tuple[str, ...]:
        spec = self.result.spec
        return (*spec.partition_key, *(name for name, _ in spec.clustering))

    def _look_up(self, rows: Sequence[_Row]) -> float | None:
        """Return the share of the rows that are missing or outdated; None if there are none."""
        if not rows:
            return None
        decisive_count = math.ceil(len(rows) * (1 - self.tolerated_share))
        if missing := self._count_missing(rows[:decisive_count]):
            missing += self._count_missing(rows[decisive_count:])
        return missing / len(rows)

    def _count_missing(self, rows: Sequence[_Row]) -> int:
        table = f"{protect_name(self.settings.cassandra.keyspace)}.{protect_name(self.result.name)}"
        where = " AND ".join(f"{protect_name(name)} = ?" for name in self._key_columns)
        version = self.result.version_cql
        statement = prepare_cached(self.session, f"SELECT {version} FROM {table} WHERE {where}")  # noqa: S608
        answers = [self.session.execute_async(statement, row.primary_key) for row in rows]
        stored = [answer.result().one() for answer in answers]
        return sum(
            one is None or self.result.read_version(one) < row.version for row, one in zip(rows, stored, strict=True)
        )
