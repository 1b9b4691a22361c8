"""Suggest a changing table for a sample of Debezium's records. Pure."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import numpy as np

from fluvial.declare.external import External
from fluvial.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.formats.columnar.records import RecordColumns
from fluvial.producers.external.cells import RecordFormat
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.debezium_values import is_unavailable
from fluvial.producers.external.inference import MAX_GROUPS, find_exact_type, try_on_sample
from fluvial.producers.external.json_schemas import is_envelope, without_envelope
from fluvial.producers.external.logical_types import EncodedTime
from fluvial.producers.external.tombstones import read_keys
from fluvial.producers.external.topic_kinds import DEBEZIUM, find_change_format
from fluvial.producers.files.column_names import new_field_name
from fluvial.stream_apps.views.declare.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.views.plan.table_schemas import table_schema, table_topic

_TIME_TYPES = {"instant": TIMESTAMPTZ, "wall clock": "TIMESTAMP", "time of day": "TIME"}
_PLAIN_TYPES = {bool: "BOOLEAN", int: "BIGINT", int | float: "DOUBLE", bytes: "BLOB", datetime: TIMESTAMPTZ}
_ZONED_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)")
UNTYPED_NOTE = (
    "unless a schema names their types, a DECIMAL looks like a text, and a DATE or TIMESTAMP like a number: "
    "give such columns the type and scale that they have in the database"
)


@dataclass(frozen=True, slots=True)
class TableSuggestion:
    """A table; a column to ``group`` by and one to ``total``, if there are any; what the user should check."""

    table: SqlTable
    group: str | None
    total: str | None
    notes: Sequence[str]


def suggest_change_table(
    source: str, record_format: RecordFormat, batches: Sequence[RecordColumns], time_zone: str | None
) -> TableSuggestion | None:
    """Return a table for the topic ``source``; None unless it has Debezium's change events, with the key in their records."""
    documents = [document for records in batches for document in record_format.decode(records)[0] if document]
    if find_change_format(documents) is not DEBEZIUM:
        return None
    values = _collect_values(documents)
    keys = (key for records in batches for key in read_keys(records, np.arange(len(records)), record_format))
    key_paths = next((list(key) for key in keys if isinstance(key, dict) and key and key.keys() <= values.keys()), None)
    if key_paths is None:
        return None
    names: dict[str, str] = {}
    for path in values:
        names[path] = new_field_name(path, list(names.values()))
    types = {path: _choose_type(values[path]) for path in values}
    if time_zone:
        types = {path: TIMESTAMPTZ if name == "TIMESTAMP" else name for path, name in types.items()}
    fields = {name: path for path, name in names.items() if name != path}
    name = new_field_name(source.rpartition(".")[2], [source])[-40:].lstrip("_0123456789") or "changes"
    table = SqlTable(
        name,
        name,
        tuple(SqlColumn(names[path], types[path]) for path in values),
        primary_key=tuple(names[path] for path in key_paths),
        source=External(source, "debezium", fields=fields, time_zone=time_zone),
    )
    notes = [f"{path!r} is always null in the sample: correct its type" for path in values if not values[path]]
    if not all(map(is_envelope, documents)):
        notes.append(UNTYPED_NOTE)
    notes.append(try_on_sample(Converter(table_topic(table), table_schema(table), record_format, 0), batches))
    others = [path for path in values if path not in key_paths]
    sizes = {names[path]: len(set(map(str, values[path]))) for path in others if types[path] == "VARCHAR"}
    group = min((name for name in sizes if 1 < sizes[name] <= MAX_GROUPS), key=sizes.__getitem__, default=None)
    total = next((names[path] for path in others if re.fullmatch(r"DOUBLE|DECIMAL\(.*\)", types[path])), None)
    return TableSuggestion(table, group, total, notes)


def _collect_values(documents: Sequence[dict[str, Any]]) -> dict[str, list[Any]]:
    """Return the values of each column, without nulls and placeholders."""
    values: dict[str, list[Any]] = {}
    for change in map(without_envelope, documents):
        row = change.get("after") if isinstance(change, dict) else None
        for name, value in row.items() if isinstance(row, dict) else ():
            values.setdefault(name, []).extend([] if value is None or is_unavailable(value) else [value])
    return values


def _choose_type(values: Sequence[Any]) -> str:
    """A database's column has one type, so unlike in other topics, neither its name nor a majority decides."""
    if not values:
        return "VARCHAR"
    if exact_type := find_exact_type(values):
        return exact_type
    if all(isinstance(value, list) for value in values):
        return _choose_type([item for value in values for item in value if item is not None]) + "[]"
    if all(isinstance(value, EncodedTime) for value in values):
        return _TIME_TYPES.get(values[0].kind, "TIMESTAMP")
    if all(isinstance(value, str) and _ZONED_TIME.fullmatch(value) for value in values):
        return TIMESTAMPTZ
    fitting = (name for kind, name in _PLAIN_TYPES.items() if all(isinstance(value, kind) for value in values))
    return next(fitting, "JSON" if any(type(value) is dict for value in values) else "VARCHAR")
