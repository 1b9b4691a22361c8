"""Finds the newest entry of each row by Cassandra's rule: the highest version wins, and among equal ones a tombstone.

`history` and `saving` merge saved files and result records with it. A "tombstone" is an entry that deletes its row. Rows are
identified by the digest of their primary key. A merge can also compare the entries with the rows that Cassandra has.
"""

import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO

import duckdb
import numpy as np
import pyarrow as pa

from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.rows import open_shared_cursor
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.views.saved.entries import KEY_DIGEST, find_tombstones

# DuckDB keeps the rest on disk.
MEMORY_LIMIT = "256MB"
# A merge of more entries moves from the database of the process to one of its own, with that limit.
MAX_SHARED_ENTRIES = 20_000
POSITIONS_PER_BATCH = 100_000
# A rank has the version, a bit for a tombstone, and 40 bits for the position. So each group has a fixed size, and can spill.
_CREATE = """
CREATE TEMP TABLE entries (digest UUID, version BIGINT, is_tombstone BOOLEAN, position BIGINT);
CREATE TEMP TABLE table_rows AS FROM entries;
CREATE TEMP VIEW newest AS
SELECT digest, rank >> 41 AS version, (rank >> 40) & 1 = 1 AS is_tombstone, (rank & ((1::BIGINT << 40) - 1))::BIGINT AS position
FROM (SELECT digest, max(((2 * version::HUGEINT + is_tombstone::INTEGER) << 40) + position) AS rank FROM entries GROUP BY digest)
"""
_NEWEST = "SELECT position FROM newest"
_DELETED = """
SELECT table_rows.position FROM table_rows JOIN newest USING (digest)
WHERE newest.is_tombstone AND newest.version >= table_rows.version
"""
_UNKNOWN = "SELECT position FROM table_rows ANTI JOIN entries USING (digest)"


class EntryMerge:
    """A collection of entries on disk, with one bit of memory for each. Add all entries before you read any.

    DuckDB only gets digests and versions. The cells wait in a file without a name, so no crash leaves them behind.
    """

    def __init__(self, spill_folder: str, spool: IO[bytes], stop: threading.Event) -> None:
        self._database = open_shared_cursor()
        self._spill_folder = spill_folder
        self._spool = spool
        self._stop = stop
        self._part_sizes: list[int] = []
        self.entry_count = 0
        self._database.execute(_CREATE)

    def close(self) -> None:
        """Free its tables."""
        self._database.close()

    def add(self, entries: pa.Table) -> None:
        """Add entries, in any order."""
        self._insert("entries", entries)

    def add_table_rows(self, entries: pa.Table) -> None:
        """Add rows of Cassandra for `read_deleted_rows` and `read_unknown_rows`. They replace no entry."""
        self._insert("table_rows", entries)

    def count_newest(self) -> int:
        """Return the number of entries that `read_newest` would yield now."""
        return int(self._database.sql("SELECT count(*) FROM newest").fetchall()[0][0])

    def read_newest(self) -> Iterator[pa.Table]:
        """Yield the newest entry of each row, which may be a tombstone."""
        return self._select(_NEWEST)

    def read_rows(self) -> Iterator[pa.Table]:
        """Yield the newest entry of each row, unless it is a tombstone."""
        return self._select(f"{_NEWEST} WHERE NOT is_tombstone")

    def read_deleted_rows(self) -> Iterator[pa.Table]:
        """Yield the rows of Cassandra that a tombstone deletes."""
        return self._select(_DELETED)

    def read_unknown_rows(self) -> Iterator[pa.Table]:
        """Yield the rows of Cassandra that have no entry."""
        return self._select(_UNKNOWN)

    def _insert(self, table: str, entries: pa.Table) -> None:
        self._require_running()
        if not len(entries):
            return
        if self.entry_count <= MAX_SHARED_ENTRIES < self.entry_count + len(entries):
            self._move_to_own_database()
        positions = self.entry_count + np.arange(len(entries))
        columns = [entries[KEY_DIGEST], entries[VERSION], find_tombstones(entries), positions]
        part = self._database.from_arrow(pa.table(columns, names=["digest", "version", "is_tombstone", "position"]))
        part.project("* REPLACE (hex(digest)::UUID AS digest)").insert_into(table)
        buffer = pa.BufferOutputStream()
        options = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        with pa.ipc.new_stream(buffer, entries.schema, options=options) as stream:
            stream.write_table(entries)
        self._part_sizes.append(self._spool.write(buffer.getvalue()))
        self.entry_count += len(entries)

    def _move_to_own_database(self) -> None:
        with closing(self._database) as shared:
            self._database = connect_duckdb(MEMORY_LIMIT, spill_folder=self._spill_folder)
            self._database.execute(_CREATE)
            for table in ("entries", "table_rows"):
                self._database.from_arrow(shared.table(table).to_arrow_table()).insert_into(table)

    def _select(self, query: str) -> Iterator[pa.Table]:
        """Yield the entries at the positions that a query returns, in the order of their arrival. No part is empty."""
        bitmap = np.zeros(self.entry_count // 8 + 1, np.uint8)
        for batch in self._database.sql(query).to_arrow_reader(POSITIONS_PER_BATCH):
            positions = batch[0].to_numpy()
            np.bitwise_or.at(bitmap, positions // 8, (1 << (positions % 8)).astype(np.uint8))
        is_selected = pa.Array.from_buffers(pa.bool_(), self.entry_count, [None, pa.py_buffer(bitmap)])
        self._spool.seek(0)
        position = 0
        for size in self._part_sizes if bitmap.any() else ():
            self._require_running()
            entries = pa.ipc.open_stream(self._spool.read(size)).read_all()
            if len(selected := entries.filter(is_selected.slice(position, len(entries)))):
                yield selected
            position += len(entries)

    def _require_running(self) -> None:
        if self._stop.is_set():
            raise FluvialError("the worker stops", hint="the next one continues")


@contextmanager
def open_merge(settings: Settings, stop: threading.Event | None = None) -> Iterator[EntryMerge]:
    """Provide an empty merge, which fails once ``stop`` is set.

    Raises:
        FluvialError: the disk is too small.
    """
    cache = settings.worker.view_cache_dir
    parent = cache if cache and Path(cache).is_dir() else None  # in containers, /tmp is often memory
    try:
        with (
            tempfile.TemporaryDirectory(prefix="fluvial-merge-", dir=parent) as folder,
            tempfile.TemporaryFile(dir=folder) as spool,
            closing(EntryMerge(folder, spool, stop or threading.Event())) as merge,
        ):
            yield merge
    except (duckdb.OutOfMemoryException, duckdb.IOException, OSError) as error:
        raise FluvialError(
            f"cannot merge the rows of a view: {error}", hint="set worker.view_cache_dir to a directory with more space"
        ) from None
