"""Applies the options ``aliases`` and ``defaults`` of an external topic to its decoded records.

Records from before or after a change of their schema may lack a declared path, such as ``a.b``. The value then comes from an
alias, which is another path, or else from the default.
"""

from collections.abc import Mapping
from typing import Any

from fluvial.producers.external.cells import cell_text, find_value
from fluvial.producers.external.logical_types import LogicalType, decode_paths
from fluvial.producers.files.record_paths import resolve_path
from fluvial.stream_apps.declare.external import External


class DeclaredDefault(str):
    """A value that the user has written, so it has none of the source's encodings."""

    __slots__ = ()


def list_aliases(source: External, path: str) -> list[str]:
    """Return the other paths at which records may have a value."""
    aliases = source.aliases.get(path, ())
    return [aliases] if isinstance(aliases, str) else list(aliases)


def has_path(document: dict[str, Any], path: str) -> bool:
    """Return whether a record has a path, even if its value is null."""
    return path in document or resolve_path(document, path) is not None


def fill_absent(document: dict[str, Any], source: External, types: Mapping[str, LogicalType]) -> dict[str, Any]:
    """Return a record with a value for each absent path that has an alias or a default.

    ``types`` are the declared logical types by path, with which the values of aliases are decoded.
    """
    for path in source.aliases:
        alias = next((name for name in (path, *list_aliases(source, path)) if has_path(document, name)), path)
        if alias != path:
            document = document | decode_paths({path: find_value(document, alias)}, types)
    for path, default in source.defaults.items():
        if not has_path(document, path):
            document = document | {path: None if default is None else DeclaredDefault(cell_text(default).decode())}
    return document
