"""Runs an import: it reads the files in chunks, converts these to events, publishes the events, and counts them.

A chunk is a batch of a file's rows. `dry_run_file` does the same without publishing, and `SeriesCounter` summarises its events by
series: those with the same record key, metric and unit. A measure is a column of numbers that ``--melt`` turns into one event for
each cell.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import Column, Doubles, Longs, Spans, take
from fluvial.base.transport.publisher import Publisher
from fluvial.producers.files.checks import DataCheck
from fluvial.producers.files.event_notes import EventNotes
from fluvial.producers.files.event_order import EventSorter
from fluvial.producers.files.events import EncodedEvents, EventEncoder, EventRows
from fluvial.producers.files.import_plan import METRIC, UNIT, VALUE
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.rejections import ReasonCounts, RejectedFile, RejectedLine
from fluvial.producers.files.source_files import Chunk, SourceFile

_COMPACT_ROWS = 1 << 18
# How the figures of a series are combined. The names of fields have no spaces.
_FIGURES = {" n": "sum", " first": "min", " last": "max", " low": "min", " high": "max"}


@dataclass(frozen=True, slots=True)
class ImportedSeries:
    """The events with the same ``names``: record key, metric and unit, as far as the event has them.

    ``first`` and ``last`` are event times in the unit of the field, ``low`` and ``high`` the extreme values, if events have
    a value.
    """

    names: tuple[str, ...]
    events: int
    first: int
    last: int
    low: float | None = None
    high: float | None = None


class SeriesCounter:
    """Collects the series of events. Memory grows with the number of different series."""

    def __init__(self, key: str, event_time: str) -> None:
        """``key`` is the field of the record key."""
        self._key = key
        self._event_time = event_time
        self._parts: list[pa.Table] = []
        self._limit = _COMPACT_ROWS

    def add(self, columns: Mapping[str, Column]) -> None:
        """Add the fields of events."""
        times = columns.get(self._event_time)
        if not isinstance(times, Longs) or not len(times):
            return
        columns = {**columns, self._key: as_key_text(columns[self._key])}
        names = {
            name: spans_to_arrow(column, pa.large_binary())
            for name in dict.fromkeys((self._key, METRIC, UNIT))
            if isinstance(column := columns.get(name), Spans)
        }
        value = columns.get(VALUE)
        values = pa.array(value.values if isinstance(value, Doubles) else np.full(len(times), np.nan), from_pandas=True)
        figures = dict(
            zip(_FIGURES, (np.ones(len(times), np.int64), times.values, times.values, values, values), strict=True)
        )
        self._parts.append(_grouped(pa.table({**names, **figures})))
        if sum(map(len, self._parts)) > self._limit:
            self._parts = [_grouped(pa.concat_tables(self._parts))]
            self._limit = max(_COMPACT_ROWS, 2 * len(self._parts[0]))

    def result(self) -> list[ImportedSeries]:
        """Return all series, sorted by their names."""
        if not self._parts:
            return []
        series = []
        for row in _grouped(pa.concat_tables(self._parts)).to_pylist():
            figures = [row.pop(name) for name in _FIGURES]
            names = tuple("" if v is None else v.decode(errors="replace") for v in row.values())
            series.append(ImportedSeries(names, *figures))
        return sorted(series, key=lambda s: s.names)


def _grouped(table: pa.Table) -> pa.Table:
    names = [n for n in table.column_names if not n.startswith(" ")]
    grouped = table.group_by(names, use_threads=False).aggregate(list(_FIGURES.items()))
    return pa.table({n: grouped[n] for n in names} | {f: grouped[f"{f}_{how}"] for f, how in _FIGURES.items()})


SHOWN_REJECTED = SHOWN_EVENTS = 10


@dataclass(frozen=True, slots=True)
class FileProgress:
    """The progress of one file: ``position`` of ``size`` bytes have been read."""

    path: Path
    position: int
    size: int
    events: int
    rejected: int


@dataclass(frozen=True, slots=True)
class FileSummary:
    """The result of one file: ``lines`` = lines with events + ``empty`` (no measure) + ``rejected``.

    ``nulls`` counts null measures, ``dropped`` invalid ones in lines with events. ``reasons`` counts rejected lines and
    dropped measures by reason, ``first_rejected`` are the first of them; ``rejected_path`` is the file with all of them
    (None after a dry run). ``first_events`` are the first events that are not rejected.
    """

    path: Path
    lines: int
    events: int
    empty: int
    nulls: int
    rejected: int
    reasons: Counter[str]
    first_rejected: Sequence[RejectedLine]
    rejected_path: Path | None
    dropped: int = 0
    first_events: EventRows | None = None


class Importer:
    """Imports files into one topic. Every event is acknowledged when `import_file` returns."""

    def __init__(
        self,
        publisher: Publisher,
        topic: str,
        preparation: EventEncoder,
        *,
        order: EventSorter | None = None,
        check: DataCheck | None = None,
        observe: Callable[[Spans, Spans], None] = lambda keys, values: None,
        notes: EventNotes | None = None,
    ) -> None:
        """Prepare an import whose chunks ``preparation`` converts to events.

        With ``order``, the events of all files are collected there, and only `publish_sorted` publishes them. ``check`` and
        ``notes`` see all events as they are read, to stop the import or to warn. ``observe`` gets the keys and values of each
        published batch.
        """
        self._check = check
        self._notes = notes
        self._order = order
        self._observe = observe
        self._publisher = publisher
        self._topic = topic
        self._preparation = preparation

    async def import_file(
        self, source: SourceFile, rejected: RejectedFile, report: Callable[[FileProgress], None]
    ) -> FileSummary:
        """Publish or collect a file's events, and write its rejected lines to ``rejected``.

        Raises:
            PublishError: an event was not acknowledged.
        """
        chunks, count = _chunks(source, self._preparation), _FileCounter(source.file)
        with closing(rejected):
            while (prepared := await asyncio.to_thread(self._next, source, chunks, rejected)) is not None:
                if self._order is None:
                    await self._publish(prepared.keys, prepared.values)
                report(count.add(prepared))
            await self._publisher.flush()
        return count.summary(rejected.path)

    async def publish_sorted(self) -> None:
        """Publish the collected events of all files by event time.

        Raises:
            PublishError: an event was not acknowledged.
        """
        if self._order is None:
            return
        batches = self._order.batches()
        while (batch := await asyncio.to_thread(next, batches, None)) is not None:
            await self._publish(*batch)
        await self._publisher.flush()

    async def _publish(self, keys: Spans, values: Spans) -> None:
        self._observe(keys, values)
        await self._publisher.publish(self._topic, keys, values)

    def _next(self, source: SourceFile, chunks: Iterator[Chunk], rejected: RejectedFile) -> EncodedEvents | None:
        chunk = next(chunks, None)
        if chunk is None:
            return None
        prepared = self._preparation.encode(chunk)
        if self._notes is not None:
            self._notes.add(source, chunk, prepared)
        if self._check is not None:
            self._check.add(source, prepared.accepted)
        if self._order is not None:
            self._order.add(prepared.keys, prepared.values, prepared.columns)
        rejected.write(sorted([*prepared.rejected, *prepared.dropped], key=lambda r: r.line))
        return prepared


def dry_run_file(
    source: SourceFile,
    preparation: EventEncoder,
    report: Callable[[FileProgress], None],
    series: SeriesCounter | None = None,
    check: DataCheck | None = None,
    notes: EventNotes | None = None,
) -> FileSummary:
    """Read a whole file and return the summary that an import would have. Nothing is published."""
    count = _FileCounter(source.file)
    for chunk in _chunks(source, preparation):
        prepared = preparation.encode(chunk)
        if notes is not None:
            notes.add(source, chunk, prepared)
        if check is not None:
            check.add(source, prepared.accepted)
        if series is not None:
            series.add(prepared.columns)
        report(count.add(prepared))
    return count.summary(None)


class _FileCounter:
    """Adds up the results of a file's chunks."""

    def __init__(self, file: InputFile) -> None:
        self._path = file.path
        self._size = file.size
        self._first_events: EventRows | None = None
        self._lines = self._events = self._empty = self._nulls = self._rejected = self._dropped = 0
        self._reasons = ReasonCounts()
        self._first: list[RejectedLine] = []

    def add(self, p: EncodedEvents) -> FileProgress:
        self._lines, self._events = self._lines + p.lines, self._events + len(p)
        self._empty, self._nulls = self._empty + p.empty, self._nulls + p.nulls
        self._rejected, self._dropped = self._rejected + len(p.rejected), self._dropped + len(p.dropped)
        both = sorted([*p.rejected, *p.dropped], key=lambda r: r.line)
        self._reasons.add(both)
        self._first += both[: SHOWN_REJECTED - len(self._first)]
        if self._first_events is None and len(p):
            rows = np.arange(min(len(p), SHOWN_EVENTS))
            columns = {name: take(column, rows) for name, column in p.accepted.columns.items()}
            self._first_events = EventRows(columns, p.accepted.row[rows], (), len(rows), 0, 0)
        return FileProgress(self._path, p.position, self._size, self._events, self._rejected)

    def summary(self, rejected_path: Path | None) -> FileSummary:
        return FileSummary(
            self._path,
            self._lines,
            self._events,
            self._empty,
            self._nulls,
            self._rejected,
            self._reasons.counts,
            self._first,
            rejected_path,
            self._dropped,
            self._first_events,
        )


def _chunks(source: SourceFile, preparation: EventEncoder) -> Iterator[Chunk]:
    return source.chunks(preparation.plan.source_columns, preparation.plan.melt)
