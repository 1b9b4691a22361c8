"""Lets the series of an erased id return to the catalogue with its next row.

The write timestamps of the catalogue follow from the hours, so the tombstone of a series would hide its first hour for good, and
its last one until a later hour. So an erasure records a floor for each series that it deletes: the timestamp of its tombstone.
Sinks write such a series above its floor. The floors are rows of the catalogue itself, under a name that no table can have:

    shard 0    NUMBER HASH TABLE    the floor of a series, in ``last_seen``
    shard 1    NUMBER               all floors with this number are stored. Sinks poll for these rows
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from cassandra.concurrent import execute_concurrent_with_args

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.query.tables import CATALOGUE, find_catalogue_shard

POLL_SECONDS = 1.0
CONCURRENCY = 64
# The first hours of other series have smaller timestamps, so a lower floor would not cover them.
MIN_FLOOR_MS = 365 * DAY_MS
# Greater than any number of hours since the epoch, so that the write timestamps of first hours are positive.
_FIRST_TIMESTAMP = 1 << 33
# Greater than the number of hours between the epoch and any year up to 9999. Twice as many µs are less than five minutes.
_MAX_HOURS = 1 << 27
_RAISED_SPAN_MS = 2 * _MAX_HOURS // 1_000 + 1
_NAME = "(erased)"
_FLOORS, _NUMBERS = range(2)


def compute_timestamps(hours: I64, floors_ms: I64) -> I64:
    """Return the write timestamps (µs) of the first and last hours of n series, int64[2, n]. A floor is 0 if there is none.

    That of a first hour falls with it, and that of a last hour grows.
    """
    first_hours, last_hours = hours // HOUR_MS
    middles = floors_ms * 1_000 + _MAX_HOURS
    first = np.where(floors_ms > 0, middles - first_hours, _FIRST_TIMESTAMP - first_hours)
    last = np.where(floors_ms > 0, np.maximum(middles + last_hours, hours[1] * 1_000), hours[1] * 1_000)
    return np.stack([first, last])


class SeriesFloors:
    """The floors of a keyspace, as of the last `refresh`. All but `find` block, and raise the driver's errors."""

    def __init__(self, session: Any, keyspace: str) -> None:
        self._session = session
        self._catalogue = f"{protect_name(keyspace)}.{CATALOGUE}"
        self._last_number = 0
        # In epoch ms, by table and hash.
        self._floors: dict[str, dict[str, int]] = {}

    def refresh(self) -> bool:
        """Read the floors of further erasures. Return whether there are any."""
        numbers = [int(text) for text, _ in self._read_after(_NUMBERS, self._last_number)]
        if not numbers:
            return False
        for text, floor in self._read_after(_FLOORS, self._last_number):
            _, digest, table = text.split(" ", 2)
            self._floors.setdefault(table, {})[digest] = ms_from_datetime(floor)
        self._last_number = max(numbers)
        return True

    def find(self, table: str, texts: Sequence[bytes]) -> I64:
        """Return the floors of some series."""
        if not (floors := self._floors.get(table)):
            return np.zeros(len(texts), np.int64)
        return np.array([floors.get(_hash_series(table, text), 0) for text in texts], np.int64)

    def raise_floors(self, table: str, last_hours_ms: Mapping[str, int]) -> dict[str, int]:
        """Record floors above all that was written for some series, given their last hours. Return these floors."""
        self.refresh()
        number = _format_number(self._last_number + 1)
        former_floors = self.find(table, [text.encode() for text in last_hours_ms]).tolist()
        floors = {
            text: max(last_ms, former_ms + _RAISED_SPAN_MS, MIN_FLOOR_MS)
            for (text, last_ms), former_ms in zip(last_hours_ms.items(), former_floors, strict=True)
        }
        rows = [(_FLOORS, f"{number} {_hash_series(table, text.encode())} {table}", ms) for text, ms in floors.items()]
        for part in (rows, [(_NUMBERS, number, 0)]):
            self._insert("last_seen", [(_NAME, shard, text, ms, ms) for shard, text, ms in part])
        self.refresh()
        return floors

    def write_series(self, table: str, hours_by_series: Mapping[str, tuple[int, int]]) -> None:
        """Write the first and the last hours (epoch ms) of some series, as a sink would."""
        hours = np.array(list(hours_by_series.values()), np.int64).reshape(-1, 2).T
        timestamps = compute_timestamps(hours, self.find(table, [text.encode() for text in hours_by_series]))
        for column, values, written in zip(("first_seen", "last_seen"), hours, timestamps, strict=True):
            cells = zip(hours_by_series, values.tolist(), written.tolist(), strict=True)
            self._insert(column, [(table, find_catalogue_shard(text), text, hour, at) for text, hour, at in cells])

    def _insert(self, column: str, rows: Iterable[tuple[str, int, str, int, int]]) -> None:
        query = (
            f"INSERT INTO {self._catalogue} (table_name, shard, series, {column}) VALUES (?, ?, ?, ?) USING TIMESTAMP ?"  # noqa: S608 (quoted)
        )
        execute_concurrent_with_args(self._session, prepare_cached(self._session, query), list(rows), CONCURRENCY)

    def _read_after(self, shard: int, number: int) -> Iterable[tuple[str, Any]]:
        query = f"SELECT series, last_seen FROM {self._catalogue} WHERE table_name = ? AND shard = ? AND series >= ?"  # noqa: S608 (quoted)
        rows = self._session.execute(prepare_cached(self._session, query), (_NAME, shard, _format_number(number + 1)))
        return [(text, floor) for text, floor in rows]


def _format_number(number: int) -> str:
    return f"{number:012}"


def _hash_series(table: str, text: bytes) -> str:
    return hashlib.blake2b(b"%b\0%b" % (table.encode(), text), digest_size=8).hexdigest()
