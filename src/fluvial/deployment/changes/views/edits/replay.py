"""Records each edit of a table, and lets a later rebuild read older records as the table was declared when they were written.

The rebuild then gets the same rows as the edit has left. Under the present declaration alone, an old record would get today's
default. If a new check refused the newest version of a row, the version before it would count again. And a new column would get
the values of a dropped one with its name.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TableCheck
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.deployment.changes.views.edits.conversion import RowConversion, find_violations, unite_masks
from fluvial.deployment.changes.views.edits.declarations import TableEdit, rename_columns
from fluvial.deployment.changes.views.edits.earlier_names import ABSENT_SUFFIX, find_definition, trace_names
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
    """Return the record of an edit, which has all that is needed to derive the previous declaration from the new one.

    ``end_offsets`` are the offsets from which the new declaration applies. ``generation`` is the table's generation afterwards.
    """
    columns = {new.name: encode_column(old) for old, new in edit.column_pairs if old != new}
    checks = encode_checks(edit.deployed)
    cleared_columns = sorted(edit.reused_names)
    return RecordedEdit(list(end_offsets), columns, checks, cleared_columns, generation if cleared_columns else 0)


def encode_checks(table: SqlTable) -> dict[str, list[str]]:
    """Return the stored form of a table's checks: the columns that each reads, by its condition."""
    return {check.condition: list(check.columns) for check in table.checks}


def encode_column(column: SqlColumn) -> dict[str, Any]:
    """Return the stored form of a column's definition."""
    default = column.default
    return {
        "names": list(column.names),
        "type": column.type,
        "is_nullable": column.is_nullable,
        "default": default and {"text": default.text, "avro_value": default.avro_value},
        "time_digits": column.time_digits,
    }


def _undo_edit(table: SqlTable, edit: RecordedEdit, later_names: Mapping[str, tuple[str, ...]]) -> SqlTable:
    """Return a table with its present columns and keys, but with the types, defaults and constraints before an edit.

    ``later_names`` has the names of each column just after the edit. What the edit says about other names concerns other columns.
    """
    columns = []
    checked_names = set[str]()
    for column in table.columns:
        names = trace_names(later_names[column.name], edit)
        deployed = find_definition(later_names[column.name], edit)
        definition = _redefine(column, deployed) if names else replace(column, is_nullable=True, is_arrival_time=False)
        columns.append(replace(definition, old_names=tuple(name for name in names if name != column.name)))
        checked_names.update(names)
    checks = [TableCheck(condition, tuple(read_names)) for condition, read_names in edit.checks.items()]
    return replace(
        table, columns=tuple(columns), checks=tuple(one for one in checks if checked_names.issuperset(one.columns))
    )


def undo_column_edit(column: SqlColumn, edit: RecordedEdit) -> SqlColumn:
    """Return a column with its present name, as it was declared before an edit."""
    deployed = find_definition(column.names, edit)
    if deployed is None:
        return column
    names = tuple(dict.fromkeys([*column.names, *deployed["names"]]))
    return replace(_redefine(column, deployed), old_names=names[1:])


def _redefine(column: SqlColumn, deployed: Mapping[str, Any] | None) -> SqlColumn:
    if deployed is None:
        return column
    # Producers may have sent wider values already. But a default only fits its own type.
    keeps_type = not deployed["default"] and keeps_all_values(deployed["type"], column.type)
    return replace(
        column,
        type=column.type if keeps_type else deployed["type"],
        is_nullable=deployed["is_nullable"],
        default=deployed["default"] and ColumnDefault(**deployed["default"]),
        time_digits=deployed["time_digits"],
    )


class EditReplay:
    """Reads the records of one partition that precede some edits. Edits are numbered from the oldest."""

    def __init__(self, declared: SqlTable, edits: Sequence[RecordedEdit], workspace: Workspace) -> None:
        self._workspace = workspace
        # The declaration before each edit, and the offsets of the events that each removes.
        self._deployed_tables: list[SqlTable] = []
        self._removed_offsets = [np.zeros(0, np.int64) for _ in edits]
        # The names under which the records before each edit have each column.
        self._record_names: list[dict[str, tuple[str, ...]]] = []
        table = declared
        names = {column.name: column.names for column in declared.columns}
        for edit in reversed(edits):
            table = _undo_edit(table, edit, names)
            names = {name: trace_names(later_names, edit) for name, later_names in names.items()}
            self._deployed_tables.insert(0, table)
            self._record_names.insert(0, names)

    def _hide_names(self, edit_number: int) -> dict[str, str]:
        """Return a placeholder name, which no record has, for each column whose present name did not mean it before an edit."""
        record_names = self._record_names[edit_number]
        return {name: name + ABSENT_SUFFIX for name, names in record_names.items() if names[:1] != (name,)}

    def declare_for_decoding(self, edit_number: int) -> SqlTable:
        """Return the declaration with which to decode the records just before an edit. It has no constraints."""
        renamed = rename_columns(self._deployed_tables[edit_number], self._hide_names(edit_number))
        columns = tuple(
            replace(column, is_nullable=True, old_names=tuple(name for name in names if name != column.name))
            for column, names in zip(renamed.columns, self._record_names[edit_number].values(), strict=True)
        )
        return replace(renamed, columns=columns, checks=())

    def read_events(self, edit_number: int, table: StoredTable, flow: Flow, rows: I64) -> tuple[pa.Table, I64]:
        """Decode some ``rows`` of the batch in ``flow``, which precede an edit. Return the converted rows and their offsets.

        This replaces the table operator's usual decoding. A record that was valid until an edit is returned too, because it still
        replaces earlier versions and has repetitions. A record that was never valid gets a dead letter.
        """
        decoded = open_table(self.declare_for_decoding(edit_number), self._workspace, table.partition)
        records, offsets = read_as_declared(decoded, flow, rows)
        records = records.rename_columns({hidden: name for name, hidden in self._hide_names(edit_number).items()})
        types = {column.name: column.type for column in self._deployed_tables[edit_number].columns}
        converted = RowConversion(types, table).convert(records)
        is_invalid = converted.is_invalid
        if not is_invalid.any():
            return converted.rows, offsets
        # The edit that has removed a row is the last one before which it was valid. Without one, it has never counted.
        is_refused = is_invalid
        for number in reversed(range(edit_number, len(self._deployed_tables))):
            is_removed = is_refused & self._find_valid(records, types, self._deployed_tables[number])
            self._removed_offsets[number] = np.append(self._removed_offsets[number], offsets[is_removed])
            is_refused = is_refused & ~is_removed
        _reject(table, flow, offsets, {rule: mask & is_refused for rule, mask in converted.violations.items()})
        new_rows = converted.delete_invalid() if table.declared.primary_key else converted.rows
        return take_rows(new_rows, ~is_refused), offsets[~is_refused]

    def remove_invalid_events(self, edit_number: int, table: StoredTable) -> None:
        """Remove the events that an edit has made invalid. Call it after the last record before that edit."""
        numbers = table.history.event_base + self._removed_offsets[edit_number]
        if len(numbers) and not table.declared.primary_key:
            table.erase(lambda events: np.isin(offset_of_event(numbers_of(events, ID)), numbers))

    def _find_valid(self, records: pa.Table, record_types: Mapping[str, str], deployed: SqlTable) -> Mask:
        unchecked = open_table(replace(deployed, checks=()), self._workspace, 0)
        converted = RowConversion(record_types, unchecked).convert(records)
        # Previous checks use previous names.
        rows = with_columns(converted.rows, {old: converted.rows[new] for old, new in deployed.new_names.items()})
        types = {name: column.type for column in deployed.columns for name in column.names}
        return ~unite_masks([converted.is_invalid, *find_violations(deployed, rows, types).values()], len(rows))


def _reject(table: StoredTable, flow: Flow, offsets: I64, violations: dict[str, Mask]) -> None:
    """Give each record one dead letter."""
    is_rejected = np.zeros(len(offsets), np.bool_)
    for rule, is_violated in violations.items():
        if len(own_offsets := offsets[is_violated & ~is_rejected]):
            step_name = TABLE_PREFIX + table.declared.name
            flow.rejections.append(Rejection(step_name, own_offsets, "FailedCheck", f"the row fails {rule}"))
        is_rejected |= is_violated
