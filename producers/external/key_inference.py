"""Finds the primary key of a topic in its decoded record keys. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.producers.external.cells import cell_text, find_value, is_object
from fluvial.producers.external.tombstones import as_key_fields
from fluvial.stream_apps.declare.external import KEY

Texts = Sequence[bytes | None]


def find_key_columns(keys: Sequence[Any], columns: Mapping[str, Texts]) -> dict[str, list[Any]]:
    """Return the path of each part of the record keys, with its values; nothing unless all keys have the same parts.

    ``columns`` has the texts at each path of the records' values. A part that is among them is read from there.
    """
    fields = list(map(as_key_fields, keys))
    names = list(dict.fromkeys(name for key in fields for name in _list_paths(key)))
    is_plain = not any(isinstance(key, dict) for key in keys)
    parts = {}
    for name in names:
        values = [find_value(key, name) for key in fields]
        if not all(map(_is_usable, values)):
            return {}
        texts = list(map(cell_text, values))
        # A tombstone has only its key, whose fields are found by their names.
        candidates = (path for path in columns if is_plain or name in (path, path.rpartition(".")[2]))
        in_key = KEY if all(isinstance(key, bytes) for key in keys) else f"{KEY}.{name}"
        parts[next((path for path in candidates if columns[path] == texts), in_key)] = values
    return parts


def _list_paths(key: Mapping[str, Any]) -> list[str]:
    paths = []
    for name, value in key.items():
        paths += [f"{name}.{inner}" for inner in _list_paths(value)] if is_object(value) else [name]
    return paths


def _is_usable(value: Any) -> bool:
    if isinstance(value, bytes):
        text = value.decode(errors="replace")
        return bool(text) and text.isprintable() and "\ufffd" not in text
    return value is not None and not isinstance(value, list)
