"""The option ``renamed_from = {'celsius': 'degrees'}``, with which a renamed column of a table or view keeps its values.

It maps the new name to the old ones. This module reads and checks the option, and guesses and prints it for hints.
"""

from collections.abc import Iterable, Mapping, Sequence
from difflib import SequenceMatcher

from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.sql.definitions import ColumnRename, check_name
from fluvial.stream_apps.declare.sql.options import Option, find_column

RENAMED_FROM = "renamed_from"
_HINT = f"write {RENAMED_FROM} = {{'new_name': 'old_name'}}, with a list if a column has had several names"


def read_renames(option: Option) -> tuple[ColumnRename, ...]:
    """Return the entries of the option, or raise a `PipelineError`."""
    if not isinstance(option.value, dict):
        option.location.refuse(f"{RENAMED_FROM} is {option.value!r}", _HINT)
    renames = []
    for name, value in option.value.items():
        for old_name in value if isinstance(value, tuple) else (value,):
            if not isinstance(old_name, str) or not old_name:
                option.location.refuse(f"the old name of {name} is {old_name!r}", _HINT)
            check_name(old_name, option.location)
            renames.append(ColumnRename(name, old_name, option.location))
    return tuple(renames)


def resolve_renames(renames: Iterable[ColumnRename], columns: Sequence[str]) -> dict[str, str]:
    """Return the declared name for each old one, or raise a `PipelineError`."""
    new_names: dict[str, str] = {}
    for rename in renames:
        if rename.old_name in columns:
            rename.location.refuse(
                f"{rename.old_name} is both a column and an old name",
                "write the new name first, as in {'new_name': 'old_name'}, and give no column an old name",
            )
        if rename.old_name in new_names:
            rename.location.refuse(f"the old name {rename.old_name} is given twice", "remove one")
        new_names[rename.old_name] = find_column(rename.name, columns, rename.location)
    return new_names


def guess_renames(dropped: Mapping[str, str], added: Mapping[str, str]) -> dict[str, str]:
    """Pair dropped with added columns, both given with their types. Return the new name for each old one."""
    is_only_pair = len(dropped) == len(added) == 1
    pairs = [(old, new) for old in dropped for new in added if is_only_pair or dropped[old] == added[new]]
    new_names: dict[str, str] = {}
    for old, new in sorted(pairs, key=lambda pair: -SequenceMatcher(None, *pair).ratio()):
        if old not in new_names and new not in new_names.values():
            new_names[old] = new
    return new_names


def format_rename(name: str, old_names: Sequence[str]) -> str:
    """Return the option for one column."""
    quoted_names = ", ".join(map(quote_text, old_names))
    value = quoted_names if len(old_names) == 1 else f"[{quoted_names}]"
    return f"{RENAMED_FROM} = {{{quote_text(name)}: {value}}}"
