"""Traces the names of a table's column back through recorded edits, so that a rebuild finds its values in older records.

A `RecordedEdit` has the previous definition of each edited column in ``columns``, by the column's name after the edit. The
``names`` of a definition are all names that the column had then. If the edit gives a column a name that another column had
before, it lists that name in ``cleared_columns``. If the name is also in ``columns``, a renamed column has taken it, and
previously had only the names in that definition. Otherwise the column is new.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.transport.deployment import RecordedEdit

# No record or state has a field with this ending. So a column whose name gets it finds no old values.
ABSENT_SUFFIX = "__absent"


def find_definition(names: Sequence[str], edit: RecordedEdit) -> Mapping[str, Any] | None:
    """Return the previous definition of the column that has ``names`` after an edit; None if the edit has recorded none."""
    return next((edit.columns[name] for name in names if name in edit.columns), None)


def trace_names(names: tuple[str, ...], edit: RecordedEdit) -> tuple[str, ...]:
    """Return the names of a column before an edit, given those after it. It has none if it did not exist."""
    deployed = find_definition(names, edit)
    reused_names = set(names).intersection(edit.cleared_columns)
    if not reused_names:
        return tuple(dict.fromkeys([*names, *deployed["names"]])) if deployed else names
    return tuple(deployed["names"]) if deployed and not reused_names.isdisjoint(edit.columns) else ()


def has_taken_name(names: Sequence[str], old_name: str, edits: Sequence[RecordedEdit]) -> bool:
    """Return whether one of the edits has renamed the column ``old_name`` to one of ``names`` that another column had before."""
    for edit in reversed(edits):
        if old_name in edit.cleared_columns:  # it was another column before
            return False
        definitions = (edit.columns.get(name) for name in edit.cleared_columns if name in names)
        if any(deployed and old_name in deployed["names"] for deployed in definitions):
            return True
    return False
