"""The rows of a view at one moment, for queries that scan it: its saved files, and the *tail* of its result topic.

The tail is kept in memory. A "tombstone" is an entry that deletes a row. The files are listed in runs, newest first, each of
which has a row at most once. Entries are compared by their "ranks" (key digest and version), and an "overlay" holds the newer
ones in memory. Nothing is merged or copied: a scan reads only its columns, and leaves out what is replaced, deleted or expired.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.results.rows import find_expired
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.views.saved.entries import DELETED_MS, describe_entries, find_tombstones
from fluvial.stream_apps.views.saved.folder import SavedView
from fluvial.stream_apps.views.saved.precedence import RANK_COLUMNS, Overlay, Ranks
from fluvial.stream_apps.views.saved.turns import take_turn

# A column with fewer bytes per value is mostly dictionary-encoded, because the length of a plain text alone takes so many.
_REPETITIVE_BYTES = 4


class SavedFiles:
    """The files of one version of a view's saved rows. Blocking and thread-safe; methods raise `StorageError`."""

    def __init__(self, view: SavedView) -> None:
        self.saved = view.rows
        self.files = view.files
        self._schema = describe_entries(view.rows.layout)
        self._newer_count = sum(map(len, view.rows.runs[:-1]))
        # For each file, a bit for each entry that is a current row. A single run needs none.
        self._bitmaps: list[bytes] | None = None
        self._lock = threading.Lock()

    def read(self, file: StoredFile, columns: Sequence[str]) -> pa.Table:
        """Return some columns of all entries of a file. Numbers that are stored as texts may have a dictionary."""
        names = list(dict.fromkeys(columns))
        content = pa.BufferReader(file.fetch())
        metadata = pq.read_metadata(content)
        repetitive_names = self._list_repetitive_numbers(metadata)
        parquet = pq.ParquetFile(content, metadata=metadata, read_dictionary=repetitive_names, pre_buffer=False)
        entries = parquet.read(names, use_threads=False)
        fields = ((entries.schema if name in repetitive_names else self._schema).field(name) for name in names)
        return entries.select(names).cast(pa.schema(fields))

    def _list_repetitive_numbers(self, metadata: pq.FileMetaData) -> list[str]:
        """Return the columns of numbers that Parquet has mostly as indices of a dictionary.

        Then only their distinct texts must be parsed.
        """
        chunks = map(metadata.row_group(0).column, range(metadata.num_columns))
        return [
            chunk.path_in_schema
            for chunk in chunks
            if self.saved.layout.cql_types.get(chunk.path_in_schema) in ("decimal", "varint")
            if chunk.total_uncompressed_size < _REPETITIVE_BYTES * chunk.num_values
        ]

    def compare_runs(self, check: Callable[[], None]) -> None:
        """Find out once which entries other runs replace. That holds the `Ranks` of all runs but the oldest in memory."""
        with take_turn(self._lock, check):
            if self._bitmaps is None and self._newer_count:
                self._bitmaps = self._compute_bitmaps(check)

    def _compute_bitmaps(self, check: Callable[[], None]) -> list[bytes]:
        def read_ranks(file: StoredFile) -> Ranks:
            check()
            return Ranks.of(self.read(file, RANK_COLUMNS))

        overlay = Overlay(Ranks.join(map(read_ranks, self.files[: self._newer_count])))
        is_newer_row = overlay.is_row.copy()
        oldest_bitmaps = []
        for ranks in map(read_ranks, self.files[self._newer_count :]):
            losers, newer_losers = overlay.compare(ranks)
            is_row = ranks.is_row
            is_row[losers] = is_newer_row[newer_losers] = False
            oldest_bitmaps.append(np.packbits(is_row).tobytes())
        ends = np.cumsum([file.rows for file in self.saved.files[: self._newer_count]])
        return [np.packbits(part).tobytes() for part in np.split(is_newer_row, ends[:-1])] + oldest_bitmaps

    def find_rows(self, number: int, entries: pa.Table) -> Mask:
        """Return which entries of a file are current rows as far as the files know, after `compare_runs`."""
        if self._bitmaps is None:
            return ~find_tombstones(entries)
        return np.unpackbits(np.frombuffer(self._bitmaps[number], np.uint8), count=len(entries)).view(np.bool_)


@dataclass(frozen=True)
class CurrentRows:
    """All rows of a view, as of some ``end_offsets`` of its result topic. Thread-safe."""

    files: SavedFiles
    tail: pa.Table
    end_offsets: tuple[int, ...]

    @property
    def entry_count(self) -> int:
        """The number of entries that a scan reads."""
        return sum(file.rows for file in self.files.saved.files) + len(self.tail)

    @cached_property
    def _overlay(self) -> Overlay:
        return Overlay(Ranks.of(self.tail))

    def scan(self, columns: Sequence[str], check: Callable[[], None]) -> Iterator[tuple[pa.Table, float]]:
        """Yield some columns of all rows, a file at a time, each with its share of all entries. Blocking.

        ``check`` is called between other steps, and can end the scan with an exception.

        Raises:
            StorageError: a file is not available.
        """
        layout = self.files.saved.layout
        now_ms = time.time_ns() // 1_000_000
        needed = [*columns, *(RANK_COLUMNS if len(self.tail) else [DELETED_MS])]
        needed += [layout.time] if layout.retention_ms and layout.time else []

        def select_rows(entries: pa.Table, is_row: Mask) -> tuple[pa.Table, float]:
            is_row &= ~find_expired(layout, entries, now_ms)
            cells = entries.select(list(columns))
            return cells if is_row.all() else cells.filter(is_row), len(entries) / self.entry_count

        self.files.compare_runs(check)
        is_tail_row = self._overlay.is_row.copy()
        for number, file in enumerate(self.files.files):
            entries = self.files.read(file, needed)
            is_row = self.files.find_rows(number, entries)
            if len(self.tail):
                losers, tail_losers = self._overlay.compare(Ranks.of(entries))
                is_row[losers] = is_tail_row[tail_losers] = False
            yield select_rows(entries, is_row)
        if len(self.tail):
            yield select_rows(self.tail, is_tail_row)
