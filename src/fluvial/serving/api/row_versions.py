"""The newest version of each row that one client of a live stream gets, in a temporary SQLite database.

A stream can begin with a "snapshot": the current rows of a view, merged from Cassandra and the result topic. This module does the
merging. It then remembers the versions that were sent, so that the stream can drop changes that are not newer.

The database stays in memory up to `CACHE_KIB`, and beyond that in a file without a name. Versions compare as in Cassandra: the
higher one wins, and a deletion wins against a row with the same version.
"""

import hashlib
import sqlite3
from collections.abc import Iterable
from threading import Lock

from fluvial.errors import FluvialError
from fluvial.serving.api.live_rows import LiveRow

CACHE_KIB = 1_024
MAX_SNAPSHOT_BYTES = 1 << 30
# After the snapshot, a version is remembered during at least so many changes. Forgetting it can only let a repetition through.
REMEMBERED_CHANGES = 1_000_000
_PAGE_ROWS = 500

_SCHEMA = f"""
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -{CACHE_KIB};
CREATE TABLE snapshot (digest BLOB UNIQUE, version INTEGER, is_deleted INTEGER, json TEXT);
CREATE TABLE sent (digest BLOB UNIQUE, version INTEGER, is_deleted INTEGER);
"""
_MERGE = """
INSERT INTO snapshot VALUES (?, ?, ?, ?) ON CONFLICT (digest)
DO UPDATE SET version = excluded.version, is_deleted = excluded.is_deleted, json = excluded.json
WHERE (excluded.version, excluded.is_deleted) > (version, is_deleted)
"""


class SnapshotTooLargeError(FluvialError):
    """The rows have more than `MAX_SNAPSHOT_BYTES`."""


class RowVersions:
    """The newest version of each row.

    Call `merge`, `take_page` until its end, then `admit`. A full disk raises `sqlite3.Error`.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.executescript(_SCHEMA)
        # A client can leave while a thread works for it.
        self._lock = Lock()
        self._capacity = REMEMBERED_CHANGES

    def close(self) -> None:
        """Free the memory and the file."""
        with self._lock:
            self._database.close()

    def merge(self, rows: Iterable[LiveRow]) -> None:
        """Add rows and deletions to the snapshot, in any order. Blocking.

        Raises:
            SnapshotTooLargeError: it has become too large.
        """
        entries = [(_digest(row), row.version, row.kind == "delete", row.json) for row in rows]
        with self._lock, self._database:
            self._database.executemany(_MERGE, entries)
            [size] = self._database.execute(
                "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            ).fetchone()
        if size > MAX_SNAPSHOT_BYTES:
            raise SnapshotTooLargeError(
                f"the snapshot has more than {MAX_SNAPSHOT_BYTES >> 20:,} MiB", hint="subscribe to fewer keys"
            )

    def take_page(self) -> list[str] | None:
        """Return the JSON of the snapshot's next rows, and keep only their versions; None after the last page. Blocking."""
        with self._lock, self._database:
            entries = self._database.execute(
                "SELECT digest, version, is_deleted, json, rowid FROM snapshot ORDER BY rowid LIMIT ?", [_PAGE_ROWS]
            ).fetchall()
            if not entries:
                return None
            self._database.executemany("INSERT INTO sent VALUES (?, ?, ?)", (entry[:3] for entry in entries))
            self._database.execute("DELETE FROM snapshot WHERE rowid <= ?", [entries[-1][-1]])
        self._capacity += len(entries)
        return [json for _, _, is_deleted, json, _ in entries if not is_deleted]

    def admit(self, row: LiveRow) -> bool:
        """Return whether a change is newer than what the client has, and remember it if so."""
        digest = _digest(row)
        version = (row.version, row.kind == "delete")
        known = self._database.execute("SELECT version, is_deleted FROM sent WHERE digest = ?", [digest]).fetchone()
        if known is not None and version <= known:
            return False
        with self._database:
            number = self._database.execute("REPLACE INTO sent VALUES (?, ?, ?)", [digest, *version]).lastrowid or 0
            self._database.execute("DELETE FROM sent WHERE rowid <= ?", [number - self._capacity])
        return True


def _digest(row: LiveRow) -> bytes:
    """Return a hash of a row's identity.

    The identity itself contains the row's key, which must not stay here after an erasure.
    """
    return hashlib.blake2b(row.identity.encode(), digest_size=16).digest()
