"""Infers a SQL table for files, with its types, time and keys, a first view, and the options that their import needs.

`fluvial infer` uses `infer_table`. An import uses `suggest_table` and `describe_content` for the hints of its errors. A
``request`` has the options of an import, and a ``path`` is the name of a column in the files. Rows with a time become a table of
events. Other rows get a primary key if a column is clearly their id.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.columnar.records import I64
from fluvial.producers.convert.time_formats import AUTO, SPREADSHEET
from fluvial.producers.convert.times import parse_zone
from fluvial.producers.convert.values import DEFAULT_NULLS
from fluvial.producers.files.column_names import new_field_name
from fluvial.producers.files.import_plan import EVENT_TIME, ImportRequest
from fluvial.producers.files.source_files import ImportFileError, SourceFile
from fluvial.producers.files.table_columns import find_symbols, match_columns, remove_symbol
from fluvial.producers.files.value_changes import NULL_MARKERS
from fluvial.producers.inference.columns import NULL, SampledColumn
from fluvial.producers.inference.event_times import is_local
from fluvial.producers.inference.files.column_types import choose_type, explain_type, read_numbers
from fluvial.producers.inference.files.file_columns import FileColumn, read_columns
from fluvial.producers.inference.files.notation import DecimalChoice, choose_date_order, choose_decimal, choose_nulls
from fluvial.producers.inference.files.times import (
    ASSUMED_UTC,
    UNKNOWN_ZONE,
    TimeChoice,
    TimeNeed,
    choose_time,
    find_untimed_rows,
    read_times,
)
from fluvial.producers.inference.grains import name_zone
from fluvial.producers.inference.identities import choose_primary_key, lists_entities
from fluvial.producers.inference.labels import list_labels
from fluvial.producers.inference.measures import choose_main_column
from fluvial.producers.inference.proposals import (
    UTC_DAYS_NOTE,
    EventTimes,
    FirstView,
    TableCoverage,
    propose_for_events,
    propose_for_rows,
)
from fluvial.producers.inference.statements import InferredTable, format_table
from fluvial.producers.inference.vocabulary import BIRTH_WORDS, mentions
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable


@dataclass(frozen=True, slots=True)
class FileContent:
    """What the rows of some files have shown, before a key and a view are chosen.

    Attributes:
        time: how the time of the rows is read, or None if they have none.
        columns: all other columns, with only the rows that have a time.
        times_ms: the time of each of these rows.
        request: the user's options, together with the format of times and the decimal separator that were chosen.
        notes: sentences about what the files do not prove.
    """

    time: TimeChoice | None
    columns: Sequence[SampledColumn]
    times_ms: I64
    request: ImportRequest
    notes: Sequence[str]


def describe_content(sources: Sequence[SourceFile], request: ImportRequest) -> FileContent:
    """Return the time and the other columns of some files.

    Raises:
        ImportFileError: they have no rows.
    """
    return _Inference(sources, request, TimeNeed.REQUIRED).describe()


def suggest_table(name: str, sources: Sequence[SourceFile], request: ImportRequest) -> str:
    """Return the paragraphs of a hint with a table for these files; none if they have no rows."""
    try:
        inferred = infer_table(name, sources, request)
    except ImportFileError:
        return ""
    options = f" with {' '.join(inferred.options)}" if inferred.options else ""
    notes = "".join(f"{note}\n" for note in inferred.notes)
    return (
        f"\n\nOr add this table to a .sql file:\n\n{format_table(inferred.table)}\n{notes}"
        f"Check its types and keys, run `fluvial up FILE` or `fluvial apply`, and import again{options}"
    )


def infer_table(name: str, sources: Sequence[SourceFile], request: ImportRequest) -> InferredTable:
    """Return a table that holds all values of these files. What can be read in several ways stays a text.

    Raises:
        ImportFileError: they have no rows.
    """
    return _Inference(sources, request, TimeNeed.OPTIONAL).infer(name)


class _Inference:
    """Makes one decision after another. ``_request`` has the user's options and those decided so far."""

    def __init__(self, sources: Sequence[SourceFile], request: ImportRequest, need: TimeNeed) -> None:
        self._sources = sources
        self._given = request
        self._request = request
        self._notes: list[str] = []
        self._file_columns = read_columns(sources, self._notes)
        # The keys are what --map would name as the source of each column.
        self._table_columns: dict[str, SqlColumn] = {}
        self._time = self._choose_time(need)
        values = self._list_values()
        self._types = self._choose_types(values, self._time)
        for path, sql_type in self._types.items():
            self._add_column(path, path, sql_type)
        self._others = [
            _sample_column(column, values[path], self._table_columns[path], self._request)
            for path, column in self._file_columns.items()
            if self._time is None or path not in self._time.columns
        ]

    def describe(self) -> FileContent:
        if self._time is None:
            return FileContent(None, [], np.zeros(0, np.int64), self._request, self._notes)
        return FileContent(self._time, *self._select_timed_rows(self._others, self._time), self._request, self._notes)

    def infer(self, name: str) -> InferredTable:
        time = self._time
        types = self._types
        others = self._others
        table = SqlTable(name, name, ())
        key = choose_primary_key(list_labels(others), name)
        is_date = time is not None and [types[path] for path in time.columns] == ["DATE"]
        # In a list of customers, a mere date is an attribute. With a measure, it may be the list of one day.
        is_attribute = is_date and key is not None and lists_entities(name) and choose_main_column(others) is None
        if time is None or is_attribute or (is_date and mentions(time.columns[0], BIRTH_WORDS)):
            table, view = self._propose_untimed_table(table, others, key)
        else:
            table, view = self._propose_event_table(table, others, time)
        options = tuple(self._list_options(types, time if table.time and not is_date else None))
        notes = tuple(
            "".join(c if c.isprintable() else " " for c in note) for note in (*self._notes, *view.list_notes())
        )
        return InferredTable(replace(table, columns=tuple(self._table_columns.values())), view, name, notes, options)

    def _choose_time(self, need: TimeNeed) -> TimeChoice | None:
        request, columns = self._request, self._file_columns
        order = None if request.times.only_format else choose_date_order(list(columns.values()), request.nulls)
        time = choose_time(columns, self._sources, request, order, need, self._notes)
        time_format = order or request.times.time_format
        # One format serves all columns. An order of dates also accepts ISO 8601, but no epoch numbers.
        if time and (not order or time.time_format != AUTO or find_untimed_rows(columns, time.columns, order).any()):
            time_format = time.time_format
        self._request = replace(request, times=replace(request.times, time_format=time_format))
        return time

    def _list_values(self) -> dict[str, pa.Array]:
        """Return the different texts of each column, without nulls and symbols."""
        values = {path: column.list_values(self._request.nulls) for path, column in self._file_columns.items()}
        symbols = find_symbols(self._sources[0])
        return values | {path: remove_symbol(values[path], symbols[path]) for path in symbols.keys() & values.keys()}

    def _choose_types(self, values: Mapping[str, pa.Array], time: TimeChoice | None) -> dict[str, str]:
        columns = self._file_columns
        other_paths = [path for path in columns if time is None or path not in time.columns]
        texts = {path: values[path] for path in other_paths if pa.string() in columns[path].arrow_types}
        numbers = DecimalChoice(self._given.decimal) if self._given.decimal else choose_decimal(texts, self._notes)
        self._request = replace(self._request, decimal=numbers.decimal)
        used_nulls = sorted(
            {text for column in columns.values() for text in column.find_texts(self._given.nulls) if text}
        )
        types = dict.fromkeys(columns, "VARCHAR")
        for path, column in columns.items():
            if path in numbers.ambiguous_paths:
                continue
            types[path] = choose_type(column, values[path], self._request)
            if path in other_paths and (note := explain_type(path, values[path], types[path], used_nulls)):
                self._notes.append(note)
        return types

    def _propose_event_table(
        self, table: SqlTable, columns: Sequence[SampledColumn], time: TimeChoice
    ) -> tuple[SqlTable, FirstView]:
        time_source = ",".join(time.columns)
        if time_source not in self._table_columns:
            self._add_column(time_source, EVENT_TIME, TIMESTAMPTZ)
        # Dates stay dates, which need no zone.
        is_date = self._table_columns[time_source].type == "DATE"
        time_name = self._require(time_source, "DATE" if is_date else TIMESTAMPTZ)
        timed_columns, times_ms = self._select_timed_rows(columns, time)
        proposal = propose_for_events(timed_columns, EventTimes(time_name, times_ms), TableCoverage.WHOLE)
        for column in columns:
            if column.name == proposal.key:
                self._require(column.path, column.type)
        self._notes.append(proposal.identity.note)
        table = replace(table, key=proposal.key, time=time_name, identity=proposal.identity.names)
        if is_date:
            return table, proposal.view
        view = replace(proposal.view, zone=self._name_view_zone(time))
        if view.has_calendar_grain and view.zone is None and self._given.times.zone is None:
            self._notes.append(UTC_DAYS_NOTE)
        return table, view

    def _propose_untimed_table(
        self, table: SqlTable, columns: Sequence[SampledColumn], key: SampledColumn | None
    ) -> tuple[SqlTable, FirstView]:
        if key is not None:
            table = replace(table, primary_key=(key.name,))
            self._notes.append(f"{key.path} is the primary key: rows that share it replace each other.")
        else:
            unique = next((label.name for label in list_labels(columns) if label.is_unique), None)
            advice = f" If a later row with the same {unique} should replace a row, make that the PRIMARY KEY."
            self._notes.append(
                "No column is known to identify a row, so a file that is imported twice counts twice."
                + (advice if unique else "")
            )
        return table, propose_for_rows(columns, table.primary_key)

    def _select_timed_rows(self, columns: Sequence[SampledColumn], time: TimeChoice) -> tuple[list[SampledColumn], I64]:
        times_ms, has_time = read_times(self._file_columns, time.columns, time.time_format)
        timed_columns = list(columns) if has_time.all() else [column.select(has_time) for column in columns]
        return timed_columns, times_ms[has_time]

    def _name_view_zone(self, time: TimeChoice) -> str | None:
        """Return the zone in which the import will read local times, unless that is UTC or unknown."""
        if self._given.times.zone is not None:
            return name_zone(self._given.times.zone)
        return None if time.zone is None or time.zone == UNKNOWN_ZONE else name_zone(parse_zone(time.zone))

    def _add_column(self, source: str, title: str, sql_type: str) -> str:
        name = new_field_name(title, [column.name for column in self._table_columns.values()])
        self._table_columns[source] = SqlColumn(name, sql_type)
        return name

    def _require(self, source: str, sql_type: str) -> str:
        """Make a column NOT NULL with this type, and return its name."""
        name = self._table_columns[source].name
        self._table_columns[source] = SqlColumn(name, sql_type, is_nullable=False)
        return name

    def _list_options(self, types: Mapping[str, str], time: TimeChoice | None) -> Iterator[str]:
        """Yield the options that the import needs besides those of the user."""
        matches = match_columns([column.name for column in self._table_columns.values()], self._sources)
        for source, column in self._table_columns.items():
            if source != matches.get(column.name, column.name):
                yield f"--map {shlex.quote(f'{column.name}={source}')}"
        if (time_format := self._request.times.time_format) != self._given.times.time_format:
            yield f"--time-format {time_format}"
            if time_format == SPREADSHEET:
                self._notes.append("The times are taken for the day numbers of a spreadsheet.")
        if self._request.decimal != self._given.decimal:
            yield f"--decimal {self._request.decimal}"
        if self._given.nulls == DEFAULT_NULLS:
            yield from (
                f"--null {shlex.quote(text)}" for text in choose_nulls(list(self._file_columns.values()), types)
            )
        if zone := self._choose_zone(time):
            yield f"--timezone{'=' if zone[0] in '+-' else ' '}{shlex.quote(zone)}"

    def _choose_zone(self, time: TimeChoice | None) -> str | None:
        """Return the value of --timezone if any column needs one, and the user has given none."""
        if time is not None and time.zone is not None:
            self._notes += [time.assumption] if time.assumption else []
            return time.zone
        rules = self._request.times
        for path, column in self._file_columns.items():
            lacks_zone = rules.zone is None and self._table_columns[path].type == TIMESTAMPTZ
            if lacks_zone and is_local(column.list_values(self._request.nulls), rules.time_format or AUTO):
                self._notes.append(ASSUMED_UTC)
                return "UTC"
        return None


def _sample_column(column: FileColumn, values: pa.Array, declared: SqlColumn, request: ImportRequest) -> SampledColumn:
    """Return a column as the table will have it. ``values`` are its different texts, without nulls and symbols."""
    if declared.type in ("JSON", "BLOB") or declared.type.endswith("[]") or pa.uuid() in column.arrow_types:
        # These values were not read, so no two rows are known to be equal.
        return SampledColumn(declared.name, column.path, declared.type, np.arange(len(column.positions)), values)
    has_value = np.asarray(pc.is_in(column.distinct, column.list_values(request.nulls)))
    encoded = _normalize(column, values, declared.type, request).dictionary_encode()
    codes = np.full(len(column.distinct), NULL, np.int64)
    codes[has_value] = np.asarray(encoded.indices.fill_null(NULL))
    return SampledColumn(declared.name, column.path, declared.type, codes[column.positions], encoded.dictionary)


def _normalize(column: FileColumn, values: pa.Array, sql_type: str, request: ImportRequest) -> pa.Array:
    """Return texts that are equal if the table has the same value for them, or null if they may mean none."""
    if sql_type == "UUID":
        return pc.utf8_lower(values)
    if sql_type == "VARCHAR":
        return _without(values, NULL_MARKERS) if request.nulls == DEFAULT_NULLS else values
    numbers = read_numbers(values, request.decimal if pa.string() in column.arrow_types else None)
    if numbers is None:
        return values
    return pc.replace_substring_regex(numbers, r"\.0*$", "") if sql_type == "BIGINT" else numbers


def _without(values: pa.Array, texts: Sequence[str]) -> pa.Array:
    return pc.if_else(pc.is_in(values, pa.array(list(texts), values.type)), None, values)
