"""Sorts the events of an import by event time with bounded memory: an external merge sort.

Sorted runs are memory-mapped files. Their blocks are merged in the order of their first event time, so only blocks that
overlap in time are in memory together.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import column_to_arrow, spans_from_arrow, spans_to_arrow
from fluvial.base.formats.columnar.records import I64, Column, DoubleLists, Doubles, Longs, Spans, StringLists
from fluvial.producers.files.source_files import ImportFileError

RUN_BYTES = 256 << 20
BLOCK_ROWS = 16_384
OUTPUT_ROWS = 65_536

# Column names that no field can have.
_TIME, _VALUE = " time", " value"


@dataclass(frozen=True, slots=True)
class OrderedEvents:
    """n encoded events in the order of their event time."""

    values: Spans
    columns: Mapping[str, Column]


class EventSorter:
    """Collects events, then returns them by event time. The order of events with the same time is not defined."""

    def __init__(self, event_time: str) -> None:
        """``event_time`` is the field to sort by."""
        self._event_time = event_time
        self._parts: list[pa.Table] = []
        self._bytes = 0
        self._runs: list[pa.Table] = []
        self._kinds: dict[str, type[Column]] = {}
        self._folder: TemporaryDirectory[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._runs.clear()
        self._parts.clear()
        if self._folder is not None:
            self._folder.cleanup()

    def add(self, values: Spans, columns: Mapping[str, Column]) -> None:
        """Add encoded events and their fields.

        Raises:
            ImportFileError: the disk is full.
        """
        if not len(values):
            return
        times = columns[self._event_time]
        assert isinstance(times, Longs)
        self._kinds = {name: type(c) for name, c in columns.items()}
        cells = {name: column_to_arrow(c) for name, c in columns.items()}
        part = pa.table({**cells, _TIME: pa.array(times.values), _VALUE: spans_to_arrow(values, pa.large_binary())})
        self._parts.append(part)
        self._bytes += part.nbytes
        if self._bytes >= RUN_BYTES:
            self._write_run()

    def batches(self) -> Iterator[OrderedEvents]:
        """Yield all events by event time."""
        blocks = [block for run in [*self._runs, *self._last_run()] for block in _blocks(run)]
        blocks.sort(key=lambda block: block[0])
        pending: list[pa.Table] = []
        rows, wanted = 0, OUTPUT_ROWS
        for i, (_, block) in enumerate(blocks):
            pending.append(block)
            rows += len(block)
            final = i + 1 == len(blocks)
            if rows < wanted and not final:
                continue
            merged = _by_time(pending)
            ready = len(merged) if final else int(np.searchsorted(_times(merged), blocks[i + 1][0]))
            if ready:
                yield self._restored(merged.slice(0, ready))
            pending, rows = [merged.slice(ready)], len(merged) - ready
            wanted = max(OUTPUT_ROWS, 2 * rows)  # otherwise runs that overlap would be sorted again with each block

    def _last_run(self) -> list[pa.Table]:
        return [_by_time(self._parts)] if self._parts else []

    def _write_run(self) -> None:
        run = _by_time(self._parts)
        try:
            if self._folder is None:
                self._folder = TemporaryDirectory(prefix="fluvial-import-")
            path = Path(self._folder.name) / f"{len(self._runs)}.arrow"
            with pa.ipc.new_file(path, run.schema) as file:
                file.write_table(run, max_chunksize=BLOCK_ROWS)
        except OSError as e:
            raise ImportFileError(
                f"cannot sort the events in a temporary file: {e}", hint="set TMPDIR to a directory with enough space"
            ) from None
        with pa.memory_map(str(path)) as mapped:
            self._runs.append(pa.ipc.open_file(mapped).read_all())
        self._parts, self._bytes = [], 0

    def _restored(self, table: pa.Table) -> OrderedEvents:
        columns = {name: _column(table[name].combine_chunks(), kind) for name, kind in self._kinds.items()}
        return OrderedEvents(spans_from_arrow(table[_VALUE]), columns)


def _blocks(run: pa.Table) -> Iterator[tuple[int, pa.Table]]:
    times = _times(run)
    for first in range(0, len(run), BLOCK_ROWS):
        yield int(times[first]), run.slice(first, BLOCK_ROWS)


def _by_time(parts: list[pa.Table]) -> pa.Table:
    table = pa.concat_tables(parts)
    times = _times(table)
    return table if (times[1:] >= times[:-1]).all() else table.take(np.argsort(times, kind="stable"))


def _times(table: pa.Table) -> I64:
    times: I64 = table[_TIME].to_numpy()
    return times


def _column(array: pa.Array, kind: type[Column]) -> Column:
    """Return the inverse of `column_to_arrow`."""
    if kind is Spans:
        return spans_from_arrow(array)
    if kind in (Doubles, Longs):
        valid = np.asarray(array.is_valid()).astype(np.bool_)
        values = np.asarray(array.fill_null(0))
        return Doubles(values, valid) if kind is Doubles else Longs(values, valid)
    offsets = np.concatenate(([0], np.cumsum(np.asarray(pc.list_value_length(array))))).astype(np.int64)
    items = array.flatten()
    return (
        StringLists(offsets, spans_from_arrow(items))
        if kind is StringLists
        else DoubleLists(offsets, np.asarray(items))
    )


def is_ordered(columns: Iterable[Column]) -> bool:
    """Whether the event times of several batches never decrease."""
    latest = np.iinfo(np.int64).min
    for times in columns:
        assert isinstance(times, Longs)
        if len(times):
            if times.values[0] < latest or (np.diff(times.values) < 0).any():
                return False
            latest = int(times.values[-1])
    return True
