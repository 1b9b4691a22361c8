"""Sorts the records of an import by event time with bounded memory, in an external merge sort.

The records are sorted in "runs" of `RUN_BYTES`, which become memory-mapped files. "Blocks" of these runs are merged in the order
of their first event time, so only blocks that overlap in time are in memory together.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow, spans_to_arrow
from fluvial.base.formats.columnar.records import I64, Column, Longs, Spans
from fluvial.producers.files.source_files import ImportFileError

RUN_BYTES = 256 << 20
BLOCK_ROWS = 16_384
OUTPUT_ROWS = 65_536


class EventSorter:
    """Collects records, then returns them by event time. The order of records with the same time is not defined."""

    def __init__(self, event_time: str) -> None:
        """``event_time`` is the field to sort by."""
        self._event_time = event_time
        self._parts: list[pa.Table] = []
        self._bytes = 0
        self._runs: list[pa.Table] = []
        self._folder: TemporaryDirectory[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._runs.clear()
        self._parts.clear()
        if self._folder is not None:
            self._folder.cleanup()

    def add(self, keys: Spans, values: Spans, columns: Mapping[str, Column]) -> None:
        """Add the keys and values of records. ``columns`` are the fields of their events.

        Raises:
            ImportFileError: the disk is full.
        """
        if not len(values):
            return
        times = columns[self._event_time]
        assert isinstance(times, Longs)
        cells = {name: spans_to_arrow(spans, pa.large_binary()) for name, spans in (("key", keys), ("value", values))}
        part = pa.table({"time": times.values, **cells})
        self._parts.append(part)
        self._bytes += part.nbytes
        if self._bytes >= RUN_BYTES:
            self._write_run()

    def batches(self) -> Iterator[tuple[Spans, Spans]]:
        """Yield the keys and values of all records, in the order of their event times."""
        blocks = [block for run in [*self._runs, *self._last_run()] for block in _blocks(run)]
        blocks.sort(key=lambda block: block[0])
        pending: list[pa.Table] = []
        rows, batch_rows = 0, OUTPUT_ROWS
        for i, (_, block) in enumerate(blocks):
            pending.append(block)
            rows += len(block)
            final = i + 1 == len(blocks)
            if rows < batch_rows and not final:
                continue
            merged = _by_time(pending)
            ready = len(merged) if final else int(np.searchsorted(_times(merged), blocks[i + 1][0]))
            if ready:
                yield spans_from_arrow(merged["key"][:ready]), spans_from_arrow(merged["value"][:ready])
            pending, rows = [merged.slice(ready)], len(merged) - ready
            batch_rows = max(OUTPUT_ROWS, 2 * rows)  # otherwise runs that overlap would be sorted again with each block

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


def _blocks(run: pa.Table) -> Iterator[tuple[int, pa.Table]]:
    times = _times(run)
    for first in range(0, len(run), BLOCK_ROWS):
        yield int(times[first]), run.slice(first, BLOCK_ROWS)


def _by_time(parts: list[pa.Table]) -> pa.Table:
    table = pa.concat_tables(parts)
    times = _times(table)
    return table if (times[1:] >= times[:-1]).all() else table.take(np.argsort(times, kind="stable"))


def _times(table: pa.Table) -> I64:
    times: I64 = table["time"].to_numpy()
    return times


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
