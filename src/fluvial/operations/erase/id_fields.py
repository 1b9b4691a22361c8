"""Checks that the field of `fluvial erase` can hold ids, and converts an id to the forms in which columns store it."""

import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from uuid import UUID

from fluvial.errors import FluvialError
from fluvial.stream_apps.plan.graph import Catalog

_INTEGER_TYPES = re.compile("U?(TINYINT|SMALLINT|INTEGER|BIGINT)")


class ErasureError(FluvialError):
    """Nothing can be stored under the given field, or it cannot be erased now."""


def require_id_field(catalog: Catalog, name: str, column_types: Collection[str] = ()) -> None:
    """Raise an `ErasureError` unless a field can have ids. ``column_types`` are those that it has in stored tables."""
    key_fields = {topic.key for topic in catalog.event_topics.values() if topic.key}
    if name in key_fields or any(map(is_id_type, column_types)):
        return
    if not catalog.tables:
        raise ErasureError(
            f"no event topic has the record key {name}", hint=f"record keys are {', '.join(sorted(key_fields))}"
        )
    columns = {column.name for table in catalog.tables.values() for column in table.columns if is_id_type(column.type)}
    hint = f"use one of {', '.join(sorted(key_fields | columns))}"
    if column_types:
        raise ErasureError(
            f"column {name} has the type {min(column_types)}, but ids are texts, UUIDs or integers", hint=hint
        )
    raise ErasureError(f"no table has the column {name}, and no event topic has that record key", hint=hint)


def is_id_type(sql_type: str) -> bool:
    """Return whether a column of this type can be searched for an id."""
    return sql_type in ("VARCHAR", "VARCHAR[]", "UUID") or bool(_INTEGER_TYPES.fullmatch(sql_type))


def as_sql_values(column_types: Collection[str], text: str) -> Iterator[str]:
    """Yield an id as columns of these types store it: 007 as 7, and a UUID in lower case."""
    for parse in filter(None, set(map(_choose_parser, column_types))):
        with suppress(ValueError):
            yield str(parse(text))


def can_store(column_types: Collection[str], text: str) -> bool:
    """Return whether a text can be an id in a column of any of these types."""
    takes_any_text = not column_types or not all(map(_choose_parser, column_types))
    return takes_any_text or any(as_sql_values(column_types, text))


def _choose_parser(sql_type: str) -> Callable[[str], UUID | int] | None:
    if sql_type == "UUID":
        return UUID
    return int if _INTEGER_TYPES.fullmatch(sql_type) else None
