"""Lets a table that an undo returns to a snapshot read the later records, whose columns may have been renamed since.

A table has a list of recorded edits, by which a rebuild decodes each record as it was declared when it was written. Each edit has
the previous definitions of its columns by their new names, and ``cleared_columns``: the names that it takes from other columns.
An undo rewrites the edits since the snapshot: it forgets their types, defaults and checks, but keeps what they say about names. A
last edit then renames the columns back, so that an undo of this undo can follow each column too.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.transport.deployment import RecordedEdit
from fluvial.deployment.changes.views.edits.earlier_names import ABSENT_SUFFIX
from fluvial.deployment.changes.views.edits.replay import encode_checks, encode_column
from fluvial.stream_apps.declare.sql.definitions import SqlTable

# For each restored column, its names at one point in the list of edits: first the declared name, then the earlier ones.
ColumnNames = Mapping[str, tuple[str, ...]]
# In a definition that an undo has recorded: all names of the column afterwards. It no longer has the undone ones.
_RESTORED_NAMES = "restored_names"


class UndoneRenames:
    """Computes which renames an undo takes back, and the edits that it records for them.

    ``table`` is the restored declaration. ``restored_edits`` are the table's edits as of the snapshot, and ``present_edits`` its
    edits now. ``end_offsets`` are the present ends of its topic, at which the columns are renamed back.

    Attributes:
        edits: the edits to record after ``restored_edits``.
        new_names: the restored name of each renamed column, by its present name.
    """

    def __init__(
        self,
        table: SqlTable,
        restored_edits: Sequence[RecordedEdit],
        present_edits: Sequence[RecordedEdit],
        end_offsets: Sequence[int],
    ) -> None:
        self._table = table
        self.edits: list[RecordedEdit] = []
        names: ColumnNames = {column.name: column.names for column in table.columns}
        later_edits = _list_later_edits(restored_edits, present_edits)
        for edit in later_edits if any(map(_has_renames, later_edits)) else ():
            later_names = {column: _follow_names(own_names, edit) for column, own_names in names.items()}
            self.edits.append(self._keep_names(edit, names, later_names))
            names = later_names
        renames = {own_names[0]: column for column, own_names in names.items() if own_names[0] != column}
        self.new_names = {name: column for name, column in renames.items() if not name.endswith(ABSENT_SUFFIX)}
        if (last_edit := self._rename_back(names, end_offsets)).columns:
            self.edits.append(last_edit)

    def _keep_names(self, edit: RecordedEdit, names: ColumnNames, later_names: ColumnNames) -> RecordedEdit:
        """Return an edit in which the restored columns change nothing but their names."""
        columns = dict(edit.columns)
        cleared_names = set(edit.cleared_columns)
        for column in self._table.columns:
            before, after = names[column.name], later_names[column.name]
            recorded_names = columns[after[0]]["names"] if after[0] in columns else ()
            if not recorded_names:  # a column that was dropped and added again counts as the same
                cleared_names.discard(after[0])
            if recorded_names or before != after:
                old_names = list(dict.fromkeys([*before, *recorded_names]))
                columns[after[0]] = {**columns.get(after[0], {}), **encode_column(column), "names": old_names}
        return RecordedEdit(edit.end_offsets, columns, encode_checks(self._table), sorted(cleared_names))

    def _rename_back(self, names: ColumnNames, end_offsets: Sequence[int]) -> RecordedEdit:
        """Return the last edit, which changes the columns from their present ``names`` to the restored ones."""
        columns = {
            column.name: encode_column(column)
            | {"names": list(names[column.name]), _RESTORED_NAMES: list(column.names)}
            for column in self._table.columns
            if names[column.name] != column.names
        }
        # Only then can the restored names mean other columns in the later records.
        has_reused_names = any(edit.cleared_columns for edit in self.edits)
        cleared_names = sorted(columns) if has_reused_names else []
        return RecordedEdit(list(end_offsets), columns, encode_checks(self._table), cleared_names)


def _list_later_edits(restored: Sequence[RecordedEdit], present: Sequence[RecordedEdit]) -> list[RecordedEdit]:
    """Return the present edits that follow the restored ones. Offsets decide, as an earlier undo may have rewritten the edits."""
    last_position = _find_position(restored[-1]) if restored else 0
    restored_count = sum(_find_position(edit) == last_position for edit in restored)
    simultaneous_edits = [edit for edit in present if _find_position(edit) == last_position]
    return [*simultaneous_edits[restored_count:], *(edit for edit in present if _find_position(edit) > last_position)]


def _find_position(edit: RecordedEdit) -> int:
    return sum(edit.end_offsets)


def _has_renames(edit: RecordedEdit) -> bool:
    return any(name != _find_declared_name(deployed) for name, deployed in edit.columns.items())


def _find_declared_name(definition: Mapping[str, Any]) -> str:
    return str(definition["names"][0])


def _follow_names(names: tuple[str, ...], edit: RecordedEdit) -> tuple[str, ...]:
    """Return the names of a column after an edit."""
    new_names = {_find_declared_name(deployed): name for name, deployed in edit.columns.items()}
    if names[0] in edit.columns and names[0] not in new_names:  # it is dropped, and another one has its name
        return (f"{names[0]}_{_find_position(edit)}{ABSENT_SUFFIX}",)
    if names[0] in new_names and (restored_names := edit.columns[new_names[names[0]]].get(_RESTORED_NAMES)):
        return tuple(restored_names)
    kept_names = (name for name in names if name not in edit.cleared_columns and name not in edit.columns)
    return tuple(dict.fromkeys([new_names.get(names[0], names[0]), *kept_names]))
