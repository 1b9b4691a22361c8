"""Reads the records that are older than an edit, so that they give the rows that the edit has left.

Under the present declaration alone, an old record would get today's default. And if a new check refused the newest version of a
row, the version before it would count again. A new column would get the values of a dropped one with its name.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TableCheck
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.deployment.changes.views.edits.conversion import RowConversion, find_violations, unite_masks
from fluvial.deployment.changes.views.edits.declarations import ABSENT_SUFFIX, TableEdit, rename_columns
from fluvial.stream_apps.declare.sql.definitions import ColumnDefault, SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.runtime.table_updates import open_table, read_as_declared
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.events import offset_of_event
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.tables.widening import keeps_all_values
from fluvial.stream_apps.worker.operators.protocol import Flow
from fluvial.stream_apps.worker.validation import Rejection


def record_edit(edit: TableEdit, end_offsets: Sequence[int], generation: int) -> RecordedEdit:
    """Return what it takes to get the former declaration from the new one. ``generation`` is the table's afterwards."""
    columns = {new.name: _encode_column(old) for old, new in edit.column_pairs if old != new}
    checks = {check.condition: list(check.columns) for check in edit.former.checks}
    cleared_columns = sorted(edit.reused_names)
    return RecordedEdit(list(end_offsets), columns, checks, cleared_columns, generation if cleared_columns else 0)


def _encode_column(column: SqlColumn) -> dict[str, Any]:
    default = column.default
    return {
        "names": list(column.names),
        "type": column.type,
        "is_nullable": column.is_nullable,
        "default": default and {"text": default.text, "avro_value": default.avro_value},
        "time_digits": column.time_digits,
    }


def _undo_edit(table: SqlTable, edit: RecordedEdit, absent_names: Collection[str]) -> SqlTable:
    """Return a table with its present columns and keys, but with the types, defaults and constraints before an edit.

    ``absent_names`` are columns that did not exist yet. What the edit says about their names concerns other columns.
    """
    columns = tuple(
        replace(column, is_nullable=True, former_names=())
        if column.name in absent_names
        else undo_column_edit(column, edit)
        for column in table.columns
    )
    names = {name for column in columns if column.name not in absent_names for name in column.names}
    checks = [TableCheck(condition, tuple(read_names)) for condition, read_names in edit.checks.items()]
    return replace(table, columns=columns, checks=tuple(check for check in checks if names.issuperset(check.columns)))


def undo_column_edit(column: SqlColumn, edit: RecordedEdit) -> SqlColumn:
    """Return a column with its present name, as it was declared before an edit."""
    former = next((edit.columns[name] for name in column.names if name in edit.columns), None)
    if former is None:
        return column
    names = tuple(dict.fromkeys([*column.names, *former["names"]]))
    # Producers may have sent wider values already. But a default only fits its own type.
    keeps_type = not former["default"] and keeps_all_values(former["type"], column.type)
    return replace(
        column,
        type=column.type if keeps_type else former["type"],
        is_nullable=former["is_nullable"],
        default=former["default"] and ColumnDefault(**former["default"]),
        time_digits=former["time_digits"],
        former_names=names[1:],
    )


class EditReplay:
    """Reads the records of one partition that precede some edits. Edits are numbered from the oldest."""

    def __init__(self, declared: SqlTable, edits: Sequence[RecordedEdit], workspace: Workspace) -> None:
        self._workspace = workspace
        # The declaration before each edit, and the offsets of the events that each removes.
        self._former_tables: list[SqlTable] = []
        self._removed_offsets = [np.zeros(0, np.int64) for _ in edits]
        # For each edit, the columns that have since taken the name of a dropped one.
        self._absent_names: list[set[str]] = []
        table, absent_names = declared, set[str]()
        for edit in reversed(edits):
            cleared = (column for column in table.columns if not set(column.names).isdisjoint(edit.cleared_columns))
            absent_names = absent_names | {column.name for column in cleared}
            table = _undo_edit(table, edit, absent_names)
            self._former_tables.insert(0, table)
            self._absent_names.insert(0, absent_names)

    def declare_for_decoding(self, edit_number: int) -> SqlTable:
        """Return the declaration with which to decode the records just before an edit. It has no constraints."""
        table = self._former_tables[edit_number]
        renamed = rename_columns(table, {name: name + ABSENT_SUFFIX for name in self._absent_names[edit_number]})
        columns = tuple(
            replace(column, name=renamed_column.name, is_nullable=True)
            for column, renamed_column in zip(table.columns, renamed.columns, strict=True)
        )
        return replace(renamed, columns=columns, checks=())

    def read_events(self, edit_number: int, table: StoredTable, flow: Flow, rows: I64) -> tuple[pa.Table, I64]:
        """See `ReadEvents`. A record that an edit has made invalid still replaces earlier versions, and has repetitions."""
        decoded = open_table(self.declare_for_decoding(edit_number), self._workspace, table.partition)
        records, offsets = read_as_declared(decoded, flow, rows)
        records = records.rename_columns({name + ABSENT_SUFFIX: name for name in self._absent_names[edit_number]})
        types = {column.name: column.type for column in self._former_tables[edit_number].columns}
        converted = RowConversion(types, table).convert(records)
        is_invalid = converted.is_invalid
        if not is_invalid.any():
            return converted.rows, offsets
        # The edit that has removed a row is the last one before which it was valid. Without one, it has never counted.
        is_refused = is_invalid
        for number in reversed(range(edit_number, len(self._former_tables))):
            is_removed = is_refused & self._find_valid(records, types, self._former_tables[number])
            self._removed_offsets[number] = np.append(self._removed_offsets[number], offsets[is_removed])
            is_refused = is_refused & ~is_removed
        _reject(table, flow, offsets, {rule: mask & is_refused for rule, mask in converted.violations.items()})
        new_rows = converted.delete_invalid() if table.declared.primary_key else converted.rows
        return take_rows(new_rows, ~is_refused), offsets[~is_refused]

    def remove_invalid_events(self, edit_number: int, table: StoredTable) -> None:
        """Must follow the last record before an edit."""
        numbers = table.history.event_base + self._removed_offsets[edit_number]
        if len(numbers) and not table.declared.primary_key:
            table.erase(lambda events: np.isin(offset_of_event(numbers_of(events, ID)), numbers))

    def _find_valid(self, records: pa.Table, record_types: Mapping[str, str], former: SqlTable) -> Mask:
        unchecked = open_table(replace(former, checks=()), self._workspace, 0)
        converted = RowConversion(record_types, unchecked).convert(records)
        # Former checks use former names.
        rows = with_columns(converted.rows, {old: converted.rows[new] for old, new in former.new_names.items()})
        types = {name: column.type for column in former.columns for name in column.names}
        return ~unite_masks([converted.is_invalid, *find_violations(former, rows, types).values()], len(rows))


def _reject(table: StoredTable, flow: Flow, offsets: I64, violations: dict[str, Mask]) -> None:
    """Give each record one dead letter."""
    is_rejected = np.zeros(len(offsets), np.bool_)
    for rule, is_violated in violations.items():
        if len(own_offsets := offsets[is_violated & ~is_rejected]):
            step_name = TABLE_PREFIX + table.declared.name
            flow.rejections.append(Rejection(step_name, own_offsets, "FailedCheck", f"the row fails {rule}"))
        is_rejected |= is_violated
