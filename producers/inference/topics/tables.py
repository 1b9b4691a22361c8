"""Infers an external table and a first view for `fluvial infer`, from a sample of a topic's records.

Records are decoded to documents, and each dotted path with values becomes a field. The kind of a field is a SQL type. The kind of
the topic says whether it has events, or versions of keys or other changes. The table is finally tried on the sample with the
copier's conversion.

A file shows all of its values, but a sample does not. So types are wider here, and a few broken records do not decide one.
"""

import re
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.producers.convert.time_formats import AMBIGUOUS_DATE, AUTO
from fluvial.producers.convert.time_parser import SIZES
from fluvial.producers.convert.times import parse_zone
from fluvial.producers.convert.values import hold_numbers
from fluvial.producers.external.cells import RecordFormat, cell_text, find_value, is_object
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.fields import MAX_EXACT_DOUBLE
from fluvial.producers.external.json_schemas import PAYLOAD, is_envelope
from fluvial.producers.external.logical_types import EncodedTime
from fluvial.producers.external.sampling import InferenceError
from fluvial.producers.external.tombstones import as_key_fields, read_keys
from fluvial.producers.files.column_formats import find_matches
from fluvial.producers.files.column_names import new_field_name, split_words
from fluvial.producers.files.value_changes import find_merged_versions
from fluvial.producers.inference.columns import SampledColumn, encode_values
from fluvial.producers.inference.event_times import is_local, may_be_epochs, names_time, parse_times, rank_time_name
from fluvial.producers.inference.grains import are_dates, name_zone
from fluvial.producers.inference.proposals import (
    UTC_DAYS_NOTE,
    EventTimes,
    FirstView,
    Proposal,
    TableCoverage,
    propose_for_events,
    propose_for_rows,
)
from fluvial.producers.inference.statements import InferredTable, name_table
from fluvial.producers.inference.topics.kinds import COMPACTED, EVENTS, WITH_TOMBSTONES, TopicKind, find_change_format
from fluvial.stream_apps.declare.external import KEY, TIMESTAMP, External, Format, TimeUnit
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic

MAX_FIELDS, MAX_DEPTH = 100, 8
# This share of a path's values decides its type. The other records become dead letters.
MAJORITY = 0.98
_EPOCH = re.compile(rb"-?[0-9]+(\.[0-9]+)?")
_EPOCH_UNITS: tuple[TimeUnit, ...] = ("s", "ms", "us", "ns")
ID_WORDS = frozenset({"id", "uuid", "key", "no", "code", "sku", "zip", "version"})
# Words in the names of measured numbers, of which a sample may have only whole numbers by chance.
_MEASURE_WORDS = frozenset({"amount", "price", "total", "value", "cost", "weight", "temperature", "temp", "rate"})
UNTYPED_NOTE = (
    "these records may not name their logical types: a DATETIME column then looks like a time in UTC, a DATE like a "
    "number, and a DECIMAL like a text. Declare such columns with logical_types="
)


@dataclass(frozen=True, slots=True)
class InferredField:
    """A column of the inferred table. ``texts`` has its value in each sampled record, or None where it is missing."""

    name: str
    path: str
    kind: str
    texts: Sequence[bytes | None] = field(repr=False)
    #: The type that the records declare, if it is more precise than the SQL type in ``kind``.
    exact_type: str | None = None

    @property
    def is_required(self) -> bool:
        """Whether all records have it."""
        return self.texts.count(None) == 0

    @property
    def sql_type(self) -> str:
        """Its type in a SQL table."""
        return self.exact_type or self.kind

    def as_sampled_column(self) -> SampledColumn:
        """Return the field in the form from which keys and views are chosen."""
        return encode_values(
            self.name, self.name if self.path.startswith("$") else self.path, self.sql_type, self.texts
        )


def infer_topic_table(
    source: str,
    name: Format,
    record_format: RecordFormat,
    batches: Sequence[RecordColumns],
    time_zone: str | None,
    cleanup_policy: str | None = None,
) -> InferredTable:
    """Return a table that fits the records of the topic ``source``.

    Raises:
        InferenceError: no record can be decoded, or they have no time.
    """
    documents, keys, timestamps = _decode(source, record_format, batches)
    kind = _find_topic_kind(documents, batches, cleanup_policy)
    notes = [f"{source} seems to have {kind.description}, as {name}"]
    if kind.has_logical_types and name != "avro" and not any(map(is_envelope, documents)):
        notes.append(UNTYPED_NOTE)
    fields = _infer_fields([{PAYLOAD: d[PAYLOAD]} if is_envelope(d) else d for d in documents], notes)
    key_fields = _infer_key_fields(fields, keys)
    has_versions = kind in (COMPACTED, WITH_TOMBSTONES)
    if has_versions:
        fields = list({f.path: f for f in (*fields, *key_fields)}.values())
    if has_versions and not key_fields:
        notes.append(
            "the record keys cannot be decoded, so there is no PRIMARY KEY: declare the columns that they stand for"
        )
    time = _find_field(fields, kind.changed_at, TIMESTAMPTZ) or _choose_time(source, fields, timestamps, notes)
    fields += [] if time in fields else [time]
    record_key = _find_record_key(fields, key_fields)
    fields += [] if record_key is None or record_key in fields else [record_key]
    proposal = _propose(fields, time, timestamps)
    key = record_key.name if record_key else proposal.key
    if record_key is None:
        notes.append(f"the records have no usable keys, so key is {key}: choose the field that most views group by")
    if time_zone is None and (
        local := next((f for f in fields if f.kind == TIMESTAMPTZ and is_local(_as_array(f.texts), AUTO)), None)
    ):
        notes.append(f"{local.path!r} has times without a zone: correct time_zone, or use --timezone")
        time_zone = "UTC"
    paths = {f.name: f.path for f in fields if f.name != f.path}
    external = _with_epoch_units(External(source, name, fields=paths, time_zone=time_zone), fields, notes)
    columns = tuple(
        SqlColumn(f.name, TIMESTAMPTZ if f is time else f.sql_type, is_nullable=f.name not in (key, time.name))
        for f in fields
    )
    # The topic of a table has its name, so that must differ from the source's.
    table_name = f"{name_table(source)}_copy"
    table = SqlTable(table_name, table_name, columns, key, time.name, source=external)
    warning = ""
    if not kind.has_changes:
        view = replace(proposal.view, zone=name_zone(parse_zone(time_zone)) if time_zone else None)
        table = _with_identity(table, proposal, time, notes)
        notes += [UTC_DAYS_NOTE] if view.has_calendar_grain and time_zone is None else []
    elif has_versions and key_fields:
        table = replace(table, key=None, time=None, primary_key=tuple(f.name for f in key_fields))
        view = _count_changes(fields, kind, table)
    else:
        view = _count_changes(fields, kind, table)
        warning = f"The topic has {kind.description}: each change is an event, so sums count a row repeatedly."
    notes += [*view.list_notes(), try_on_sample(table, record_format, batches)]
    return InferredTable(table, view, name_table(source), tuple(notes), warning=warning)


def _propose(fields: Sequence[InferredField], time: InferredField, timestamps: Sequence[int]) -> Proposal:
    columns = [f.as_sampled_column() for f in fields if f is not time]
    times_ms, has_time = parse_times(_as_array(time.texts), AUTO)
    # Only the copier understands some logical types, so Kafka's timestamps stand in for such times.
    if time.path == TIMESTAMP or not has_time.any():
        arrivals = EventTimes(time.name, np.array(timestamps, np.int64), is_arrival=True)
        return propose_for_events(columns, arrivals, TableCoverage.NEWEST)
    timed_columns = [column.select(has_time) for column in columns]
    return propose_for_events(timed_columns, EventTimes(time.name, times_ms[has_time]), TableCoverage.NEWEST)


def _count_changes(fields: Sequence[InferredField], kind: TopicKind, table: SqlTable) -> FirstView:
    """Return a view without a measure, because a sum would count each version of a row."""
    if operation := _find_field(fields, kind.operation, "VARCHAR"):
        return FirstView((operation.name,), time=table.time)
    columns = [f.as_sampled_column() for f in fields if f.is_required]
    return FirstView(propose_for_rows(columns, table.primary_key).groups, time=table.time)


def _with_identity(table: SqlTable, proposal: Proposal, time: InferredField, notes: list[str]) -> SqlTable:
    identity = proposal.identity.names
    notes.append(proposal.identity.note)
    # Each repetition of an event would be a conflict, because Kafka gives it a new timestamp.
    ignores_conflicts = bool(identity) and time.name not in identity and time.path == TIMESTAMP
    if ignores_conflicts:
        notes.append("a repeated record has another timestamp, so on_conflict = 'ignore' keeps only the first of an id")
    return replace(table, identity=identity, ignores_conflicts=ignores_conflicts)


def _find_topic_kind(
    documents: Sequence[dict[str, Any]], batches: Sequence[RecordColumns], cleanup_policy: str | None
) -> TopicKind:
    if (kind := find_change_format(documents)) is not None:
        return kind
    if "compact" in (cleanup_policy or ""):
        return COMPACTED
    has_tombstones = any(((records.value.length < 0) & (records.key.length >= 0)).any() for records in batches)
    return WITH_TOMBSTONES if has_tombstones else EVENTS


def _find_field(fields: Sequence[InferredField], path: str, kind: str) -> InferredField | None:
    """Return the field that all records have at a path, which may be in an envelope."""
    return next((f for f in fields if f.path in (path, f"{PAYLOAD}.{path}") and f.kind == kind and f.is_required), None)


def _decode(
    source: str, record_format: RecordFormat, batches: Sequence[RecordColumns]
) -> tuple[list[dict[str, Any]], list[Any], list[int]]:
    """Return the decoded values, with their decoded record keys and timestamps."""
    documents, keys, timestamps, problem = [], [], [], "it is empty"
    for records in batches:
        decoded, errors = record_format.decode(records)
        rows = np.flatnonzero([document is not None for document in decoded])
        documents += [decoded[row] for row in rows]
        keys += read_keys(records, rows, record_format)
        timestamps += records.timestamp[rows].tolist()
        problem = errors[0].message if errors else problem
    if not documents:
        raise InferenceError(f"no record of {source} can be decoded: {problem}", hint="check its format")
    return documents, keys, timestamps


def _infer_fields(documents: Sequence[dict[str, Any]], notes: list[str]) -> list[InferredField]:
    by_path: dict[str, dict[int, Any]] = defaultdict(dict)
    for row, document in enumerate(documents):
        for path, value in _leaves(document, "", 0):
            by_path[path][row] = value
    frequent = set(sorted(by_path, key=lambda path: -len(by_path[path]))[:MAX_FIELDS])
    if len(by_path) > MAX_FIELDS:
        notes.append(f"{len(by_path) - MAX_FIELDS:,} of the rarest paths are left out")
    fields: list[InferredField] = []
    for path, values in ((path, values) for path, values in by_path.items() if path in frequent):
        if not path.isprintable() or not path or re.search(r"[{}]|^\$", path):
            notes.append(f"{path!r} is left out: a path cannot name it")
        elif (kind := _infer_kind(path, list(values.values()), notes)) is not None:
            texts = [cell_text(values[row]) if row in values else None for row in range(len(documents))]
            if kind not in ("VARCHAR", "VARCHAR[]", "DOUBLE[]"):
                texts = [text or None for text in texts]
            fields.append(
                InferredField(
                    new_field_name(path, [f.name for f in fields]),
                    path,
                    kind,
                    texts,
                    find_exact_type(list(values.values())),
                )
            )
    return fields


def find_exact_type(values: Sequence[Any]) -> str | None:
    """Return the SQL type of values that are all decimals, or all dates."""
    if all(isinstance(value, Decimal) and value.is_finite() for value in values):
        scale = max(0, *(-value.as_tuple().exponent for value in values))
        return f"DECIMAL(38,{scale})" if scale + max(0, *(value.adjusted() for value in values)) < 38 else None
    is_date = all(type(value) is date or (isinstance(value, EncodedTime) and value.kind == "date") for value in values)
    return "DATE" if is_date else None


def _leaves(value: Any, path: str, depth: int) -> Iterator[tuple[str, Any]]:
    if is_object(value) and depth < MAX_DEPTH:
        for name, inner in value.items():
            yield from _leaves(inner, f"{path}.{name}" if depth else name, depth + 1)
    elif value is not None and not is_object(value):
        yield path, value


def _infer_kind(path: str, values: Sequence[Any], notes: list[str]) -> str | None:
    """Return the SQL type of the values at a path, or None if the path is left out."""
    if any(isinstance(value, list) for value in values):
        items = [item for value in values for item in (value if isinstance(value, list) else [value])]
        if any(is_object(item) or isinstance(item, list) for item in items):
            notes.append(f"{path!r} is a list of objects and left out: explode={path!r} makes an event of each")
            return None
        return "DOUBLE[]" if items and all(map(_is_number, items)) else "VARCHAR[]"
    values = [value for value in values if value != ""]
    texts, words = [cell_text(value) for value in values], set(split_words(path))
    if not values:
        return "VARCHAR"
    if any(isinstance(value, bytes) for value in values) and not all(map(_is_text, texts)):
        notes.append(f"{path!r} has bytes that are no text, and is left out")
        return None
    if all(isinstance(value, EncodedTime) for value in values):
        return "VARCHAR" if values[0].kind == "time of day" else TIMESTAMPTZ
    if _most(isinstance(value, bool) for value in values):
        return "BOOLEAN"
    is_numeric = _most(map(_is_number, values))
    has_numbers = is_numeric or _most(_has_only_digits(text) for text in texts)
    numbers = pa.array([text for text in texts if _has_only_digits(text)], pa.large_string())
    if (not has_numbers or may_be_epochs(path, numbers)) and _is_time(path, values, texts, notes):
        return TIMESTAMPTZ
    is_written = all(isinstance(value, str | int | float) for value in values)
    if is_written and (is_version := find_merged_versions(path, pa.array(texts))).any():
        version = texts[is_version.argmax()].decode(errors="replace")
        notes.append(f"{path!r} stays a text, because {version!r} would lose its last zero as a number")
        return "VARCHAR"
    if is_numeric:
        return _infer_number_kind(path, [value for value in values if _is_number(value)], notes)
    strings = [text.decode(errors="replace") for text in texts]
    is_quoted_measure = not words & ID_WORDS and (words & _MEASURE_WORDS or any("." in text for text in strings))
    return "DOUBLE" if is_quoted_measure and _most(hold_numbers([text], ()) for text in strings) else "VARCHAR"


def _infer_number_kind(path: str, numbers: Sequence[Any], notes: list[str]) -> str:
    words = set(split_words(path))
    if any(map(_is_rounded_by_double, numbers)):
        is_whole = all(cell_text(number).lstrip(b"-").isdigit() for number in numbers)
        if not is_whole:
            notes.append(f"{path!r} has more digits than a double: as VARCHAR, it would keep all of them")
    elif words & ID_WORDS:  # pandas writes ids as 14620.0
        is_whole = all(float(number).is_integer() for number in numbers if not isinstance(number, int))
    else:
        is_whole = all(isinstance(number, int) for number in numbers) and not words & _MEASURE_WORDS
    if not is_whole:
        return "DOUBLE"
    return "BIGINT" if all(abs(number) < 2**63 for number in numbers) else "VARCHAR"


def _is_rounded_by_double(number: float | Decimal) -> bool:
    if isinstance(number, Decimal):
        return number.is_finite() and Decimal(str(float(number))) != number
    return isinstance(number, int) and abs(number) > MAX_EXACT_DOUBLE


def _is_time(path: str, values: Sequence[Any], texts: Sequence[bytes], notes: list[str]) -> bool:
    if all(isinstance(value, date) for value in values):
        return True
    cells = _as_array(texts)
    _, is_time = parse_times(cells, AUTO)
    if (find_matches(cells, AMBIGUOUS_DATE) & ~is_time).any():
        notes.append(f'{path!r} may be a date: make it a timestamp, with time_format="day-first" or "month-first"')
        return False
    return _most(is_time)


def _as_array(texts: Sequence[bytes | None]) -> pa.Array:
    return pa.array([None if text is None else text.decode(errors="replace") for text in texts], pa.large_string())


def _rank_time(time: InferredField) -> tuple[bool, ...]:
    times_ms, _ = parse_times(_as_array(time.texts), AUTO)
    return len(set(time.texts)) > 1, not are_dates(times_ms), *rank_time_name(time.path), names_time(time.path)


def _choose_time(
    source: str, fields: Sequence[InferredField], timestamps: Sequence[int], notes: list[str]
) -> InferredField:
    times = [f for f in fields if f.kind == TIMESTAMPTZ and _most(text is not None for text in f.texts)]
    if times:
        time = max(times, key=_rank_time)
        if others := [f.name for f in times if f is not time]:
            notes.append(f"event_time is {time.name}; it could also be {', '.join(others)}")
        return time
    if min(timestamps) < 0:
        raise InferenceError(
            f"the records of {source} have no timestamps, and no field that is clearly a time",
            hint="write the declaration yourself, with time_format= or time_unit=: docs/ingest.md#read-an-existing-kafka-topic",
        )
    notes.append("no field is clearly a time, so event_time is the timestamp of the Kafka record")
    return InferredField(
        new_field_name("event_time", [f.name for f in fields]),
        TIMESTAMP,
        TIMESTAMPTZ,
        [b"%d" % ms for ms in timestamps],
    )


def _with_epoch_units(source: External, fields: Sequence[InferredField], notes: list[str]) -> External:
    """Declare the unit of each column of epoch numbers, so that a time near 1970 is not read in another one."""
    units: dict[str, TimeUnit] = {}
    for time in fields:
        texts = [text for text in time.texts if text]
        if time.kind != TIMESTAMPTZ or time.path == TIMESTAMP or not all(map(_EPOCH.fullmatch, texts)):
            continue
        if not _most(parse_times(_as_array(texts), None)[1]):  # dates without separators
            return source
        shown = Counter(_EPOCH_UNITS[bisect(SIZES, abs(float(text)))] for text in texts)
        units[time.path] = max(shown, key=shown.__getitem__)
        if others := shown.total() - shown[units[time.path]]:
            notes.append(
                f"{time.path!r} is read in {units[time.path]}, but {others:,} of its values look like another unit"
            )
    if len(set(units.values())) == 1:
        return replace(source, time_unit=next(iter(units.values())))
    return replace(source, logical_types=units)


def _infer_key_fields(fields: Sequence[InferredField], keys: Sequence[Any]) -> list[InferredField]:
    """Return a field for each part of the record keys, with a type in which different keys stay different."""
    by_path = {f.path: f for f in fields}
    key_fields: list[InferredField] = []
    for path, values in _find_key_columns(keys, {f.path: f.texts for f in fields}).items():
        texts = list(map(cell_text, values))
        known = by_path.get(path)
        is_whole = all(type(value) is int and abs(value) < 2**63 for value in values)
        kind = "BIGINT" if is_whole else "VARCHAR"
        if known is None:
            name = "record_key" if path in (KEY, f"{KEY}.value") else path.removeprefix(f"{KEY}.")
            known = InferredField(new_field_name(name, [f.name for f in (*fields, *key_fields)]), path, kind, texts)
        key_fields.append(replace(known, kind=kind) if known.kind == "DOUBLE" else known)
    return key_fields


def _find_record_key(fields: Sequence[InferredField], key_fields: Sequence[InferredField]) -> InferredField | None:
    """Return the first part of the record keys that a table can have as its key."""
    candidates = [f for f in fields if f.kind in ("VARCHAR", "BIGINT") and _most(map(bool, f.texts))]
    return next((part for part in key_fields if part in candidates or part.path.startswith(KEY)), None)


def try_on_sample(table: SqlTable, record_format: RecordFormat, batches: Sequence[RecordColumns]) -> str:
    """Return a note that says how many records fit a table."""
    converter = Converter(table_topic(table), table_schema(table), record_format, 0)
    errors = [error for records in batches for error in converter.convert(records).errors]
    total = sum(int((records.value.length >= 0).sum()) for records in batches)
    if not errors:
        return f"all {total:,} sampled records fit"
    return f"{len(errors):,} of {total:,} sampled records would become dead letters, such as: {errors[0].message}"


def _most(flags: Any) -> bool:
    given = list(flags)
    return bool(sum(given) >= MAJORITY * len(given))


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | Decimal) and not isinstance(value, bool | EncodedTime)


def _has_only_digits(text: bytes) -> bool:
    return text.replace(b".", b"").isdigit()


def _is_text(data: bytes) -> bool:
    return "\ufffd" not in data.decode(errors="replace")


def _find_key_columns(keys: Sequence[Any], columns: Mapping[str, Sequence[bytes | None]]) -> dict[str, list[Any]]:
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
