"""Finds each field of an event in the records of an external topic, and converts its values to a column.

The declaration gives a field a constant, a path such as ``a.b``, or a "template": a text with paths in braces. A path can also
name metadata of the record, such as its key or a header. The option ``where`` selects records by the values at some paths.

The "cells" of a document are its texts at the paths that are read. A "typed time" is a value that the record's schema declares as
a time; a "wall-clock time" is one without a zone.
"""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.change_fields import CHANGE_TYPES, UNCHANGED
from fluvial.base.formats.avro.sql_types import ORIGIN_TYPES, RECORD_TIME
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.arrow import UTC_MS, spans_to_binary
from fluvial.base.formats.columnar.arrow_columns import mask_of
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import I64, Column, Longs, Mask, RecordColumns, RowError, Spans, is_null
from fluvial.base.formats.record_batches import header_values
from fluvial.errors import PipelineError
from fluvial.producers.convert.json_scanner import LIST, NESTED_LIST, OBJECT
from fluvial.producers.convert.sql_columns import convert_field, select_nulls
from fluvial.producers.convert.time_formats import AUTO, TimePatternError, check_format
from fluvial.producers.convert.times import ISO_ADVICE, NO_ZONE, TimeRules, parse_zone
from fluvial.producers.event_topics import EventField, event_fields
from fluvial.producers.external.cells import Cells, TypedTime, cell_text, find_value
from fluvial.producers.external.envelopes import DELETING_OPERATIONS, WRITING_OPERATIONS
from fluvial.producers.external.logical_types import DECIMAL, DECLARED_NAMES, EncodedTime, LogicalType
from fluvial.producers.files.rejections import Cause, InvalidRow, InvalidRows, quoted
from fluvial.producers.gateway.validation import MAX_KEY_BYTES, check_table_rows
from fluvial.stream_apps.declare.external import (
    HEADERS,
    KEY,
    METRIC,
    OFFSET,
    PARTITION,
    TIMESTAMP,
    UNIT,
    VALUE,
    template_parts,
)
from fluvial.stream_apps.declare.topics import Topic

VALIDATE = "validate"
MISSING_FIELD, INVALID_FIELD = "MissingField", "InvalidField"
# With ``values``, each measure is a document of its own, which has it under these names.
MEASURE_PATHS = {METRIC: "$metric", VALUE: "$value", UNIT: "$unit"}
# A double has every integer up to this one.
MAX_EXACT_DOUBLE = 2**53


@dataclass(frozen=True, slots=True)
class Documents:
    """The n documents of a batch, each of which may become an event.

    Attributes:
        row: for each document, the index of its record in ``records``.
        cells: the texts at the paths that are read.
        decoded: the documents as dicts; empty if the JSON scanner has found the cells without decoding.
        are_values_selected: whether ``where`` has already been applied to the values, and only remains for keys and headers.
    """

    records: RecordColumns
    row: I64
    cells: Cells
    decoded: Sequence[Any] = ()
    are_values_selected: bool = False


@dataclass(frozen=True, slots=True)
class _Source:
    """Where a field gets its values. ``label`` names the field in messages.

    ``parts`` alternate between literal texts and paths, beginning with a text. Without any parts, the field has its default.
    """

    field: EventField
    parts: tuple[str, ...]
    label: str

    @property
    def only_path(self) -> str | None:
        """The path, if the field reads exactly one and adds no text; otherwise None."""
        return self.parts[1] if len(self.parts) == 3 and not self.parts[0] + self.parts[2] else None


class FieldMapping:
    """Maps the documents of one external topic to the fields of its events.

    Attributes:
        fields: the fields of the resulting event.
        table: the keys and constraints of the table; None if the event has an Avro schema of its own.
        is_changing: whether the table has a primary key.
        has_change_fields: whether the schema has the hidden fields of changes (`CHANGE_TYPES`). The schema of an existing copy,
            which an audit converts again, may lack them.
        needs_decoded: whether a field takes values for which cells have no form, such as objects.
        paths: the paths that are read from the values of records, in the order of `Cells`.
        declared_paths: the paths that the declaration names.
        logical_types: the logical types that the declaration names, by path.

    Raises:
        PipelineError: the declaration cannot work.
    """

    def __init__(
        self, topic: Topic, schema: Mapping[str, Any], unread: Collection[str] = (), templates: Collection[str] = ()
    ) -> None:
        """``unread`` are fields that get their default. ``templates`` are those that `fill_template` will be asked for."""
        assert topic.source is not None
        self._topic, self._external = topic, topic.source
        self.fields = event_fields(schema)
        self.table = TableRules.of(schema)
        self.is_changing = self.table is not None and bool(self.table.primary_key)
        self.has_change_fields = self.table is not None and UNCHANGED in self.table.types
        self.needs_decoded = any(map(_takes_decoded, self.fields))
        self._rules = self._time_rules()
        self._sources = [self._find_source(field, unread) for field in self.fields]
        paths = [*(path for source in self._sources for path in source.parts[1::2]), *self._external.where]
        self.declared_paths = tuple(dict.fromkeys(path for path in paths if not _is_metadata(path)))
        paths += [path for template in templates for path in template_parts(template)[1::2]]
        self.paths = tuple(dict.fromkeys(path for path in paths if not _is_metadata(path)))
        self._check_option_paths()
        self.logical_types = self._parse_logical_types()
        self._accepted = {
            path: [cell_text(one) for one in (given if isinstance(given, list | tuple) else [given])]
            for path, given in self._external.where.items()
        }
        for source in self._sources:
            if source.field.name in self._external.constants and source.parts:
                self._check_constant(source)

    def select(self, documents: Documents) -> Mask:
        """Return which documents pass ``where``."""
        is_selected = np.ones(len(documents.row), np.bool_)
        for path, texts in self._accepted.items():
            if documents.are_values_selected and not _is_metadata(path):
                continue
            accepted = pa.array(texts, pa.binary())
            matches = mask_of(pc.is_in(self._texts(documents, path), accepted))
            if (as_numbers := self._with_times_as(documents, path, _as_number)) is not documents:
                matches |= mask_of(pc.is_in(self._texts(as_numbers, path), accepted))
            if not _is_metadata(path):  # a tombstone has no values
                matches |= documents.records.value.length[documents.row] < 0
            is_selected &= matches
        return is_selected

    def accepts(self, path: str, value: Any) -> bool:
        """Return whether one value passes ``where``."""
        accepted = self._accepted[path]
        return value is not None and (cell_text(value) in accepted or _as_number(value) in accepted)

    def convert(self, documents: Documents, is_selected: Mask) -> tuple[dict[str, Column], list[RowError]]:
        """Return a row for each document, and the first error of each record that has an invalid selected document."""
        columns: dict[str, Column] = {}
        errors: dict[int, RowError] = {}
        for source in self._sources:
            invalid = InvalidRows(len(documents.row))
            if _takes_decoded(source.field) and source.only_path in self.paths:
                cells = [find_value(document, source.parts[1]) for document in documents.decoded]
            else:
                cells = self._read(self._with_times_for(documents, source), source, invalid)
            columns[source.field.name] = self._convert_field(documents, cells, source, invalid)
            for document in np.flatnonzero(~invalid.good & is_selected).tolist():
                if (row := int(documents.row[document])) not in errors:
                    cell = None if isinstance(cells, list) else cells[document].as_py()
                    errors[row] = _describe_error(row, source, invalid.row(document), cell)
        if self.table is not None:
            errors = self._check_table(self.table, documents, columns, is_selected) | errors
            columns = self.table.split_time(columns) | {RECORD_TIME: longs(documents.records.timestamp[documents.row])}
        return columns, list(errors.values())

    def find_key_paths(self) -> dict[str, str]:
        """Return the paths in values from which a changing table gets its primary key, each with its column."""
        primary_key = () if self.table is None else self.table.primary_key
        sources = [source for source in self._sources if source.field.name in primary_key]
        return {path: source.field.name for source in sources for path in source.parts[1::2] if path in self.paths}

    def find_columns_by_path(self) -> dict[str, list[str]]:
        """Return the declared columns that read each path in values."""
        columns: dict[str, list[str]] = {}
        for source in self._sources:
            for path in source.parts[1::2]:
                if path in self.paths and not source.field.name.startswith("__"):
                    columns.setdefault(path, []).append(source.field.name)
        return columns

    def list_defaults(self) -> dict[str, str]:
        """Return the ``DEFAULT`` of columns in the form of the option ``defaults``. A path that several columns read has none."""
        defaults = {}
        for source in self._sources:
            default = source.field.sql_default
            if default is not None and self.find_columns_by_path().get(source.only_path or "") == [source.field.name]:
                defaults[source.parts[1]] = default if isinstance(default, str) else json.dumps(default)
        return defaults

    def can_inherit(self, names: Collection[str]) -> bool:
        """Return whether columns can keep their stored values if a change omits their path: each reads only that one path."""
        sources = (source for source in self._sources if source.field.name in names)
        return self.has_change_fields and all(len(source.parts[1::2]) == 1 for source in sources)

    def fill_template(self, documents: Documents, template: str) -> list[bytes | None]:
        """Return the text of a path, or of a text with paths in braces, for each document."""
        source = _Source(EventField(template, "text"), tuple(template_parts(template)), template)
        return list(self._read(documents, source, InvalidRows(len(documents.row))).to_pylist())

    def describe(self, name: str) -> str:
        """Return the name of a field, with its path if that differs."""
        return next(source.label for source in self._sources if source.field.name == name)

    def find_taken_as_utc(self, documents: Documents) -> frozenset[str]:
        """Return the fields that have wall-clock times for which the declaration has no zone."""
        return frozenset(
            source.field.name
            for source in self._sources
            if source.field.kind == "time"
            and (source.field.sql_type is None or source.field.sql_type.name != "TIMESTAMP")
            and self._rules.zone is None
            and any(map(_is_wall_clock, self._typed_times(documents, source.only_path)))
        )

    def _check_table(
        self, table: TableRules, documents: Documents, columns: Mapping[str, Column], is_selected: Mask
    ) -> dict[int, RowError]:
        invalid = InvalidRows(len(documents.row))
        check_table_rows(table, columns, invalid)
        sources = {source.field.name: source for source in self._sources}
        errors = {}
        for document in np.flatnonzero(~invalid.good & is_selected).tolist():
            row = int(documents.row[document])
            fault = invalid.row(document)
            errors[row] = _describe_error(row, sources[fault.field], fault, None)
        return errors

    def _check_option_paths(self) -> None:
        for option in ("logical_types", "aliases", "defaults"):
            for path in getattr(self._external, option):
                if path not in self.paths and self._external.values is None:
                    choices = ", ".join(self.find_columns_by_path())
                    raise self._refusal(f"{option} has {path}, which no field reads", f"use one of {choices}")

    def _parse_logical_types(self) -> dict[str, LogicalType]:
        types = {}
        for path, name in self._external.logical_types.items():
            try:
                types[path] = LogicalType.parse(name)
            except ValueError as e:
                choices = ", ".join(DECLARED_NAMES).replace(DECIMAL, f"{DECIMAL}(SCALE)")
                raise self._refusal(f"{path}: {e}", f"use one of {choices}") from None
        return types

    def _typed_times(self, documents: Documents, path: str | None) -> Collection[TypedTime]:
        return documents.cells.times.get(self.paths.index(path), {}).values() if path in self.paths else ()

    def _with_times_as(self, documents: Documents, path: str | None, write: Callable[[TypedTime], bytes]) -> Documents:
        if not self._typed_times(documents, path):
            return documents
        return replace(documents, cells=documents.cells.with_times_as(self.paths.index(path), write))

    def _with_times_for(self, documents: Documents, source: _Source) -> Documents:
        """Return documents whose typed times have the form that a field needs."""
        if source.field.kind in ("integer", "number", "numbers"):
            return self._with_times_as(documents, source.only_path, _as_number)
        if source.field.kind == "time" and self._rules.zone is None:
            return self._with_times_as(documents, source.only_path, self._as_time_without_zone)
        if source.field.kind in ("time", "typed") and self._external.nulls:
            return self._with_times_as(documents, source.only_path, self._as_time)
        return documents

    def _as_time(self, value: TypedTime) -> bytes:
        """Return a typed time as ISO 8601, or as its number if ``nulls`` names that, such as 0 for MySQL's zero date."""
        number = _as_number(value)
        return number if number.decode() in self._external.nulls else cell_text(value)

    def _as_time_without_zone(self, value: TypedTime) -> bytes:
        """Return a typed time if no zone is declared. A wall-clock time is taken as UTC, which is right for a database in UTC."""
        text = self._as_time(value)
        return text + b"Z" if _is_wall_clock(value) and b":" in text else text

    def _convert_field(self, documents: Documents, cells: pa.Array, source: _Source, invalid: InvalidRows) -> Column:
        field = source.field
        if field.kind != "time" or not self._rules.only_format or not self._typed_times(documents, source.only_path):
            return self._convert_cells(cells, field, self._rules, invalid)
        # ``time_format`` describes the texts of the source, but typed times are ISO 8601 here.
        is_typed = documents.cells.is_typed_time(self.paths.index(source.only_path))
        times = Longs(np.zeros(len(cells), np.int64), np.zeros(len(cells), np.bool_))
        for is_chosen, rules in ((is_typed, replace(self._rules, time_format=AUTO)), (~is_typed, self._rules)):
            faults = InvalidRows(len(cells))
            part = self._convert_cells(cells, field, rules, faults)
            assert isinstance(part, Longs)
            times.values[is_chosen] = part.values[is_chosen]
            times.valid[is_chosen] = part.valid[is_chosen]
            for row in np.flatnonzero(is_chosen & ~faults.good).tolist():
                invalid.mark_as(row, faults.row(row))
        return times

    def _time_rules(self) -> TimeRules:
        external = self._external
        try:
            zone = None if external.time_zone is None else parse_zone(external.time_zone)
            return TimeRules(zone, external.time_unit, check_format(external.time_format or AUTO))
        except (ValueError, TimePatternError) as e:
            raise self._refusal(str(e), "correct time_zone or time_format") from None

    def _find_source(self, field: EventField, unread: Collection[str]) -> _Source:
        external, name = self._external, field.name
        if field.kind == "unsupported":
            hint = "use strings, enums, numbers, booleans, timestamps, and arrays of strings or doubles"
            raise self._refusal(f"field {name} has a type that cannot be converted", hint)
        if name == self._topic.event_time and self.table is None:  # it may be declared as a plain long
            field = replace(field, kind="time", per_second=1_000)
        if name in unread:
            return _Source(field, (), name)
        if name in external.constants:
            return _Source(field, (cell_text(external.constants[name]).decode(),), name)
        if name in external.fields:
            text = external.fields[name]
            return _Source(field, tuple(template_parts(text)), name if text == name else f"{name} ({text})")
        if external.values is not None and name in MEASURE_PATHS and (name != UNIT or external.units):
            return _Source(field, ("", MEASURE_PATHS[name], ""), f"{name} (in {external.values or 'the record'})")
        return _Source(field, ("", name, ""), name)

    def _check_constant(self, source: _Source) -> None:
        invalid = InvalidRows(1)
        self._convert_cells(pa.array(source.parts, pa.binary()), source.field, self._rules, invalid)
        if not invalid.good[0]:
            raise self._refusal(f"the constant {invalid.reason(0)}", "give a value of the field's type")

    def _refusal(self, problem: str, hint: str) -> PipelineError:
        return PipelineError(f"the source of topic {self._topic.name}: {problem}", hint=hint)

    def _read(self, documents: Documents, source: _Source, invalid: InvalidRows) -> pa.Array:
        """Return the cells of a field, and mark those of the wrong shape."""
        n, field, only_path = len(documents.row), source.field, source.only_path
        if not source.parts:
            return pa.nulls(n, pa.binary())
        takes_list = field.kind in ("texts", "numbers") and only_path in self.paths
        for path in source.parts[1::2]:
            if path in self.paths:
                shape = documents.cells.shape[self.paths.index(path)]
                invalid.mark(shape == OBJECT, "an object; name one of its values")
                invalid.mark(shape == NESTED_LIST, "a list of objects or lists")
                if not takes_list:
                    invalid.mark(shape == LIST, f"a list; {path}.0 is its first item")
        if takes_list:
            lists = documents.cells.lists(self.paths.index(only_path))
            return pa.LargeListArray.from_arrays(pa.array(lists.offsets), spans_to_binary(lists.items))
        if only_path == TIMESTAMP and field.kind == "time":
            return _timestamps(documents).cast(UTC_MS)
        if only_path is not None:
            return self._texts(documents, only_path)
        parts = [
            self._texts(documents, part) if i % 2 else pa.repeat(pa.scalar(part.encode()), n)
            for i, part in enumerate(source.parts)
        ]
        return pc.binary_join_element_wise(*parts, pa.scalar(b""))

    def _texts(self, documents: Documents, path: str) -> pa.Array:
        records, row = documents.records, documents.row
        if path in self.paths:
            return spans_to_binary(documents.cells.scalars(self.paths.index(path)))
        if path == KEY:
            return spans_to_binary(records.key.take(row))
        if path.startswith(HEADERS):
            values = header_values(records, path.removeprefix(HEADERS))
            return pa.nulls(len(row), pa.binary()) if values is None else spans_to_binary(values.take(row))
        if path == TIMESTAMP:
            numbers = _timestamps(documents)
        else:
            numbers = pa.array(records.offset[row] if path == OFFSET else np.full(len(row), records.partition))
        return numbers.cast(pa.string()).cast(pa.binary())

    def _convert_cells(self, cells: pa.Array, field: EventField, rules: TimeRules, invalid: InvalidRows) -> Column:
        if self.table is not None and field.name == self.table.deleted:
            cells = _read_operations(cells)
        nulls = () if field.name in ORIGIN_TYPES or field.name in CHANGE_TYPES else self._external.nulls
        column = convert_field(cells, field, rules, select_nulls(nulls, field, self.table), invalid, field.name)
        if self.table is not None:
            return column
        if field.name in (self._topic.key, self._topic.event_time):
            invalid.mark(is_null(column), f"{field.name}: missing", cause=Cause.MISSING)
        if field.name == self._topic.key and isinstance(column, Spans):
            invalid.mark(column.length == 0, f"{field.name}: empty")
            invalid.mark(column.length > MAX_KEY_BYTES, f"{field.name}: more than {MAX_KEY_BYTES:,} bytes")
        return column


def _takes_decoded(field: EventField) -> bool:
    return field.sql_type is not None and (bool(field.sql_type.members) or field.sql_type.name in ("JSON", "BLOB"))


def _read_operations(cells: pa.Array) -> pa.Array:
    """Return cells with true for a word such as "delete", and false for one such as "update"."""
    for words, truth in ((DELETING_OPERATIONS, b"true"), (WRITING_OPERATIONS, b"false")):
        spellings = [spell(word) for word in words for spell in (str.lower, str.upper, str.title)]
        cells = pc.if_else(pc.is_in(cells, pa.array(spellings, cells.type)), pa.scalar(truth, cells.type), cells)
    return cells


def _as_number(value: TypedTime) -> bytes:
    return b"%d" % value if isinstance(value, EncodedTime) else cell_text(value)


def _is_wall_clock(value: TypedTime) -> bool:
    return isinstance(value, EncodedTime) and value.kind == "wall clock"


def _is_metadata(path: str) -> bool:
    return path in (KEY, TIMESTAMP, PARTITION, OFFSET) or path.startswith(HEADERS)


def _timestamps(documents: Documents) -> pa.Array:
    """Return the timestamps of the records; Kafka has −1 for none."""
    timestamps = documents.records.timestamp[documents.row]
    return pa.array(timestamps, mask=timestamps < 0)


def _describe_error(row: int, source: _Source, fault: InvalidRow, cell: object) -> RowError:
    if fault.cause is Cause.MISSING:
        return RowError(row, VALIDATE, MISSING_FIELD, f"field {source.label} is missing or null")
    reason = fault.reason.removeprefix(f"{source.field.name}: ").replace(
        NO_ZONE, "a time without a zone (set time_zone)"
    )
    reason = reason.replace(ISO_ADVICE, "declare its unit with logical_types or time_unit")
    # Texts may be long or private, and their reasons need no example.
    if isinstance(cell, bytes) and '"' not in reason and (source.field.kind != "text" or source.field.symbols):
        reason += f": {quoted(cell.decode(errors='replace'))}"
    return RowError(row, VALIDATE, INVALID_FIELD, f"field {source.label}: {reason}")
