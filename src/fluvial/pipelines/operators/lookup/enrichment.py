"""Add the fields of lookups to events (rules R100 to R103).

Nothing records in which order a lookup's versions and a partition's events have arrived. So a worker writes *marks* into the
partition: ticks that name a position of the lookup. An event is joined with the versions before the greatest mark so far, which
makes live rows a function of the log.
"""

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Column, RecordColumns, is_null
from fluvial.base.formats.record_batches import TICK_HEADER, UPSTREAM_HEADER, null_value_longs
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import CheckpointError
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.engine.layout import FOREVER
from fluvial.pipelines.operators.lookup.table import NO_VERSION, LookupTable
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, StageBatch, take_batch
from fluvial.stream_apps.worker.operators.protocol import EngineTables

# No event has this record key. A compacted topic rejects records without one.
MARK_KEY = b"\0fluvial-lookups"
# A field that is 1 in the events that were filtered because the join has left them without a key.
UNMATCHED = "__unmatched"
# Fields with the half-open range of the partition's offsets in which an event has had a match.
MATCHED_SINCE = "__matched_since"
MATCHED_UNTIL = "__matched_until"


@dataclass(frozen=True, slots=True)
class Lookups:
    """The lookups of a process.

    Attributes:
        tables: by name. One that is missing has no versions.
        starts: the position before the first mark, by the names of pipeline and lookup; by default 0.
        read_new: extends a table to the end of its topic. Blocking; raises a `FluvialError` if Kafka does not answer.
    """

    tables: Mapping[str, LookupTable] = field(default_factory=dict)
    starts: Mapping[tuple[str, str], int] = field(default_factory=dict)
    read_new: Callable[[LookupTable], None] = lambda _: None

    def tables_of(self, pipeline: PlannedPipeline) -> tuple[LookupTable, ...]:
        """Return the table of each lookup that a pipeline joins."""
        return tuple(self.tables.get(lookup.name) or LookupTable(lookup) for lookup in pipeline.join)

    def newest_enrichment(self, pipeline: PlannedPipeline) -> "Enrichment":
        """Return the enrichment with all versions that have been read."""
        tables = self.tables_of(pipeline)
        return Enrichment(pipeline, tables, tuple(table.end for table in tables))


NO_LOOKUPS = Lookups()


@dataclass(frozen=True, slots=True)
class Enrichment:
    """Adds the fields of a pipeline's lookups to events, each lookup at a fixed position."""

    pipeline: PlannedPipeline
    tables: tuple[LookupTable, ...]
    positions: tuple[int, ...]

    def apply(self, batch: StageBatch) -> StageBatch:
        """Return a batch with the fields of the lookups."""
        for lookup, table, position in zip(self.pipeline.join, self.tables, self.positions, strict=True):
            keys = as_key_text(batch.events.columns[lookup.event_field])
            times = _times(self.pipeline, batch)
            batch = _with_columns(batch, table.fields_of(table.match(keys, times, position)))
        return batch

    def all_matches(self, batch: StageBatch, marks: Sequence[Table]) -> StageBatch:
        """Return each event once for each match, now or at an earlier position, with `MATCHED_SINCE` and `MATCHED_UNTIL`.

        ``marks`` has for each lookup the earlier ``position``, ascending, and the ``offset`` of the mark that has replaced it.
        """
        batch = take_batch(batch, np.flatnonzero(batch.kind == EVENT))
        since = batch.offset
        until = np.full(len(batch), FOREVER)
        for lookup, table, position, own_marks in zip(
            self.pipeline.join, self.tables, self.positions, marks, strict=True
        ):
            keys = as_key_text(batch.events.columns[lookup.event_field])
            times = _times(self.pipeline, batch)
            former = own_marks["position"]
            rows = table.match(keys, times, position)
            matches = [(np.arange(len(batch)), rows.copy(), until)]
            while passed := int(np.searchsorted(former, (offsets := table.offsets_of(rows)).max(initial=-1), "right")):
                events = np.flatnonzero(offsets >= former[passed - 1])
                rows[events] = table.match(keys.take(events), times[events], int(former[passed - 1]))
                matches.append((events, rows[events], np.minimum(until[events], own_marks["offset"][passed - 1])))
            events, rows, until = np.concatenate(matches, axis=1)
            marked_at = np.append(0, own_marks["offset"])[np.searchsorted(former, table.offsets_of(rows), "right")]
            since = np.maximum(since[events], marked_at)
            batch = _with_columns(take_batch(batch, events), table.fields_of(rows))
        return _with_columns(batch, {MATCHED_SINCE: longs(since), MATCHED_UNTIL: longs(until)})


class LookupChange(NamedTuple):
    """A mark that has raised a position.

    Attributes:
        offset: of the mark.
        lookup: its number among those that the pipeline joins.
        former_position: the one before the mark.
        valid_from: the new versions change no event before this time.
    """

    offset: int
    lookup: int
    former_position: int
    valid_from: int


class LiveEnrichment:
    """Follows the marks of one partition. ``unmatched`` counts the events that it has left without a key. Not thread-safe."""

    def __init__(self, pipeline: PlannedPipeline, lookups: Lookups) -> None:
        self._lookups = lookups
        starts = tuple(lookups.starts.get((pipeline.name, lookup.name), 0) for lookup in pipeline.join)
        self.current = Enrichment(pipeline, lookups.tables_of(pipeline), starts)
        self.unmatched = 0

    def apply(self, records: RecordColumns, batch: StageBatch) -> tuple[StageBatch, list[LookupChange]]:
        """Return the next batch with the fields of the lookups, and what its marks change. ``records`` contain it.

        Raises:
            FluvialError: the versions before a mark cannot be read.
        """
        pipeline = self.current.pipeline
        changes = []
        for number, (lookup, table) in enumerate(zip(pipeline.join, self.current.tables, strict=True)):
            firsts = [0]
            positions = [self.current.positions[number]]
            for row, position in _marks(records, batch, table):
                if position > positions[-1]:
                    self._require(table, position)
                    if (valid_from := table.least_valid_from(positions[-1], position)) is not None:
                        changes.append(LookupChange(int(batch.offset[row]), number, positions[-1], valid_from))
                    firsts.append(row)
                    positions.append(position)
            keys = as_key_text(batch.events.columns[lookup.event_field])
            times = _times(pipeline, batch)
            parts = [
                table.match(keys[first:after], times[first:after], position)
                for (first, after), position in zip(pairwise([*firsts, len(batch)]), positions, strict=True)
            ]
            batch = _with_columns(batch, table.fields_of(parts[0] if len(parts) == 1 else np.concatenate(parts)))
            if len(positions) > 1:
                before = self.current.positions
                self.current = replace(self.current, positions=(*before[:number], positions[-1], *before[number + 1 :]))
        return batch, changes

    def count_unmatched(self, selected: StageBatch) -> None:
        """Count the events of a batch that `filter_unmatched` has filtered."""
        if UNMATCHED in selected.events.columns:
            self.unmatched += int(selected.events.longs(UNMATCHED).values.sum())

    def state(self) -> dict[str, NDArray[Any]]:
        """Return a copy of the state. The versions are not part of it."""
        return {
            "positions": np.array(self.current.positions, np.int64),
            "logs": np.array([_log_number(table) for table in self.current.tables], np.int64),
            "unmatched": np.array([self.unmatched], np.int64),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned.

        Raises:
            FluvialError: its versions cannot be read.
        """
        if not arrays:
            return
        positions = tuple(arrays["positions"].tolist())
        for table, position, log in zip(self.current.tables, positions, arrays["logs"].tolist(), strict=True):
            if log != _log_number(table):
                raise self._lost_versions(table, "was deleted and created again")
            self._require(table, position)
        self.current = replace(self.current, positions=positions)
        self.unmatched = int(arrays["unmatched"][0])

    def _require(self, table: LookupTable, position: int) -> None:
        if table.end < position:  # another process has written the mark
            self._lookups.read_new(table)
        if table.end < position:
            raise self._lost_versions(table, f"ends at offset {table.end:,}, but has had {position:,} records")

    def _lost_versions(self, table: LookupTable, problem: str) -> CheckpointError:
        return CheckpointError(
            f"the topic of lookup {table.lookup.name} {problem}",
            hint=f"load its versions again, and run `fluvial apply --rebuild {self.current.pipeline.name}`",
        )


def mark_record(plan: TopicPlan, partition: int, table: LookupTable, position: int) -> ProducerRecord:
    """Return a mark for a partition of ``plan.topic``: a tick for the earliest possible time, which changes no window."""
    headers = ((TICK_HEADER, b"%d" % EARLIEST_MS), (_mark_header(table), b"%d" % position))
    if plan.upstream is None:
        return ProducerRecord(MARK_KEY, None, headers, partition)
    # R20: a tick of a rekeyed topic has no key, and names an upstream partition.
    return ProducerRecord(None, None, (*headers, (UPSTREAM_HEADER, b"0")), partition)


def with_lookup_fields(lookups: Sequence[Lookup], batch: StageBatch) -> StageBatch:
    """Return a batch that has the fields of lookups: null, if its events are only checked and were not joined."""
    for lookup in lookups:
        if not lookup.fields.keys() <= batch.events.columns.keys():
            batch = _with_columns(batch, LookupTable(lookup).fields_of(np.full(len(batch), NO_VERSION)))
    return batch


def filter_unmatched(pipeline: PlannedPipeline, batch: StageBatch) -> StageBatch:
    """Filter the events that the join has left without a key. They are not invalid: a later version may give them one."""
    required = [name for name in (*pipeline.key, pipeline.value) if name in pipeline.fields_after_join]
    if not required:
        return batch
    is_unmatched = np.logical_or.reduce([is_null(batch.events.columns[name]) for name in required])
    is_unmatched &= batch.kind == EVENT
    if not is_unmatched.any():
        return batch
    return replace(
        _with_columns(batch, {UNMATCHED: longs(is_unmatched)}),
        kind=np.where(is_unmatched, np.uint8(FILTERED), batch.kind),
        tick=np.where(is_unmatched, _times(pipeline, batch), batch.tick),
    )


def _mark_header(table: LookupTable) -> str:
    return f"fluvial-lookup-{table.lookup.name}-{table.log_id}"


def _marks(records: RecordColumns, batch: StageBatch, table: LookupTable) -> list[tuple[int, int]]:
    """Return the row in the batch and the position of each mark."""
    ticks = np.flatnonzero(batch.kind != EVENT)
    if not len(ticks):
        return []
    positions = null_value_longs(records, _mark_header(table))
    rows = np.searchsorted(records.offset, batch.offset[ticks])
    is_mark = positions.valid[rows]
    return list(zip(ticks[is_mark].tolist(), positions.values[rows[is_mark]].tolist(), strict=True))


def _times(pipeline: PlannedPipeline, batch: StageBatch) -> I64:
    return batch.events.longs(pipeline.event_time).values


def _with_columns(batch: StageBatch, columns: Mapping[str, Column]) -> StageBatch:
    return replace(batch, events=replace(batch.events, columns={**batch.events.columns, **columns}))


def _log_number(table: LookupTable) -> int:
    return zlib.crc32(table.log_id.encode())


def as_lookups(tables: EngineTables | None) -> Lookups:
    """Return the lookups that a worker has passed on."""
    return tables if isinstance(tables, Lookups) else NO_LOOKUPS
