"""All versions of a lookup in memory, and the search for the one that is valid at an event's time (R100).

A position is an offset of the lookup's topic: the versions before it are known. A row numbers a version in that order.
"""

import threading
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.columns import concat_columns, doubles, longs
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import I64, U8, Column, Doubles, Longs, Spans, take
from fluvial.base.formats.columnar.strings import compact_strings
from fluvial.pipelines.declare.lookups import DELETED, VALID_FROM, Lookup
from fluvial.pipelines.engine.runs import places_after, run_bounds

NO_VERSION = -1
# Keys that are looked up without having a version are forgotten when they are this many.
MOST_UNKNOWN_KEYS = 1 << 18
# Steps that combine columns copy their whole buffers, so texts from a larger one get their own.
MOST_SHARED_BYTES = 1 << 18
_BEFORE_ALL_TIMES = np.iinfo(np.int64).min


@dataclass(frozen=True, slots=True)
class _Texts:
    """A text for each row. Most repeat, so ``numbers`` refers to the different ones, which then stay in the processor's cache."""

    numbers: I64
    buffer: U8
    start: I64
    length: I64

    def take(self, rows: I64) -> Spans:
        numbers = self.numbers.take(rows)
        texts = Spans(self.buffer, self.start.take(numbers), self.length.take(numbers))
        return texts if len(self.buffer) <= MOST_SHARED_BYTES else compact_strings(texts)


@dataclass(frozen=True, slots=True)
class _Order:
    """Versions ordered by key, ``valid_from`` and row. Those of key k are at the places ``bounds[k]`` to ``bounds[k + 1]``."""

    bounds: I64
    valid_from: I64
    rows: I64

    def places_after(self, keys: I64, times: I64) -> I64:
        """Return the place after the last version of each key that is valid at or before a time."""
        return places_after(self.bounds, self.valid_from, keys, times)

    def search(self, keys: I64, times: I64) -> I64:
        """Return the row of that version, or `NO_VERSION`."""
        places = self.places_after(keys, times)
        rows = np.full(len(keys), NO_VERSION)
        has_version = places > self.bounds[keys]
        rows[has_version] = self.rows[places[has_version] - 1]
        return rows

    def select(self, keys: I64, row_count: int) -> "_Order":
        """Return the first rows of some different keys, which are numbered from 0."""
        counts = self.bounds[keys + 1] - self.bounds[keys]
        bounds = np.append(0, np.cumsum(counts))
        places = np.repeat(self.bounds[keys] - bounds[:-1], counts) + np.arange(bounds[-1])
        is_known = self.rows[places] < row_count
        places = places[is_known]
        return _Order(np.append(0, np.cumsum(is_known))[bounds], self.valid_from[places], self.rows[places])

    def insert(self, keys: I64, valid_from: I64, key_count: int) -> "_Order":
        """Return the order with further rows."""
        order = np.lexsort((valid_from, keys))
        widened = replace(self, bounds=np.pad(self.bounds, (0, key_count + 1 - len(self.bounds)), mode="edge"))
        places = widened.places_after(keys[order], valid_from[order])
        return _Order(
            widened.bounds + run_bounds(keys, key_count),
            np.insert(self.valid_from, places, valid_from[order]),
            np.insert(self.rows, places, len(self.rows) + order),
        )


@dataclass(frozen=True, slots=True)
class _Versions:
    """What is known at one moment. It is replaced, never changed. Each array ends with an entry for `NO_VERSION`.

    Attributes:
        order: for the search.
        last: int64[keys + 1, 2], ``valid_from`` and row of each key's last version in that order. Most events need only this.
        offsets, valid_from, fields: by row.
    """

    order: _Order
    last: I64
    offsets: I64
    valid_from: I64
    fields: Mapping[str, _Texts | Doubles | Longs]

    def rows_before(self, position: int) -> int:
        return int(np.searchsorted(self.offsets[:-1], position))


class LookupTable:
    """The versions before the position ``end``. ``log_id`` tells its topic from a deleted one of that name. Thread-safe."""

    def __init__(self, lookup: Lookup, log_id: str = "") -> None:
        self.lookup = lookup
        self.log_id = log_id
        self.end = 0
        self._lock = threading.Lock()
        self._keys = Interner()
        self._texts = {name: Interner() for name, kind in lookup.fields.items() if kind == "string"}
        nothing = np.zeros(0, np.int64)
        none = np.array([NO_VERSION])
        fields = {name: _null_field(kind) for name, kind in lookup.fields.items()}
        order = _Order(np.zeros(1, np.int64), nothing, nothing)
        self._versions = _Versions(order, _last_versions(order), none, none, fields)

    def extend(self, columns: Mapping[str, Column], offsets: I64, end: int) -> None:
        """Add the versions from the former ``end`` on: the fields of their schema, and their ascending offsets."""
        with self._lock:
            if len(offsets):
                self._versions = self._with_versions(columns, offsets)
            self.end = end

    def match(self, keys: Spans, times: I64, position: int) -> I64:
        """Return the row of the version that is valid for each key and time (epoch ms), or `NO_VERSION`."""
        with self._lock:
            versions = self._versions
            ids = self._keys.ids([keys])
            key_count = len(versions.last) - 1
            if self._keys.count > key_count + MOST_UNKNOWN_KEYS:
                self._forget_unknown_keys()
        last = versions.last.take(np.minimum(ids, key_count), axis=0)
        rows = np.ascontiguousarray(last[:, 1])
        if len(earlier := np.flatnonzero(last[:, 0] > times)):
            rows[earlier] = versions.order.search(ids[earlier], times[earlier])
        known_rows = versions.rows_before(position)
        if known_rows < len(versions.order.rows) and len(unknown := np.flatnonzero(rows >= known_rows)):
            distinct, numbers = np.unique(ids[unknown], return_inverse=True)
            rows[unknown] = versions.order.select(distinct, known_rows).search(numbers, times[unknown])
        return rows

    def fields_of(self, rows: I64) -> dict[str, Column]:
        """Return the fields of some versions; null for `NO_VERSION` and for deletions."""
        fields = self._versions.fields
        return {name: f.take(rows) if isinstance(f, _Texts) else take(f, rows) for name, f in fields.items()}

    def offsets_of(self, rows: I64) -> I64:
        """Return the offsets of some versions; −1 for `NO_VERSION`."""
        return self._versions.offsets[rows]

    def least_valid_from(self, begin: int, end: int) -> int | None:
        """Return the earliest time for which the versions between two positions are valid; None if there are none."""
        versions = self._versions
        times = versions.valid_from[versions.rows_before(begin) : versions.rows_before(end)]
        return int(times.min()) if len(times) else None

    def _with_versions(self, columns: Mapping[str, Column], offsets: I64) -> _Versions:
        before = self._versions
        valid_from = columns[VALID_FROM]
        deleted = columns[DELETED]
        assert isinstance(valid_from, Longs)
        assert isinstance(deleted, Longs)
        self._forget_unknown_keys()
        ids = self._keys.ids([as_key_text(columns[self.lookup.key])])
        order = before.order.insert(ids, valid_from.values, self._keys.count)
        # A deletion has no fields, whatever its record says.
        sources = np.append(np.where(deleted.values == 0, np.arange(len(offsets)), NO_VERSION), NO_VERSION)
        return _Versions(
            order,
            _last_versions(order),
            np.concatenate([before.offsets[:-1], offsets, [NO_VERSION]]),
            np.concatenate([before.valid_from[:-1], valid_from.values, [NO_VERSION]]),
            {name: self._append_field(name, columns[name], sources) for name in before.fields},
        )

    def _append_field(self, name: str, column: Column, sources: I64) -> _Texts | Doubles | Longs:
        """Return a field with some rows of a column in place of its last entry."""
        before = self._versions.fields[name]
        if isinstance(before, _Texts):
            assert isinstance(column, Spans)
            texts = self._texts[name]
            numbers = np.append(texts.ids([column]), NO_VERSION)[sources]
            distinct = texts.column(0, np.arange(texts.count))
            return _Texts(
                np.concatenate([before.numbers[:-1], numbers]),
                distinct.buffer,
                np.append(distinct.start, 0),
                np.append(distinct.length, -1),
            )
        added = take(concat_columns([column, take(before, np.array([NO_VERSION]))]), sources)
        assert isinstance(added, Doubles | Longs)
        values: Any = np.concatenate([before.values[:-1], added.values])
        valid = np.append(before.valid[:-1], added.valid)
        return Doubles(values, valid) if isinstance(before, Doubles) else Longs(values, valid)

    def _forget_unknown_keys(self) -> None:
        key_count = len(self._versions.last) - 1
        if self._keys.count > key_count:
            arena, at = self._keys.names()
            self._keys.restore({"arena": arena[: at[key_count]].copy(), "at": at[: key_count + 1].copy()})


def _last_versions(order: _Order) -> I64:
    last = np.empty((len(order.bounds), 2), np.int64)
    last[:-1, 0] = order.valid_from[order.bounds[1:] - 1]
    last[:-1, 1] = order.rows[order.bounds[1:] - 1]
    last[-1] = _BEFORE_ALL_TIMES, NO_VERSION
    return last


def _null_field(kind: str) -> _Texts | Doubles | Longs:
    if kind == "string":
        return _Texts(np.array([NO_VERSION]), np.zeros(0, np.uint8), np.zeros(1, np.int64), np.array([-1]))
    return (doubles if kind == "double" else longs)(np.zeros(1), np.zeros(1, np.bool_))
