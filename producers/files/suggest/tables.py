"""Suggests a SQL table for files, with its time and keys, and the options that their import needs."""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC

from fluvial.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.producers.convert.time_formats import AUTO, SPREADSHEET
from fluvial.producers.convert.times import DATE_HINT, FORMAT_HINT, UNCLEAR_DATE, TimeRules
from fluvial.producers.convert.values import DecimalSeparator
from fluvial.producers.external.inference import ID_WORDS, TIME_WORDS
from fluvial.producers.files.column_names import TIME_NAME, new_field_name, split_words
from fluvial.producers.files.import_plan import EVENT_TIME, ImportRequest
from fluvial.producers.files.source_files import ImportFileError, SourceFile
from fluvial.producers.files.suggest.column_types import choose_type, count_valid, is_code_name
from fluvial.producers.files.suggest.commands import MAX_FILES
from fluvial.producers.files.suggest.numbers import choose_numbers
from fluvial.producers.files.suggest.sample import Sample, read_sample
from fluvial.producers.files.suggest.times import ASSUMED_UTC, TimeChoice, choose_times, find_time_columns
from fluvial.producers.table_text import format_table
from fluvial.stream_apps.views.declare.definitions import SqlColumn, SqlTable


@dataclass(frozen=True, slots=True)
class FileTable:
    """A table for some files.

    Attributes:
        options: what their import needs besides the user's options, quoted for a shell.
        notes: sentences about what the files do not prove.
    """

    table: SqlTable
    options: tuple[str, ...]
    notes: tuple[str, ...]


def suggest_table(name: str, sources: Sequence[SourceFile], request: ImportRequest) -> str:
    """Return the paragraphs of a hint with a table for these files; none if the files do not decide on one."""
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


def infer_table(name: str, sources: Sequence[SourceFile], request: ImportRequest) -> FileTable:
    """Return a table for these files.

    Raises:
        ImportFileError: they have no rows, ambiguous dates or numbers, or neither a time nor a unique column.
    """
    sources = sources[:MAX_FILES]
    where = str(sources[0].file.path)
    sample = read_sample(sources, request.nulls)
    if not sample.rows(()):
        raise _explain_no_rows(sources[0])
    notes: list[str] = []
    time = _choose_time(sample, sources, request.times)
    rules = replace(request.times, time_format=time.time_format) if time else request.times
    other_paths = [path for path in sample.cells if time is None or path not in time.columns]
    decimal = _choose_decimal(sample, other_paths, request, where, notes)
    columns = _infer_columns(sample, replace(request, times=rules, decimal=decimal))
    labels = _list_labels(sample, columns, time)
    if labels and not sample.repeats(labels[0]) and not _has_event_times(sample, columns, time):
        time = None
        table = SqlTable(name, name, tuple(columns.values()), primary_key=(columns[labels[0]].name,))
        notes.append(
            f"{labels[0]} is unique in a sample, so it is the primary key: rows that share it replace each other."
        )
    elif time is not None:
        table = _make_event_table(name, columns, time, next(filter(sample.repeats, labels), next(iter(labels), None)))
        notes.append("Every row counts, also if you import it twice. Declare an identity to prevent that.")
    else:
        raise ImportFileError(
            f"{where} has neither a column of times nor a unique one, and a table needs one of them",
            hint=f"{FORMAT_HINT}; if the rows are in a list, name it with --explode",
        )
    options = [
        f"--map {shlex.quote(f'{column.name}={path}')}" for path, column in columns.items() if column.name != path
    ]
    if rules.time_format != request.times.time_format:
        options.append(f"--time-format {rules.time_format}")
        if rules.time_format == SPREADSHEET:
            notes.append("The times are taken for the day numbers of a spreadsheet.")
    if decimal != request.decimal:
        options.append(f"--decimal {decimal}")
    if zone := _choose_zone(sample, columns, time, rules, notes):
        options.append(f"--timezone{'=' if zone[0] in '+-' else ' '}{shlex.quote(zone)}")
    return FileTable(table, tuple(options), tuple(notes))


def _explain_no_rows(source: SourceFile) -> ImportFileError:
    rejected = next((line for chunk in source.chunks(source.available(), ()) for line in chunk.rejected), None)
    if rejected is not None:
        return ImportFileError(f"{source.file.path}, line {rejected.line}: {rejected.reason}", hint="check the line")
    return ImportFileError(f"{source.file.path} has no rows", hint="use a file with some rows, which show the types")


def _choose_time(sample: Sample, sources: Sequence[SourceFile], rules: TimeRules) -> TimeChoice | None:
    cells = {path: texts for path, texts in sample.cells.items() if not is_code_name(path)}
    formats = find_time_columns(replace(sample, cells=cells), rules.time_format or AUTO)
    # Of equally likely times, the first is chosen. A date and a time of day may not belong together.
    candidates = [paths for paths in sorted(formats, key=len) if len(paths) > 1 or _may_be_time(sample, paths[0])]
    if not candidates:
        return None
    # Rows without their time are rejected.
    most_values = max(len(sample.values(paths[0])) for paths in candidates)
    fullest = {paths: formats[paths] for paths in candidates if len(sample.values(paths[0])) == most_values}
    time, *alternatives = choose_times(sample, fullest, sources, "", rules.zone)
    if any(other.columns == time.columns for other in alternatives):
        path = time.columns[0]
        raise ImportFileError(
            f"{sources[0].file.path}, column {path}: {UNCLEAR_DATE} in {sample.values(path)[0]}", hint=DATE_HINT
        )
    return time


def _may_be_time(sample: Sample, path: str) -> bool:
    """A large number is only taken for a time if its name says so."""
    is_number = sample.values(path)[0].replace(".", "", 1).isdecimal()
    has_time_name = bool(TIME_NAME.search(path) or TIME_WORDS.intersection(split_words(path)))
    return has_time_name or not is_number


def _choose_decimal(
    sample: Sample, paths: Sequence[str], request: ImportRequest, where: str, notes: list[str]
) -> DecimalSeparator | None:
    """Return the value of --decimal. If plain numbers are one of several readings, it is noted that they are assumed."""
    choices = [choice for choice in choose_numbers(sample, paths, request) if choice.drop_flags == request.drop_flags]
    advice = [f"--decimal {choice.decimal} if {choice.condition}" for choice in choices if choice.decimal]
    if len(advice) > 1:
        raise ImportFileError(f"{where}: the numbers can be read in two ways", hint=f"use {', or '.join(advice)}")
    if len(choices) > 1:
        notes.append(f"Run this again with {advice[0]}.")
    return choices[0].decimal


def _infer_columns(sample: Sample, request: ImportRequest) -> dict[str, SqlColumn]:
    """Return the columns of the table by their paths in the files."""
    columns: dict[str, SqlColumn] = {}
    for path in sample.cells:
        sql_type = choose_type(path, sample.values(path), sample.types[path], request)
        columns[path] = SqlColumn(new_field_name(path, [column.name for column in columns.values()]), sql_type)
    return columns


def _list_labels(sample: Sample, columns: Mapping[str, SqlColumn], time: TimeChoice | None) -> list[str]:
    """Return the paths that could be a key, ids first."""
    paths = [path for path in columns if sample.is_complete(path) and (time is None or path not in time.columns)]
    labels = [path for path in paths if columns[path].type in ("VARCHAR", "BIGINT", "UUID")]
    ids = [path for path in labels if ID_WORDS.intersection(split_words(path))]
    return ids + [path for path in labels if path not in ids and columns[path].type != "BIGINT"]


def _has_event_times(sample: Sample, columns: Mapping[str, SqlColumn], time: TimeChoice | None) -> bool:
    """Whether all rows have a time of day. A mere date is often an attribute, such as a birthday."""
    if time is None or not sample.is_complete(time.columns[0]):
        return False
    return len(time.columns) > 1 or columns[time.columns[0]].type != "DATE"


def _make_event_table(name: str, columns: dict[str, SqlColumn], time: TimeChoice, key_path: str | None) -> SqlTable:
    """Make the time and the key required in ``columns``. A time of several parts becomes a further column."""
    path = ",".join(time.columns)
    names = [column.name for column in columns.values()]
    time_name = columns[path].name if path in columns else new_field_name(EVENT_TIME, names)
    columns[path] = SqlColumn(time_name, TIMESTAMPTZ, is_nullable=False)
    if key_path is None:
        return SqlTable(name, name, tuple(columns.values()), time=time_name)
    columns[key_path] = replace(columns[key_path], is_nullable=False)
    return SqlTable(name, name, tuple(columns.values()), key=columns[key_path].name, time=time_name)


def _choose_zone(
    sample: Sample, columns: Mapping[str, SqlColumn], time: TimeChoice | None, rules: TimeRules, notes: list[str]
) -> str | None:
    """Return the value of --timezone if any column needs one, and the user has given none."""
    if time is not None and time.zone is not None:
        notes += [time.assumption] if time.assumption else []
        return time.zone
    in_utc = replace(rules, zone=UTC)
    instants = (sample.values(path) for path in sample.cells if columns[path].type == TIMESTAMPTZ)
    if rules.zone is None and any(
        count_valid(texts, TIMESTAMPTZ, rules) < count_valid(texts, TIMESTAMPTZ, in_utc) for texts in instants
    ):
        notes.append(ASSUMED_UTC)
        return "UTC"
    return None
