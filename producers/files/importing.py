"""Runs an import: it reads the files in chunks, converts these to events, publishes the events, and counts them.

`dry_run_file` does the same without publishing, and `SeriesCounter` summarises its events by "series": those with the same record
key, metric and unit.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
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
from fluvial.producers.files.rejections import ReasonCounts, RejectedFile, RejectedLine
from fluvial.producers.files.source_files import SourceFile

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


@dataclass(slots=True)
class FileSummary:
    """The result of one file: ``lines`` = lines with events + ``empty`` (no measure) + ``rejected``.

    ``nulls`` counts null measures, ``dropped`` invalid ones in lines with events. ``reasons`` counts rejected lines and
    dropped measures by reason, ``first_rejected`` are the first of them; ``rejected_path`` is the file with all of them
    (None after a dry run). ``first_events`` are the first events that are not rejected.
    """

    path: Path
    rejected_path: Path | None = None
    lines: int = 0
    events: int = 0
    empty: int = 0
    nulls: int = 0
    rejected: int = 0
    dropped: int = 0
    reasons: ReasonCounts = field(default_factory=ReasonCounts)
    first_rejected: list[RejectedLine] = field(default_factory=list)
    first_events: EventRows | None = None

    def add(self, encoded: EncodedEvents) -> None:
        """Count the events of a chunk."""
        accepted = encoded.accepted
        self.lines += accepted.lines
        self.events += len(encoded)
        self.empty += accepted.empty
        self.nulls += accepted.nulls
        self.rejected += len(encoded.rejected)
        self.dropped += len(encoded.dropped)
        left_out = encoded.list_left_out()
        self.reasons.add(left_out)
        self.first_rejected += left_out[: SHOWN_REJECTED - len(self.first_rejected)]
        if self.first_events is None and len(encoded):
            rows = np.arange(min(len(encoded), SHOWN_EVENTS))
            columns = {name: take(column, rows) for name, column in accepted.columns.items()}
            self.first_events = EventRows(columns, accepted.row[rows], (), len(rows), 0, 0)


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
        summary = FileSummary(source.file.path, rejected.path)
        chunks = _encode_chunks(source, self._preparation, summary, self._check, self._notes)
        with closing(rejected):
            while (encoded := await asyncio.to_thread(self._next, chunks, rejected)) is not None:
                if self._order is None:
                    await self._publish(encoded.keys, encoded.values)
                report(FileProgress(summary.path, encoded.position, source.file.size, summary.events, summary.rejected))
            await self._publisher.flush()
        return summary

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

    def _next(self, chunks: Iterator[EncodedEvents], rejected: RejectedFile) -> EncodedEvents | None:
        if (encoded := next(chunks, None)) is not None:
            if self._order is not None:
                self._order.add(encoded.keys, encoded.values, encoded.columns)
            rejected.write(encoded.list_left_out())
        return encoded


def dry_run_file(
    source: SourceFile,
    preparation: EventEncoder,
    report: Callable[[FileProgress], None],
    series: SeriesCounter | None = None,
    check: DataCheck | None = None,
    notes: EventNotes | None = None,
) -> FileSummary:
    """Read a whole file and return the summary that an import would have. Nothing is published."""
    summary = FileSummary(source.file.path)
    for encoded in _encode_chunks(source, preparation, summary, check, notes):
        if series is not None:
            series.add(encoded.columns)
        report(FileProgress(summary.path, encoded.position, source.file.size, summary.events, summary.rejected))
    return summary


def _encode_chunks(
    source: SourceFile, encoder: EventEncoder, summary: FileSummary, check: DataCheck | None, notes: EventNotes | None
) -> Iterator[EncodedEvents]:
    """Yield the events of a file, after they have been checked and counted."""
    for chunk in source.chunks(encoder.plan.source_columns, encoder.plan.melt):
        encoded = encoder.encode(chunk)
        if notes is not None:
            notes.add(source, chunk, encoded)
        if check is not None:
            check.add(source, encoded.accepted)
        summary.add(encoded)
        yield encoded
