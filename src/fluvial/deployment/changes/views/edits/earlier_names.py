"""Says under which names older records have a column. Pure.

An edit that reuses a name lists it in ``cleared_columns``. If that name also has a previous definition in ``columns``, a renamed
column has taken it, and had only the names in that definition. Otherwise the column is new.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.transport.deployment import RecordedEdit

# No record or state has a field with this ending. So a column whose name gets it finds no old values.
ABSENT_SUFFIX = "__absent"


def find_definition(names: Sequence[str], edit: RecordedEdit) -> Mapping[str, Any] | None:
    """Return what an edit has recorded about the column that has some names afterwards."""
    return next((edit.columns[name] for name in names if name in edit.columns), None)


def trace_names(names: tuple[str, ...], edit: RecordedEdit) -> tuple[str, ...]:
    """Return the names of a column before an edit, given those after it. It has none if it did not exist."""
    deployed = find_definition(names, edit)
    reused_names = set(names).intersection(edit.cleared_columns)
    if not reused_names:
        return tuple(dict.fromkeys([*names, *deployed["names"]])) if deployed else names
    return tuple(deployed["names"]) if deployed and not reused_names.isdisjoint(edit.columns) else ()


def has_taken_name(names: Sequence[str], old_name: str, edits: Sequence[RecordedEdit]) -> bool:
    """Return whether some edits have given the column ``old_name`` a reused one of some names."""
    for edit in reversed(edits):
        if old_name in edit.cleared_columns:  # it was another column before
            return False
        definitions = (edit.columns.get(name) for name in edit.cleared_columns if name in names)
        if any(deployed and old_name in deployed["names"] for deployed in definitions):
            return True
    return False
