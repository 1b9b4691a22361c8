"""Converts rows of a table from a previous declaration to the present one, when a table is edited. It performs no I/O.

It renames columns, casts values, fills in defaults, and finds the rows that break a new constraint. Plans use it to count what an
edit would lose, and rebuilds to write the new rows. In a changing table, a row can also be a "deletion", which removes its key.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_arrow import typed_array
from fluvial.base.formats.avro.sql_types import IS_TRUNCATION, TOMBSTONE, parse_sql_type
from fluvial.base.formats.avro.sql_values import column_of
from fluvial.base.formats.avro.table_checks import evaluate_checks
from fluvial.base.formats.avro.tables import round_times
from fluvial.base.formats.columnar.records import Mask
from fluvial.deployment.changes.views.edits.casts import cast_values
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import find_event_time
from fluvial.stream_apps.views.storage.changes import take_rows, with_columns
from fluvial.stream_apps.views.tables.stored import StoredTable, match_names
from fluvial.stream_apps.views.tables.unchanged_values import find_unknown_values
from fluvial.stream_apps.views.tables.widening import keeps_all_values


@dataclass(frozen=True, slots=True)
class ConvertedRows:
    """Rows with the declared columns, in their previous order.

    Attributes:
        violations: for each rule of the declaration, a mask of the rows that break it.
        alterations: for each column, a mask of the rows whose value the conversion has changed.
    """

    rows: pa.Table
    violations: Mapping[str, Mask]
    alterations: Mapping[str, Mask]

    @property
    def is_invalid(self) -> Mask:
        """Which rows must leave the table."""
        return unite_masks(self.violations.values(), len(self.rows))

    def delete_invalid(self) -> pa.Table:
        """Return the rows of a changing table, with each invalid row turned into a deletion of its key."""
        return with_columns(self.rows, {TOMBSTONE: _read_flags(self.rows, TOMBSTONE) | self.is_invalid})


@dataclass(frozen=True, slots=True)
class RowConversion:
    """Converts rows whose columns have ``old_types``, for the table ``target``.

    Attributes:
        added_names: the columns that the previous declaration lacks. Workers may have stored them nevertheless.
        filled_names: the columns in which rows without a value get the default.
        required_names: the columns that were NOT NULL already. A null there is a value that the table lacks, so its row stays.
        cleared_names: the column names whose stored values belong to a dropped column, and must be ignored.
    """

    old_types: Mapping[str, str]
    target: StoredTable
    added_names: set[str] = field(default_factory=set)
    filled_names: set[str] = field(default_factory=set)
    required_names: set[str] = field(default_factory=set)
    cleared_names: Collection[str] = ()

    @classmethod
    def between(cls, source: StoredTable, target: StoredTable, cleared_names: Collection[str] = ()) -> Self:
        """Return the conversion from the stored rows of ``source`` to the declaration of ``target``."""
        old_names = {column.name for column in source.declared.columns}
        added = [column for column in target.declared.columns if old_names.isdisjoint(column.names)]
        filled_names = {column.name for column in added if column.default and not has_always_stored(source, column)}
        filled_names |= {
            one.name for one in target.declared.columns if one.default and set(one.names) <= set(cleared_names)
        }
        new_names = target.declared.new_names
        kept_names = {column.name for column in target.declared.columns if not set(column.names) <= set(cleared_names)}
        required_names = {
            new_names.get(one.name, one.name)
            for one in source.declared.columns
            if not one.is_nullable and not (one.name in cleared_names and one.name in kept_names)
        }
        added_names = {column.name for column in added}
        return cls(source.history.types, target, added_names, filled_names, required_names, cleared_names)

    def convert(self, rows: pa.Table) -> ConvertedRows:
        """Convert the declared columns, and pass the others on."""
        declared = self.target.declared
        columns = {}
        misfits = {}
        alterations = {}
        for column in declared.columns:
            values, is_altered = self._convert_column(rows, column)
            columns[column.name] = values
            if is_altered.any() and column.name not in self.added_names:
                alterations[column.name] = is_altered
                misfits[f"the type {column.type} of {column.name}"] = is_altered & values.is_null().to_numpy()
        rows = with_columns(rows, columns)
        is_row = ~_find_deletions(declared, rows)
        violations = {rule: is_misfit & is_row for rule, is_misfit in misfits.items()}
        types = {column.name: column.type for column in declared.columns}
        violations |= find_violations(declared, rows, types, self.required_names)
        return ConvertedRows(rows, violations, alterations)

    def select_valid(self, rows: pa.Table) -> pa.Table:
        """Return the converted rows that stay."""
        converted = self.convert(rows)
        return take_rows(converted.rows, ~converted.is_invalid)

    def _convert_column(self, rows: pa.Table, column: SqlColumn) -> tuple[pa.ChunkedArray, Mask]:
        arrow_type = self.target.schema.field(column.name).type
        candidates = []
        is_altered = np.zeros(len(rows), np.bool_)
        # Rows have the column under several names if it was first renamed without `renamed_from`.
        for name in (name for name in column.names if name in rows.schema.names and name not in self.cleared_names):
            values = rows[name]
            if not keeps_all_values(self.old_types[name], column.type):
                values, is_cast_inexact = cast_values(values, self.old_types[name], column.type)
                is_altered |= is_cast_inexact
            candidates.append(match_names(pa.table({name: values}), pa.schema({name: arrow_type}))[name])
        if column.name in self.filled_names:
            defaults = read_default(column).cast(arrow_type).take(np.zeros(len(rows), np.int64))
            candidates.append(pa.chunked_array([defaults]))
        if not candidates:
            return pa.chunked_array([pa.nulls(len(rows), arrow_type)]), is_altered
        values = pc.coalesce(*candidates) if len(candidates) > 1 else candidates[0]
        if column.time_digits is None:
            return values, is_altered
        micros = values.cast(pa.int64()).fill_null(0).to_numpy()
        rounded = round_times(micros, parse_sql_type(column.type), column.time_digits)
        times = pa.array(rounded, mask=values.is_null().to_numpy()).cast(arrow_type)
        return pa.chunked_array([times]), is_altered | (rounded != micros)


def find_violations(
    table: SqlTable, rows: pa.Table, types: Mapping[str, str], tolerated_nulls: Collection[str] = ()
) -> dict[str, Mask]:
    """Return for each constraint of a table a mask of the rows that break it.

    Deletions break no constraint, nor do the unchanged values that a source database has left out of its change records.
    ``types`` has the SQL type of each column. The columns in ``tolerated_nulls`` may be null despite NOT NULL.
    """
    is_row = ~_find_deletions(table, rows)
    violations = {}
    for column in table.columns:
        is_required = not column.is_nullable or column.name in (find_event_time(table), *table.primary_key)
        if is_required and column.name not in tolerated_nulls:
            is_null = rows[column.name].is_null().to_numpy()
            violations[f"{column.name} NOT NULL"] = is_null & is_row & ~find_unknown_values(rows, [column.name])
    if table.checks and len(rows):
        for check, has_failed in zip(table.checks, evaluate_checks(table.checks, rows, types), strict=True):
            violations[str(check)] = has_failed & is_row & ~find_unknown_values(rows, check.columns)
    return violations


def has_always_stored(table: StoredTable, column: SqlColumn) -> bool:
    """Return whether all rows of a table have a column, under any of its names."""
    return all(set(column.names) & set(period.columns) for period in table.history.periods)


def unite_masks(masks: Iterable[Mask], length: int) -> Mask:
    """Return the logical OR of some masks of the given length; all false if there are no masks."""
    union = np.zeros(length, np.bool_)
    for mask in masks:
        union |= mask
    return union


def _find_deletions(table: SqlTable, rows: pa.Table) -> Mask:
    names = filter(None, (TOMBSTONE, IS_TRUNCATION, table.deleted))
    return unite_masks((_read_flags(rows, name) for name in names), len(rows))


def _read_flags(rows: pa.Table, name: str) -> Mask:
    if name not in rows.schema.names:
        return np.zeros(len(rows), np.bool_)
    return np.asarray(rows[name].fill_null(False))


def read_default(column: SqlColumn) -> pa.Array:
    """Return a column's default as an array of one value, exactly as decoding gives it to a record without this field."""
    assert column.default is not None
    sql_type = parse_sql_type(column.type)
    value = json.loads(column.default.text) if sql_type.members else column.default.avro_value
    if isinstance(value, str):
        value = value.encode("latin-1" if sql_type.carrier == "bytes" else "utf-8")
    return typed_array(column_of([value], sql_type), sql_type)
