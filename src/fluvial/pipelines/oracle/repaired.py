"""The rows that repairs write: the batch result over the events of a partition before an offset (R90)."""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from operator import attrgetter, itemgetter
from typing import Any

from fluvial.pipelines.declare.windows import Session
from fluvial.pipelines.oracle.batch import batch_rows
from fluvial.pipelines.oracle.oracle import Instant, Record, Row, as_read_by, is_preview
from fluvial.pipelines.oracle.previews import append_previews
from fluvial.pipelines.oracle.windows import covering
from fluvial.pipelines.plan.planned import PlannedPipeline

Values = tuple[Any, ...]


class RepairedRows:
    """Keeps the events of some keys in one partition, their previews, and all corrections of upstream rows."""

    def __init__(self, pipeline: PlannedPipeline, *, upstream_partitions: int, generation: int) -> None:
        self._pipeline = pipeline
        self._upstream_partitions = upstream_partitions
        self._generation = generation
        self._events: dict[Values, list[Record]] = defaultdict(list)
        self._corrections: dict[int, list[Record]] = defaultdict(list)
        # The upstream rows of which any version has had a key.
        self._upstream_rows: dict[Values, set[int | None]] = defaultdict(set)
        self._last_result: tuple[tuple[Values, int], list[Row]] | None = None
        # By key, and then by the time of the upstream row.
        self._previews: dict[Values, dict[int, list[Record]]] = defaultdict(dict)
        # Each offset at which the partition's time has advanced, and that time. It decides which previews count.
        self._partition_times: list[tuple[int, Instant]] = [(-1, -math.inf)]

    def add_event(self, values: Values, record: Record) -> None:
        """Add an event that the live windows have read."""
        assert record.event is not None
        self._events[values].append(record)
        if self._pipeline.reads_rows:
            self._upstream_rows[values].add(record.event["upstream_row"])

    def add_correction(self, record: Record) -> None:
        """Add a correction or a retraction."""
        assert record.event is not None
        self._corrections[record.event["upstream_row"]].append(record)
        if record.event["upstream_index"] >= 0 and (event := as_read_by(self._pipeline, record.event)) is not None:
            self._upstream_rows[tuple(event[name] for name in self._pipeline.key)].add(record.event["upstream_row"])

    def add_preview(self, values: Values, record: Record, *, closed_through: Instant) -> None:
        """Add a preview, and drop those of the key's closed windows: a log has far more previews than rows."""
        assert record.event is not None
        by_time = self._previews[values]
        time = record.event[self._pipeline.event_time]
        if time not in by_time:
            for earlier in list(by_time):
                if covering(self._pipeline.window, earlier)[-1][1] <= closed_through:
                    del by_time[earlier]
        by_time.setdefault(time, []).append(record)

    def note_partition_time(self, offset: int, time: Instant) -> None:
        """Note the partition's time after a record."""
        if time > self._partition_times[-1][1]:
            self._partition_times.append((offset, time))

    def forget(self, values: Values) -> None:
        """Remove the events of a key."""
        self._events.pop(values, None)
        self._previews.pop(values, None)

    def knows(self, values: Values) -> bool:
        """Return whether the rows of a key can be computed, which needs copies that name their row."""
        return None not in self._upstream_rows.get(values, ())

    def row(self, values: Values, start: int, *, before: int) -> Row | None:
        """Return the row of a window, without its origin and ``final``; None if it has no events before that offset."""
        pipeline = self._pipeline
        if isinstance(pipeline.window, Session) or pipeline.named_aggregates.ordered():
            if self._last_result is None or self._last_result[0] != (values, before):
                self._last_result = (values, before), self._rows(self._records(values, before))
            rows = self._last_result[1]
        else:
            rows = self._rows(self._in_window(self._records(values, before), start))
        return self._find_row(rows, values, start)

    def early_rows(self, values: Values, start: int, *, offset: int) -> Iterator[Row]:
        """Yield what an early row with this offset may contain: as the live window or as a repair has published it (R49).

        The windows must be aligned, and have no ordered aggregate.
        """
        previews = [record for some in self._previews.get(values, {}).values() for record in some]
        records = self._in_window([*self._records(values, offset + 1), *previews], start)
        records.sort(key=attrgetter("offset"))
        uncorrected = [r for r in records if is_preview(r) or (r.event or {}).get("upstream_version") is None]
        for candidates, before in ((uncorrected, offset + 1), (records, offset)):
            _, time = self._partition_times[bisect_left(self._partition_times, before, key=itemgetter(0)) - 1]
            read = [record for record in candidates if record.offset < before]
            if previews:
                read = append_previews(read, generation=self._generation, partition_time=time)
            if (row := self._find_row(self._rows(read), values, start)) is not None:
                yield row

    def _in_window(self, records: list[Record], start: int) -> list[Record]:
        times = range(start, self._pipeline.window.end_of(start))
        return [record for record in records if record.event and record.event[self._pipeline.event_time] in times]

    def _find_row(self, rows: list[Row], values: Values, start: int) -> Row | None:
        key = self._pipeline.key
        matches = (r for r in rows if r["window_start"] == start and tuple(r[name] for name in key) == values)
        if (row := next(matches, None)) is None:
            return None
        return {name: row[name] for name in row.keys() - {"final", "generation", "source_partition", "source_offset"}}

    def _records(self, values: Values, before: int) -> list[Record]:
        rows = self._upstream_rows.get(values, ())
        corrections = [record for row in rows if row is not None for record in self._corrections.get(row, ())]
        records = [record for record in (*self._events.get(values, ()), *corrections) if record.offset < before]
        return sorted(records, key=attrgetter("offset"))

    def _rows(self, records: list[Record]) -> list[Row]:
        return batch_rows(
            self._pipeline, records, upstream_partitions=self._upstream_partitions, generation=self._generation
        )
