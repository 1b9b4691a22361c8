"""Infers a changing table for `fluvial infer` from a sample of a topic with a database's changes.

The records may be Debezium's change events, whole or flattened to the row, or those of Maxwell or Canal. One topic may have
several tables of the database. Then the option ``where`` selects the most frequent one, unless all are shards with the same
columns.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import numpy as np

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.producers.external.cells import RecordFormat, find_value
from fluvial.producers.external.envelopes import read_envelope
from fluvial.producers.external.json_schemas import is_envelope, without_envelope
from fluvial.producers.external.logical_types import EncodedTime
from fluvial.producers.external.placeholders import is_unavailable
from fluvial.producers.external.row_images import is_envelope_name
from fluvial.producers.external.tombstones import read_keys
from fluvial.producers.files.column_names import new_field_name
from fluvial.producers.inference.columns import encode_values
from fluvial.producers.inference.proposals import propose_for_rows
from fluvial.producers.inference.statements import InferredTable
from fluvial.producers.inference.topics.tables import find_exact_type, try_on_sample
from fluvial.stream_apps.declare.external import SOURCE, External, Format
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable

_TIME_TYPES = {"instant": TIMESTAMPTZ, "wall clock": "TIMESTAMP", "time of day": "TIME"}
_PLAIN_TYPES = {bool: "BOOLEAN", int: "BIGINT", int | float: "DOUBLE", bytes: "BLOB", datetime: TIMESTAMPTZ}
_ZONED_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)")
UNTYPED_NOTE = (
    "unless a schema names their types, a DECIMAL looks like a text, and a DATE or TIMESTAMP like a number: "
    "give such columns the type and scale that they have in the database"
)


@dataclass(frozen=True, slots=True)
class SampledChange:
    """One changed row.

    Attributes:
        key: the names of its primary key, as far as the record tells them.
        place: the path and the value of each field that names the row's database, schema or table.
        prefix: what the paths of its columns begin with.
        explode: the path of the list that it is in.
        is_event: whether it is a whole change event of Debezium.
        has_types: whether its decimals and times are recognisable as such.
    """

    row: dict[str, Any]
    key: tuple[str, ...]
    place: tuple[tuple[str, str], ...]
    is_deletion: bool
    has_types: bool
    prefix: str = ""
    explode: str | None = None
    is_event: bool = False


def _read_changes(record_format: RecordFormat, batches: Sequence[RecordColumns]) -> list[SampledChange]:
    """Return the changes; none unless most records have one."""
    by_record = []
    for records in batches:
        keys = read_keys(records, np.arange(len(records)), record_format)
        values = record_format.decode(records)[0]
        by_record += [list(_read_record(value, key)) for value, key in zip(values, keys, strict=True) if value]
    has_majority = 2 * sum(map(bool, by_record)) > len(by_record)
    return [change for changes in by_record for change in changes] if has_majority else []


def _read_record(value: dict[str, Any], key: Any) -> Iterator[SampledChange]:
    content = without_envelope(value)
    if not isinstance(content, dict):
        return
    key_names = tuple(name for name in key if not is_envelope_name(name)) if isinstance(key, dict) else ()
    if "op" in content and isinstance(row := content.get("after") or content.get("before"), dict):
        place = _read_place({SOURCE: content.get("source")}, f"{SOURCE}.", ("db", "schema", "table"))
        yield SampledChange(row, key_names, place, content["op"] == "d", is_envelope(value), is_event=True)
    elif (envelope := read_envelope(value)) and envelope.is_flattened:
        row = {name: inner for name, inner in content.items() if not is_envelope_name(name)}
        place = _read_place(value, envelope.prefix, ("__db", "__schema", "__table", "__source_table"))
        yield SampledChange(row, key_names, place, envelope.is_deletion, is_envelope(value), envelope.prefix)
    elif envelope:
        in_key = [name.removeprefix("pk.") for name in key_names if name.startswith("pk.")]
        listed = content.get("pkNames") or content.get("primary_key_columns")
        key_names = tuple(map(str, listed if isinstance(listed, list) else in_key))
        place = _read_place(value, "", ("database", "table"))
        explode = envelope.prefix.removesuffix(".") if isinstance(content.get("data"), list) else None
        for row in content["data"] if explode else [content.get("data")]:
            if row and isinstance(row, dict):
                yield SampledChange(row, key_names, place, envelope.is_deletion, False, envelope.prefix, explode)


def _read_place(document: dict[str, Any], prefix: str, names: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((prefix + name, str(text)) for name in names if (text := find_value(document, prefix + name)))


def infer_change_table(
    source: str,
    record_format: RecordFormat,
    batches: Sequence[RecordColumns],
    time_zone: str | None,
    format_name: Format = "json",
) -> InferredTable | None:
    """Return a table for the topic ``source``; None unless it has a database's changes, whose records tell the key."""
    changes = _read_changes(record_format, batches)
    where = _select_one_table(changes)
    changes = [change for change in changes if not where or dict(change.place) == where]
    values = _collect_values(changes)
    example = next((change for change in changes if change.key and set(change.key) <= values.keys()), None)
    if example is None:
        return None
    notes = [
        f"{source} seems to have change data of a database, as {format_name}",
        *_list_notes(changes, values, where),
    ]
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
    notes.append(try_on_sample(table, record_format, batches))
    rows = [change.row for change in changes if not change.is_deletion]
    sampled_columns = [
        encode_values(
            names[path], names[path], types[path], [row.get(path.removeprefix(example.prefix)) for row in rows]
        )
        for path in values
    ]
    view = propose_for_rows(sampled_columns, table.primary_key)
    return InferredTable(table, view, name, (*notes, *view.list_notes()))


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
        paths |= {path for path, owner in owners.pop(key, {}).items() if place.get(path, owner) != owner}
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
    """Return the SQL type of a column's values. A database's column has one type, so neither its name nor a majority decides."""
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
