"""Completes the records of a changing table that state only some columns. All functions are pure.

Each column has the value of the newest record that states it, in whatever order the records arrive. So a row remembers the
versions of those columns that are older than the row itself. This is a last-writer-wins map.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.columnar.records import Mask
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, SCOPE
from fluvial.stream_apps.views.storage.changes import flags_of, numbers_of, with_columns
from fluvial.stream_apps.views.storage.hashing import as_array

# A VARCHAR with JSON: the versions of the columns that are older than their row, by name. Null if there are none.
COLUMN_VERSIONS = "__column_versions"
# The key under which that JSON has the types of the version columns. If the types are edited, the stored versions mean nothing.
_VERSION_TYPES = ""
_NULL = -1

# A version has one list for each version column. The list is empty for null, which sorts first, or else has a number or a text.
_Version = list[list[Any]]
# The version of a column that no record has stated. It precedes all other versions.
_NEVER: _Version = []


@dataclass(frozen=True, slots=True)
class RecordFlags:
    """For each record: which columns it does not state, and whether its key forgets all earlier versions."""

    is_unstated: Mapping[str, Mask]
    resets_version: Mask


@dataclass(slots=True)
class _Row:
    """The state of a key.

    Attributes:
        newest: the index of the record that has the row's version.
        donors: for each plain column, the index of the record that has its value, or `_NULL`.
        versions: for each plain column, the version of its value.
    """

    newest: int
    is_deleted: bool
    donors: list[int] = field(default_factory=list)
    versions: list[_Version] = field(default_factory=list)


def complete_rows(table: SqlTable, stored: pa.Table, records: pa.Table, flags: RecordFlags) -> pa.Table:
    """Return the records with all columns filled in, so that each has the whole row after it, and can be applied as usual.

    A late record that changes a column gets the version of its row. ``stored`` and ``records`` have the columns of the store.
    """
    return _Completion(table, pa.concat_tables([stored, records]), len(stored), flags).run()[len(stored) :]


class _Completion:
    """Follows each key from its stored row through its records. Stored rows are numbered like earlier records."""

    def __init__(self, table: SqlTable, records: pa.Table, stored_count: int, flags: RecordFlags) -> None:
        self._table = table
        self._records = records
        self._stored_count = stored_count
        self._flags = flags
        # These columns come from the record with the row's version. All others are plain columns.
        self._row_names = [TOMBSTONE, *table.version, *filter(None, [table.deleted])]
        self._plain = [one for one in table.columns if one.name not in (*table.primary_key, *self._row_names)]
        self._versions = _list_versions(records, table)
        self._version_types = [column.type for column in table.columns if column.name in table.version]

    def run(self) -> pa.Table:
        table, records = self._table, self._records
        count = len(records)
        is_tombstone = flags_of(records, TOMBSTONE)
        is_deletion = is_tombstone | flags_of(records, table.deleted) if table.deleted else is_tombstone
        # A tombstone without a version deletes all before it, but the key keeps its version.
        is_burial = np.all([is_tombstone, *(records[name].is_null() for name in table.version_beyond_key)], axis=0)
        is_stated = ~np.array([self._flags.is_unstated[column.name] for column in self._plain], np.bool_).T
        donors = np.arange(count).repeat(len(self._plain) + 1).reshape(count, -1)
        column_versions: list[str | None] = [None] * count
        rows: dict[tuple[int, int], _Row] = {}
        for number, key in enumerate(zip(*(numbers_of(records, name).tolist() for name in (SCOPE, ID)), strict=True)):
            record = number - self._stored_count
            row = rows.get(key)
            if record < 0:
                rows[key] = self._load_row(number, is_deleted=is_deletion[number])
                continue
            if row is None or self._flags.resets_version[record]:
                row = rows[key] = _Row(number, True, versions=[_NEVER] * len(self._plain))
            if is_burial[number]:
                row = rows[key] = self._delete_row(row.newest)
            elif self._versions[number] < self._versions[row.newest]:
                self._apply_late(row, number, is_stated[record], is_deletion=is_deletion[number])
            elif is_deletion[number]:
                row = rows[key] = self._delete_row(number)
            else:
                self._apply_newest(row, number, is_stated[record])
            if not row.is_deleted and (row.newest == number or number in row.donors or is_deletion[number]):
                donors[number] = (row.newest, *row.donors)
                column_versions[number] = self._encode_versions(row)
        columns = {name: records[name].take(donors[:, 0]) for name in self._row_names}
        for column, numbers in zip(self._plain, donors[:, 1:].T, strict=True):
            columns[column.name] = records[column.name].take(pa.array(numbers, mask=numbers == _NULL))
        if table.version:
            columns[COLUMN_VERSIONS] = pa.array(column_versions, records.schema.field(COLUMN_VERSIONS).type)
        return with_columns(records, columns)

    def _delete_row(self, number: int) -> _Row:
        return _Row(number, True, versions=[self._versions[number]] * len(self._plain))

    def _load_row(self, number: int, *, is_deleted: bool) -> _Row:
        row = self._delete_row(number)
        if is_deleted:
            return row
        text = self._records[COLUMN_VERSIONS][number].as_py() if self._table.version else None
        stored = json.loads(text or "{}")
        if stored.get(_VERSION_TYPES) == self._version_types:
            row.versions = [
                next((stored[name] for name in column.names if name in stored), version)
                for column, version in zip(self._plain, row.versions, strict=True)
            ]
        return _Row(number, False, [number] * len(self._plain), row.versions)

    def _apply_newest(self, row: _Row, number: int, is_stated: Mask) -> None:
        if row.is_deleted:  # the record has the defaults of the other columns
            row.donors = [number] * len(self._plain)
        row.newest = number
        row.is_deleted = False
        for place in np.flatnonzero(is_stated).tolist():
            row.donors[place] = number
            row.versions[place] = self._versions[number]

    def _apply_late(self, row: _Row, number: int, is_stated: Mask, *, is_deletion: bool) -> None:
        if row.is_deleted:
            return
        for place, column in enumerate(self._plain):
            is_concerned = column.is_nullable if is_deletion else is_stated[place]
            if is_concerned and row.versions[place] <= self._versions[number]:
                row.donors[place] = _NULL if is_deletion else number
                row.versions[place] = self._versions[number]

    def _encode_versions(self, row: _Row) -> str | None:
        row_version = self._versions[row.newest]
        pairs = zip(self._plain, row.versions, strict=True)
        older = {column.name: version for column, version in pairs if version != row_version}
        if not older or not self._table.version:
            return None
        return json.dumps({_VERSION_TYPES: self._version_types, **older}, separators=(",", ":"))


def _list_versions(records: pa.Table, table: SqlTable) -> list[_Version]:
    """Return the version of each record. Without version columns, all records have the same version, so the last one counts."""
    columns = [_list_comparable(as_array(records[name])) for name in table.version] or [[None] * len(records)]
    return [[[] if value is None else [value] for value in values] for values in zip(*columns, strict=True)]


def _list_comparable(values: pa.Array) -> list[Any]:
    """Return values that sort like the column, and that JSON keeps exactly."""
    kind = values.type
    if pa.types.is_temporal(kind):
        return list(values.view(pa.int64() if kind.bit_width == 64 else pa.int32()).to_pylist())
    if pa.types.is_decimal(kind):
        return [None if one is None else int(one) for one in values.view(pa.decimal128(38)).to_pylist()]
    return [value.hex() if isinstance(value, bytes) else value for value in values.to_pylist()]
