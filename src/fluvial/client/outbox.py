"""The client's buffer: events that are not acknowledged yet, in an SQLite file that outlives the process.

`Outbox` is the queue, which the caller fills and the sender's thread empties, and `BufferFile` its database. The table ``facts``
has counters and other single numbers by name. A "reserve" file next to the database only occupies disk space. It is deleted when
the disk is full, so that acknowledged events can still be removed.
"""

from __future__ import annotations

import base64
import json
import os
import secrets
import sqlite3
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, NamedTuple
from uuid import UUID

from ..errors import FluvialError
from .numbering import protect_own_sequence

# The number of newest rejected events that are kept for inspection.
REFUSED_KEPT = 10_000
FORGET_REFUSED = """
DELETE FROM rejected WHERE number <= (SELECT number FROM rejected ORDER BY number DESC LIMIT 1 OFFSET ?)
"""

WhenFull = Literal["wait", "drop-oldest", "refuse"]

SCHEMA = """
CREATE TABLE IF NOT EXISTS events (number INTEGER PRIMARY KEY AUTOINCREMENT, topic TEXT NOT NULL, event TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS rejected (number INTEGER PRIMARY KEY, topic TEXT NOT NULL, event TEXT NOT NULL, reason TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
"""
VERSION = 1
# A new file begins below this number. That leaves as many again before a double, as in JavaScript, would round them.
FIRST_NUMBERS = 1 << 52
# Without flushes, each start skips more numbers than a power failure can lose. The gap is random, as it can be lost too.
MIN_GAP, MAX_GAP = 1 << 20, 1 << 30
# The write-ahead log is merged into the file at 2 MB. The reserve has space for that, and for what deletions write
# meanwhile.
LOG_PAGES = 500
RESERVE_BYTES = 4 << 20

Durability = Literal["process", "power"]


class OutboxError(FluvialError):
    """The buffer on disk cannot be used."""


class OutboxFullError(OutboxError):
    """The buffer is full; the events were not stored."""


class BufferedEvent(NamedTuple):
    """A buffered event: its number (ascending), its topic, and the event as JSON."""

    number: int
    topic: str
    event: str


class Outbox:
    """A bounded queue on disk for one process. Thread-safe.

    If an event lacks ``sequence_field``, it is set to the event's number. Numbers are never reused, so that a
    duplicate can be distinguished from a second event: each new file begins at a random one. ``durability`` "process"
    survives `kill -9`; "power" also survives a power failure, at the cost of a disk flush per call. It holds at most ``most``
    events, and ``when_full`` says what `append` does then. The attribute ``name`` is a random id of the file.
    """

    def __init__(
        self,
        path: Path,
        *,
        most: int,
        when_full: WhenFull,
        sequence_field: str | None,
        durability: Durability,
    ) -> None:
        """Open or create the file.

        Raises:
            OutboxError: the file is not a buffer, is damaged, or is used by another process.
        """
        self._most = most
        self._when_full = when_full
        self._changed = threading.Condition()
        self._closed = False
        self._last_facts: dict[str, int] | None = None
        self._store = BufferFile(path, durability)
        (self._waiting,) = self._store.execute("SELECT count(*) FROM events").fetchone()
        if not self._fact("name"):
            with self._store.transaction():
                self._store.execute("INSERT INTO facts VALUES ('name', ?)", (secrets.randbits(62),))
        self.name = self._fact("name")
        self.sequence_field = sequence_field
        (last,) = self._store.execute("SELECT coalesce(max(seq), 0) FROM sqlite_sequence").fetchone()
        if not last:
            last = secrets.randbelow(FIRST_NUMBERS)
        elif durability == "process":  # a power failure may have lost events that a gateway has got
            last += MIN_GAP + secrets.randbelow(MAX_GAP - MIN_GAP)
        self._last_number: int = last

    def append(self, topic: str, events: Sequence[Mapping[str, Any]], position: int | None = None) -> None:
        """Store events. Afterwards they will be delivered, even if this process is killed.

        ``position``, the caller's position in its own source, is stored in the same transaction as the last event.

        Raises:
            OutboxFullError: the buffer is full, and ``when_full`` is "refuse". No event is stored.
            OutboxError: the events cannot be written to disk.
            ValueError, TypeError: an event is not JSON. No event is stored.
        """
        texts = [_json(e) for e in events]
        part = max(1, len(events) if self._when_full == "refuse" else self._most)
        for a in range(0, len(events), part):
            last = a + part >= len(events)
            self._append(topic, events[a : a + part], texts[a : a + part], position if last else None)
        if not events and position is not None:
            self._append(topic, events, texts, position)

    def _append(self, topic: str, events: Sequence[Mapping[str, Any]], texts: list[str], position: int | None) -> None:
        with self._changed:
            self._store.need_reserve(empty=not self._waiting)
            self._make_room(len(events))
            rows = []
            for number, (event, text) in enumerate(zip(events, texts), self._last_number + 1):
                if self.sequence_field is None:
                    rows.append((number, topic, text))
                elif event.get(self.sequence_field) is None:
                    # The number comes last, where `Numbering` finds it.
                    fields = {name: value for name, value in event.items() if name != self.sequence_field}
                    rows.append((number, topic, _json({**fields, self.sequence_field: number})))
                else:
                    rows.append((number, topic, protect_own_sequence(self.sequence_field, number, text)))
            self._last_number += len(rows)
            with self._store.transaction():
                self._store.executemany("INSERT INTO events (number, topic, event) VALUES (?, ?, ?)", rows)
                if position is not None:
                    self._store.execute("INSERT OR REPLACE INTO facts VALUES ('position', ?)", (position,))
            self._waiting += len(events)
            self._changed.notify_all()

    def oldest(self, most: int, most_bytes: int, *, excluding: Sequence[str] = ()) -> list[BufferedEvent]:
        """Return the oldest events of one topic: up to ``most`` events and ``most_bytes`` bytes, but at least one.

        Topics in ``excluding`` are skipped.
        """
        batch: list[BufferedEvent] = []
        with self._changed:
            others = f"WHERE topic NOT IN ({', '.join('?' * len(excluding))})" if excluding else ""
            query = f"SELECT number, topic, event FROM events {others} ORDER BY number LIMIT ?"  # noqa: S608 – only placeholders
            for row in self._store.execute(query, (*excluding, most)):
                waiting = BufferedEvent(*row)
                if batch and waiting.topic != batch[0].topic:
                    continue
                most_bytes -= len(waiting.event)
                if batch and most_bytes < 0:
                    break
                batch.append(waiting)
        return batch

    def settle(self, accepted: Sequence[BufferedEvent], rejected: Sequence[tuple[BufferedEvent, str]]) -> None:
        """Delete delivered events, and store permanently rejected ones separately, with the reasons.

        Events that were dropped from a full buffer while they were being sent no longer count as dropped.

        Raises:
            OutboxError: this cannot be written to disk. The events are then sent again.
        """
        done = [(w.number,) for w in (*accepted, *(w for w, _ in rejected))]
        kept = [(w.number, w.topic, w.event, reason) for w, reason in rejected]

        def forget() -> int:
            cursor = self._store.executemany("DELETE FROM events WHERE number = ?", done)
            if cursor < len(done):
                self._add("dropped", cursor - len(done))
            if kept:
                self._store.executemany("INSERT OR REPLACE INTO rejected VALUES (?, ?, ?, ?)", kept)
                self._store.execute(FORGET_REFUSED, (REFUSED_KEPT,))
                self._add("refused", len(kept))
            return cursor

        with self._changed:
            self._waiting -= self._store.forget(forget)
            self._changed.notify_all()

    def rejected(self) -> list[tuple[BufferedEvent, str]]:
        """Return the permanently rejected events (the newest 10,000), with the reasons."""
        with self._changed:
            cursor = self._store.execute("SELECT number, topic, event, reason FROM rejected ORDER BY number")
            return [(BufferedEvent(*r[:3]), r[3]) for r in cursor]

    @property
    def refused(self) -> int:
        """The total number of permanently rejected events."""
        return self._fact("refused")

    @property
    def position(self) -> int:
        """The last ``position`` passed to `append`; 0 if there was none."""
        return self._fact("position")

    @property
    def waiting(self) -> int:
        """The number of buffered events."""
        return int(self._waiting)

    @property
    def dropped(self) -> int:
        """The total number of events that were dropped because the buffer was full."""
        return self._fact("dropped")

    def wait(self, least: int, seconds: float) -> None:
        """Wait until there are at least ``least`` events, the buffer is closed, or ``seconds`` have passed."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed or self._waiting >= least, seconds)

    def wait_until_empty(self, seconds: float | None) -> bool:
        """Wait until the buffer is empty. Return false if ``seconds`` pass or the buffer is closed before."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed or self._waiting == 0, seconds)
            return bool(self._waiting == 0)

    def stop_waiting(self) -> None:
        """End all waits, because the client is closing."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def close(self) -> None:
        """Close the file. The counters remain available."""
        with self._changed:
            if self._last_facts is None:
                self._last_facts = dict(self._store.execute("SELECT name, value FROM facts"))
                self._store.close()

    def _make_room(self, events: int) -> None:
        if self._waiting + events <= self._most:
            return
        if self._when_full == "refuse":
            message = f"the buffer is full: {self._waiting:,} events wait, no room for {events:,} more"
            raise OutboxFullError(message, hint="the gateway may be unreachable; try later")
        if self._when_full == "wait":
            self._changed.wait_for(lambda: self._closed or self._waiting + events <= self._most)
            if self._closed:
                raise OutboxFullError("the client was closed while the buffer was full", hint="send it again")
            return
        count = min(self._waiting, self._waiting + events - self._most)
        with self._store.transaction():
            self._store.execute(
                "DELETE FROM events WHERE number IN (SELECT number FROM events ORDER BY number LIMIT ?)", (count,)
            )
            self._add("dropped", count)
        self._waiting -= count

    def _fact(self, name: str) -> int:
        with self._changed:
            if self._last_facts is not None:
                return self._last_facts.get(name, 0)
            row = self._store.execute("SELECT value FROM facts WHERE name = ?", (name,)).fetchone()
        return int(row[0]) if row else 0

    def _add(self, name: str, count: int) -> None:
        self._store.execute(
            "INSERT INTO facts VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = value + excluded.value",
            (name, count),
        )


class LongNumber(Decimal):
    """A number of JSON that a double would change. Unlike other decimals, it is sent as written, without quotes."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


class _LongNumberError(Exception):
    """A value has a `LongNumber`, which `json.dumps` cannot write."""


def _json(event: Mapping[str, Any]) -> str:
    try:
        text = _encode(event)
        text.encode()
    except RecursionError:
        raise ValueError("nested too deeply") from None
    except UnicodeEncodeError:
        raise ValueError("a text contains a lone surrogate") from None
    return text


def _encode(value: Any) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False, default=_as_text)
    except _LongNumberError:
        if isinstance(value, dict):
            return "{" + ", ".join(f"{_encode(name)}: {_encode(item)}" for name, item in value.items()) + "}"
        return "[" + ", ".join(map(_encode, value)) + "]" if isinstance(value, list) else str(value)


def _as_text(value: object) -> str:
    """Return a value that JSON lacks in the form that the gateway takes."""
    if isinstance(value, LongNumber):
        raise _LongNumberError
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, timedelta):
        return f"P{value.days}DT{value.seconds}.{value.microseconds:06}S"
    if isinstance(value, (Decimal, UUID)):
        return str(value)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


class BufferFile:
    """The database of one process. Callers must not use it concurrently."""

    def __init__(self, path: Path, durability: Durability) -> None:
        """Open or create the file.

        Raises:
            OutboxError: the file is not a buffer, is damaged, or is used by another process.
        """
        self._path = path
        self._reserve = path.with_name(f"{path.name}-reserve")
        self._synchronous = "NORMAL" if durability == "process" else "FULL"
        with suppress(OSError):  # SQLite reports the error
            path.touch(0o600)
        try:
            self._db = self._open()
        except sqlite3.Error as e:
            hint = "move it away; a new buffer is created"
            if "locked" in str(e):
                hint = "another process uses it: give each client its own buffer"
            elif "unable to open" in str(e):
                hint = "check that the directory exists and is writable"
            elif _is_full(e):
                hint = "free disk space; buffered events are kept"
            raise OutboxError(f"cannot open the buffer {path}: {e}", hint=hint) from None
        self._whole = self._restore_reserve()

    def execute(self, statement: str, values: Sequence[Any] = ()) -> sqlite3.Cursor:
        """Run a statement on the buffer's SQLite database."""
        return self._db.execute(statement, values)

    def executemany(self, statement: str, rows: Sequence[Sequence[Any]]) -> int:
        """Run a statement for each of ``rows``, and return how many rows of the database were changed."""
        return self._db.executemany(statement, rows).rowcount

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Write all changes of the block, or none.

        Raises:
            OutboxError: the changes cannot be written to disk.
        """
        try:
            self._db.execute("BEGIN IMMEDIATE")
            yield
            self._db.execute("COMMIT")
        except BaseException as e:
            with suppress(sqlite3.Error):
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")
            if isinstance(e, sqlite3.Error):
                raise OutboxError(f"cannot write to the buffer: {e}", hint="check the disk") from e
            raise

    def forget(self, do: Callable[[], int]) -> int:
        """Call ``do``, which deletes rows, in a transaction, and return its result. On a full disk, use the reserve.

        Raises:
            OutboxError: the changes cannot be written to disk, even with the reserve.
        """
        try:
            with self.transaction():
                return do()
        except OutboxError as e:
            if not _is_full(e.__cause__):
                raise
            self._use_reserve()
            self._shorten()
            with self.transaction():
                return do()

    def need_reserve(self, *, empty: bool) -> None:
        """Restore the reserve if it was used: without it, new events would take the space that deletions need.

        An ``empty`` buffer first releases its own disk space.

        Raises:
            OutboxError: there is not enough disk space.
        """
        if self._whole:
            return
        if empty:
            with suppress(sqlite3.Error):
                self._db.execute("VACUUM")
        self._shorten()
        if not self._restore_reserve():
            least = 2 * RESERVE_BYTES >> 20
            raise OutboxError(
                f"the disk is full: the buffer {self._path} needs {least} MB", hint="free disk space, or wait"
            )

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    def _open(self) -> sqlite3.Connection:
        db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False, timeout=1.0)
        try:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            db.execute("PRAGMA journal_mode = WAL")
            db.execute(f"PRAGMA synchronous = {self._synchronous}")
            db.execute(f"PRAGMA wal_autocheckpoint = {LOG_PAGES}")
            db.execute("PRAGMA temp_store = MEMORY")
            (version,) = db.execute("PRAGMA user_version").fetchone()
            if version not in (0, VERSION):
                raise OutboxError(
                    f"{self._path} is a buffer of version {version}", hint=f"this release supports version {VERSION}"
                )
            if version != VERSION:  # otherwise write nothing: the disk may be full
                db.executescript(f"BEGIN IMMEDIATE; {SCHEMA} PRAGMA user_version = {VERSION}; COMMIT;")
        except BaseException:
            db.close()
            raise
        return db

    def _shorten(self) -> None:
        """Merge the write-ahead log into the file and truncate it, as far as disk space allows."""
        with suppress(sqlite3.Error):
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()

    def _use_reserve(self) -> None:
        self._whole = False
        with suppress(OSError):
            self._reserve.unlink()

    def _restore_reserve(self) -> bool:
        try:
            if not self._reserve.exists() or self._reserve.stat().st_size < RESERVE_BYTES:
                disk = os.statvfs(self._path.parent)
                if disk.f_bavail * disk.f_frsize < 2 * RESERVE_BYTES:
                    return False
                # Not zeros: some file systems allocate no space for them.
                self._reserve.write_bytes(os.urandom(RESERVE_BYTES))
        except OSError:
            self._use_reserve()  # an incomplete reserve takes disk space as well
            return False
        self._whole = True
        return True


def _is_full(e: BaseException | None) -> bool:
    # The message of SQLITE_FULL; Python has its code only since 3.11.
    return isinstance(e, sqlite3.Error) and str(e) == "database or disk is full"
