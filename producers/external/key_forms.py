"""Finds the tombstones of an external topic that would miss their row, so that they become dead letters.

A tombstone deletes the row whose primary key is its record key. That fails if the producer's record keys are not the primary key,
such as ``user:7`` for ``7``. The first row with a record key decides this for its partition. The decision is kept in
``encodings``, which the copier stores with its position. So the result depends only on the partition's log, and an audit or a
redrive repeats it.

Keys may be private, so only their "form" is stored, such as ``x:x`` for ``user:7``.
"""

import json
import re
from collections.abc import Callable
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np

from fluvial.base.formats.columnar.records import Mask, RowError
from fluvial.producers.event_topics import EventField
from fluvial.producers.external.cells import RecordFormat, cell_text
from fluvial.producers.external.fields import INVALID_FIELD, VALIDATE, Documents, FieldMapping
from fluvial.producers.external.tombstones import find_tombstones, read_keys
from fluvial.stream_apps.declare.external import KEY


class _Mismatch(NamedTuple):
    """A first row whose record key is not its primary key. Stored as a JSON array; null stands for equal keys."""

    offset: int
    record_key_form: str
    primary_key_form: str

    def resembles_primary_key(self, key: Any) -> bool:
        """Return whether a producer has evidently given its tombstone the primary key, unlike its rows."""
        form = _find_form(key)
        return form == self.primary_key_form and form != self.record_key_form


class KeyForms:
    """Checks the tombstones of a table that has its primary key from one path in the values. Thread-safe."""

    def __init__(self, mapping: FieldMapping, record_format: RecordFormat, encodings: dict[str, str]) -> None:
        """The decision for each partition is kept in ``encodings``."""
        [(self._path, column)] = mapping.find_key_paths().items()
        self._position = mapping.paths.index(self._path)
        self._field = next(field for field in mapping.fields if field.name == column)
        self._format = record_format
        self._encodings = encodings

    def find_stray_tombstones(self, documents: Documents, is_selected: Mask) -> list[RowError]:
        """Return an error for each selected tombstone whose key is no primary key."""
        records = documents.records
        entry = f"$record_key {records.partition} {self._path}"
        if entry not in self._encodings:
            self._compare_first_row(documents, is_selected, entry)
        stored = json.loads(self._encodings.get(entry, "null"))
        if stored is None:
            return []
        mismatch = _Mismatch(*stored)
        is_later_tombstone = find_tombstones(records) & (records.offset > mismatch.offset)
        rows = documents.row[is_selected & is_later_tombstone[documents.row]]
        message = (
            f"this tombstone cannot find its row, because the record keys differ from field {self._path}, "
            f"as at offset {mismatch.offset}; make a new column record_key VARCHAR the PRIMARY KEY, "
            f"with fields = {{'record_key': '{KEY}.value'}}"
        )
        return [
            RowError(row, VALIDATE, INVALID_FIELD, message)
            for row, key in zip(rows.tolist(), read_keys(records, rows, self._format), strict=True)
            if _is_plain(key) and not mismatch.resembles_primary_key(key)
        ]

    def _compare_first_row(self, documents: Documents, is_selected: Mask, entry: str) -> None:
        records = documents.records
        primary_keys = documents.cells.scalars(self._position)
        is_keyed_row = (records.key.length > 0) & (records.value.length >= 0)
        candidates = np.flatnonzero(is_selected & is_keyed_row[documents.row] & (primary_keys.length > 0))
        if not len(candidates):
            return
        rows = documents.row[candidates[:1]]
        [key] = read_keys(records, rows, self._format)
        primary_key = primary_keys.bytes_at(int(candidates[0])) or b""
        mismatch = None
        if _is_plain(key) and _is_other_key(cell_text(key), primary_key, self._field):
            mismatch = _Mismatch(int(records.offset[rows[0]]), _find_form(key), _find_form(primary_key))
        self._encodings.setdefault(entry, json.dumps(mismatch))


def _is_plain(key: Any) -> bool:
    """Return whether a key is a single value. A key with fields needs no check, because it names the primary key itself."""
    return key is not None and not isinstance(key, dict)


def _is_other_key(record_key: bytes, primary_key: bytes, field: EventField) -> bool:
    """Return whether two texts are different values of a column. As numbers, 007 and 7 are equal."""
    if field.kind == "text":
        return record_key != primary_key
    is_uuid = field.sql_type is not None and field.sql_type.name == "UUID"
    if not is_uuid and not field.is_number:  # times have many spellings, and reject other keys by themselves
        return False
    parse = UUID if is_uuid else float
    value = _try_parsing(primary_key, parse)
    return value is not None and _try_parsing(record_key, parse) != value


def _try_parsing(text: bytes, parse: Callable[[str], object]) -> object:
    try:
        return parse(text.decode())
    except ValueError:
        return None


def _find_form(key: Any) -> str:
    """Return "0" for digits. In other keys, each word or number becomes an x: "x:x" for user:7."""
    text = cell_text(key)
    return "0" if text.isdigit() else re.sub(rb"[A-Za-z0-9\x80-\xff]+", b"x", text).decode()
