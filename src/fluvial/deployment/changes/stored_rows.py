"""What the rows in Cassandra tell about a deployment. All methods block."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.formats.row_versions import generation_of
from fluvial.base.query import describe_tables
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.base.query.table_scan import WindowRange, scan_rows
from fluvial.base.query.tables import no_answer, stored_layouts
from fluvial.base.query.views.versions import VERSION, scan_versions
from fluvial.base.results.layout import ViewLayout
from fluvial.deployment.provision.alterations import TableChange, compare_table
from fluvial.deployment.provision.tables import TableDefinitions
from fluvial.deployment.stores.sink_progress import has_sink_progress_table, read_sink_progress
from fluvial.stream_apps.log.replays import ReplayRecord, ReplayRecords
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.results import TableSpec

# The start of the year 9999.
LATEST_MS = 253_370_764_800_000
ALL_TIMES = WindowRange(EARLIEST_MS, LATEST_MS)
# How often a boundary is moved to the end of the rows that overlap it.
BOUNDARY_ATTEMPTS = 4


@dataclass(frozen=True, slots=True)
class TableSummary:
    """The rows of a whole table.

    Attributes:
        generation: the highest one.
        last_end: the greatest end of a window, epoch ms.
        first_open_start: the least start of a window that is not final, or else ``last_end``.
        has_other_offsets: whether a row covers records that the log does not have.
    """

    generation: int
    last_end: int
    first_open_start: int
    has_other_offsets: bool


class KeyspaceReader:
    """Reads the tables of a keyspace, which may be missing. Methods raise `QueryError` if Cassandra does not answer."""

    def __init__(self, session: Any, keyspace: str) -> None:
        self.session = session
        self._keyspace = keyspace
        self._stored = session.cluster.metadata.keyspaces.get(keyspace)
        self._layouts = stored_layouts(session, keyspace)
        tables = describe_tables(session, keyspace) if self._stored else []
        self._tables = {table.name: table for table in tables if table.name not in self._layouts}

    def has_table(self, name: str) -> bool:
        """Return whether the table of a pipeline or view exists."""
        return name in self._tables or name in self._layouts

    def is_view(self, name: str) -> bool:
        """Return whether a table is that of a view."""
        return name in self._layouts

    def layout_of(self, name: str) -> ViewLayout | None:
        """Return the layout of a table, if it is that of a view."""
        return self._layouts.get(name)

    def has_columns(self, name: str, columns: Iterable[str]) -> bool:
        """Return whether a table has all of some columns. Its layout is the last thing that an alteration changes."""
        table = self._definitions.find(name)
        return table is not None and all(column in table.columns for column in columns)

    def compare_table(self, spec: TableSpec, generation: int) -> TableChange:
        """Return what a table needs for rows of this generation or a higher one."""
        return compare_table(self.session, self._keyspace, self._definitions.find(spec.name), spec, generation)

    @cached_property
    def _definitions(self) -> TableDefinitions:
        return TableDefinitions(self.session, self._keyspace)

    def scan_view(self, name: str, columns: Iterable[str] = ()) -> Iterator[pa.Table]:
        """Yield the primary keys, versions and some columns of a view's rows; see `scan_versions`."""
        if name in self._layouts:
            yield from scan_versions(self.session, self._keyspace, self._layouts[name], columns)

    def highest_generation(self, name: str) -> int | None:
        """Read the whole table of a pipeline or view; return None if it has no rows."""
        generations = [int(numbers(rows, "generation").max()) for rows in self.scan(name)]
        generations += [generation_of(int(numbers(rows, VERSION).max())) for rows in self.scan_view(name)]
        return max(generations, default=None)

    def replays(self, pipeline: str) -> list[ReplayRecord]:
        """Return the replays of a pipeline, newest first."""
        has_table = self._stored is not None and "replays" in self._stored.tables
        return ReplayRecords(self.session, self._keyspace).of(pipeline) if has_table else []

    def marked_generation(self, pipeline: str) -> int:
        """Return the highest generation with which a sink has started for a pipeline; −1 if none has."""
        has_progress = has_sink_progress_table(self.session, self._keyspace)
        progress = read_sink_progress(self.session, self._keyspace, pipeline) if has_progress else None
        return progress.generation if progress else -1

    def window_ms(self, name: str) -> int | None:
        """Return the length of one row's window; None if the table is empty or missing."""
        if name not in self._tables:
            return None
        table = self._tables[name]
        selection = CqlSelect(table, table.with_primary_key(["window_start", "window_end"]), limit=1)
        try:
            row = next(KeyRangeReader(self.session, selection).read_rows(KeyRange()), None)
        except DRIVER_ERRORS as e:
            raise no_answer(name, e) from None
        return None if row is None else ms_from_datetime(row[1] or row[0]) - ms_from_datetime(row[0])

    def scan(self, name: str, span: WindowRange = ALL_TIMES) -> Iterator[pa.Table]:
        """Yield the rows that start in a span, in parts that are not empty."""
        span = WindowRange(max(span.begin, EARLIEST_MS), min(span.end, LATEST_MS))
        for part in scan_rows(self.session, self._tables[name], span) if name in self._tables else ():
            if len(rows := part.filter(span.holds(numbers(part, "window_start")))):
                yield rows

    def summarise(self, name: str, end_offsets: Sequence[int]) -> TableSummary | None:
        """Read a whole table; return None if it has no rows. ``end_offsets`` are those of the pipeline's source."""
        generations = []
        ends = []
        open_starts = []
        has_other_offsets = False
        for rows in self.scan(name):
            generations.append(int(numbers(rows, "generation").max()))
            ends.append(int(numbers(rows, "window_end").max()))
            open_starts.append(int(numbers(rows, "window_start")[numbers(rows, "final") == 0].min(initial=LATEST_MS)))
            # A repaired row has the offset after its records.
            has_other_offsets |= bool(_is_at_or_after(rows, [end + 1 if end else 0 for end in end_offsets]).any())
        return (
            TableSummary(max(generations), max(ends), min(*open_starts, max(ends)), has_other_offsets) if ends else None
        )

    def newest_deleted(
        self, readers: Sequence[PipelineOutline], first_offsets: Sequence[int], since: int
    ) -> int | None:
        """Return the latest time, from ``since`` on, that records before these offsets had reached in the readers' tables.

        Without such a table, return None.
        """
        filled = [(p.name, length) for p in readers if (length := self.window_ms(p.name)) is not None]
        newest = since
        for name, length_ms in filled:
            for rows in self.scan(name, WindowRange(since - 2 * length_ms, LATEST_MS)):
                # The record that has closed a window was at least as late as its end.
                reached = np.where(numbers(rows, "final"), numbers(rows, "window_end"), numbers(rows, "window_start"))
                is_deleted = ~_is_at_or_after(rows, first_offsets) & (numbers(rows, "source_partition") >= 0)
                newest = int(reached[is_deleted].max(initial=newest))
        return newest if filled else None

    def common_boundary(self, pipeline: PipelineOutline, start: int) -> int | None:
        """Return a start of the pipeline's windows, from this one on, that lies inside no stored row; None if there is none."""
        length_ms = self.window_ms(pipeline.name) or 0
        for _ in range(BOUNDARY_ATTEMPTS):
            parts = self.scan(pipeline.name, WindowRange(start - 2 * length_ms - 1, start))
            last_end = max((int(numbers(rows, "window_end").max()) for rows in parts), default=start)
            if last_end <= start:
                return start
            start = pipeline.window.next_start(last_end)
        return None


def numbers(rows: pa.Table, column: str) -> I64:
    """Return a column of integers or times; rows that were written by hand may lack values, which become 0."""
    values: I64 = rows[column].fill_null(0).to_numpy()
    return values


def _is_at_or_after(rows: pa.Table, offsets: Sequence[int]) -> Any:
    """Return which rows have reached the offset of their partition. Rows of several partitions have not."""
    partition = numbers(rows, "source_partition")
    limits = np.array([*offsets, 0], np.int64)[np.clip(partition, 0, len(offsets))]
    return (partition >= 0) & (numbers(rows, "source_offset") >= limits)
