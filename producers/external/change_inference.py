"""Suggest a changing table for a sample of a database's changes. Pure."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.producers.external.cells import RecordFormat
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.inference import find_exact_type, try_on_sample
from fluvial.producers.external.logical_types import EncodedTime
from fluvial.producers.external.placeholders import is_unavailable
from fluvial.producers.external.sampled_changes import SampledChange, read_changes
from fluvial.producers.files.column_names import new_field_name
from fluvial.producers.inference.columns import encode_values
from fluvial.producers.inference.proposals import FirstView, propose_for_rows
from fluvial.stream_apps.declare.external import External, Format
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic

_TIME_TYPES = {"instant": TIMESTAMPTZ, "wall clock": "TIMESTAMP", "time of day": "TIME"}
_PLAIN_TYPES = {bool: "BOOLEAN", int: "BIGINT", int | float: "DOUBLE", bytes: "BLOB", datetime: TIMESTAMPTZ}
_ZONED_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)")
UNTYPED_NOTE = (
    "unless a schema names their types, a DECIMAL looks like a text, and a DATE or TIMESTAMP like a number: "
    "give such columns the type and scale that they have in the database"
)


@dataclass(frozen=True, slots=True)
class TableSuggestion:
    """A table, a first view of it, and what the user should check."""

    table: SqlTable
    view: FirstView
    notes: Sequence[str]


def suggest_change_table(
    source: str,
    record_format: RecordFormat,
    batches: Sequence[RecordColumns],
    time_zone: str | None,
    format_name: Format = "json",
) -> TableSuggestion | None:
    """Return a table for the topic ``source``; None unless it has a database's changes, whose records tell the key."""
    changes = read_changes(record_format, batches)
    where = _select_one_table(changes)
    changes = [change for change in changes if not where or dict(change.place) == where]
    values = _collect_values(changes)
    example = next((change for change in changes if change.key and set(change.key) <= values.keys()), None)
    if example is None:
        return None
    notes = list(_list_notes(changes, values, where))
    values = {example.prefix + name: column for name, column in values.items()}
    shard_paths = _find_shard_paths(changes)
    values |= {path: [] for path in shard_paths}
    key_paths = [*shard_paths, *(example.prefix + name for name in example.key)]
    names: dict[str, str] = {}
    for path in values:
        names[path] = new_field_name(path.removeprefix(example.prefix), list(names.values()))
    types = {path: _choose_type(values[path]) for path in values}
    if time_zone:
        types = {path: TIMESTAMPTZ if name == "TIMESTAMP" else name for path, name in types.items()}
    external = External(
        source,
        "debezium" if example.is_event else format_name,
        fields={name: path for path, name in names.items() if name != path},
        where=where,
        explode=example.explode,
        time_zone=time_zone,
    )
    name = new_field_name(source.rpartition(".")[2], [source])[-40:].lstrip("_0123456789") or "changes"
    columns = tuple(SqlColumn(names[path], types[path]) for path in values)
    table = SqlTable(name, name, columns, primary_key=tuple(names[path] for path in key_paths), source=external)
    notes.append(try_on_sample(Converter(table_topic(table), table_schema(table), record_format, 0), batches))
    rows = [change.row for change in changes if not change.is_deletion]
    sampled_columns = [
        encode_values(
            names[path], names[path], types[path], [row.get(path.removeprefix(example.prefix)) for row in rows]
        )
        for path in values
    ]
    return TableSuggestion(table, propose_for_rows(sampled_columns, table.primary_key), notes)


def _select_one_table(changes: Sequence[SampledChange]) -> dict[str, str]:
    """Return ``where`` for the most frequent table, unless all are partitions or shards with the same columns."""
    columns = {change.place: frozenset(change.row) for change in changes if not change.is_deletion}
    # Maxwell and Canal write all tables into one topic by default, so the sample may only lack the others.
    is_shared = len(columns) == 1 and "database" in dict(changes[0].place)
    if len(set(columns.values())) < 2 and not is_shared:
        return {}
    [(place, _)] = Counter(change.place for change in changes).most_common(1)
    return dict(place)


def _find_shard_paths(changes: Sequence[SampledChange]) -> list[str]:
    """Return the paths that tell tables apart, if several have a row with the same key."""
    owners: dict[str, dict[str, str]] = {}
    paths: set[str] = set()
    for change in changes:
        key = repr([change.row.get(name) for name in change.key])
        place = dict(change.place)
        paths |= {path for path, former in owners.pop(key, {}).items() if place.get(path, former) != former}
        if not change.is_deletion:
            owners[key] = place
    places = {value for change in changes for path, value in change.place if path in paths}
    # A snapshot reads a row both from a partitioned table and from its partition.
    has_parent = any(other.startswith(f"{value}_") for value in places for other in places)
    return [] if has_parent else sorted(paths)


def _list_notes(
    changes: Sequence[SampledChange], values: Mapping[str, list[Any]], where: Mapping[str, str]
) -> Iterator[str]:
    if where:
        yield f"where selects the table {'.'.join(where.values())!r}: declare a further table for each other one"
    for name in values:
        if not values[name]:
            yield f"{name!r} is always null in the sample: correct its type"
        if any(name not in change.row for change in changes if not change.is_deletion):
            yield f"some records lack {name!r}: declare aliases if it was renamed, or defaults if it was added or dropped"
    if not all(change.has_types for change in changes):
        yield UNTYPED_NOTE


def _collect_values(changes: Sequence[SampledChange]) -> dict[str, list[Any]]:
    """Return the values of each column, without nulls and placeholders."""
    values: dict[str, list[Any]] = {}
    for change in changes:
        for name, value in () if change.is_deletion else change.row.items():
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
