"""Finds the ways in which a line of a file may hold several rows: in lists, or in columns that are named by times.

`fluvial infer` and the suggestions of an import use this to propose two options. ``--explode PATH`` makes a row of each item of a
list, and ``--time-columns FIRST..LAST`` makes a row of each column whose name is a time.
"""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Any

from fluvial.producers.files.derived_columns import time_column_range
from fluvial.producers.files.formats import RECORD_FORMATS, FileOptions, detect_format, open_reader, open_records
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.record_paths import PathParts, Record, UnequalListsError, explode

MAX_NESTING, MAX_LISTS, SAMPLE_RECORDS = 3, 6, 20


def reshaping_options(file: InputFile, options: FileOptions) -> list[FileOptions]:
    """Return the options with each value of --time-columns or --explode that may fit the file."""
    if options.explode or options.time_columns or options.sensor_columns:
        return []
    source = open_reader(file, options)
    columns = time_column_range(source.available())
    if columns is not None:
        return [replace(options, time_columns=columns)]
    if (options.kind or detect_format(file, options.encoding)) not in RECORD_FORMATS:
        return []
    return list(islice(_exploded(file, options), MAX_LISTS))


def find_row_list(file: InputFile, options: FileOptions) -> str | None:
    """Return the value of --explode if a JSON file is one object around its rows, like GeoJSON and the answers of APIs."""
    if options.explode or (options.kind or detect_format(file, options.encoding)) != "ndjson":
        return None
    records = list(islice(open_records(file, options).records(), 2))
    if len(records) != 1:
        return None
    paths = islice(_list_paths(records[0], ()), MAX_LISTS)
    return max(paths, key=lambda path: _count_rows(records[0], path), default=None)


def describe_inner_lists(file: InputFile, options: FileOptions) -> Iterator[str]:
    """Yield a note for each list in the rows of a file whose items could be rows themselves."""
    if (options.kind or detect_format(file, options.encoding)) not in RECORD_FORMATS:
        return
    for inner in islice(_exploded(file, options), MAX_LISTS):
        if len(inner.explode) == len(options.explode) + 1:
            arguments = shlex.join(word for path in inner.explode for word in ("--explode", path))
            yield f"The rows have lists, which the view does not read. For a row for each item, run this with {arguments}."


def _count_rows(record: Record, paths: str) -> int:
    try:
        return len(explode(record, paths.split(",")))
    except UnequalListsError:
        return 0


def _exploded(file: InputFile, options: FileOptions) -> Iterator[FileOptions]:
    """Yield the options with one more ``--explode`` for each list in the first records, each followed by its inner lists."""
    outer = options.explode[-1] if options.explode else ""
    records = islice(open_records(file, options).records(), SAMPLE_RECORDS)
    for path in dict.fromkeys(path for record in records for path in _list_paths(record, ())):
        if not outer or ((outer == "." or path.startswith(f"{outer}.")) and path != outer):
            inner = replace(options, explode=(*options.explode, path))
            yield inner
            if len(inner.explode) < MAX_NESTING:
                yield from _exploded(file, inner)


def _list_paths(value: Any, steps: PathParts) -> Iterator[str]:
    """Yield the paths at and below a value for which --explode makes rows."""
    path = ".".join(steps) or "."
    if isinstance(value, list) and value and all(isinstance(item, dict | list) for item in value):
        yield path
    if not isinstance(value, dict) or not value:
        return
    columns = {
        key: inner
        for key, inner in value.items()
        if isinstance(inner, list) and inner and not any(isinstance(item, dict | list) for item in inner)
    }
    lists = [inner for inner in value.values() if isinstance(inner, list)]
    if len(columns) > 1 and len({len(inner) for inner in columns.values()}) == 1:
        yield path if len(columns) == len(lists) else ",".join(".".join((*steps, key)) for key in columns)
    elif _has_entries(value):
        yield path
        return
    for key, inner in value.items():
        yield from _list_paths(inner, (*steps, key))


def _has_entries(value: dict[str, Any]) -> bool:
    """Whether the keys of an object are data: times, or names of sensors or metrics with a list of readings each."""
    if len(value) < 2:
        return False
    times = all(len(key) >= len("20240101") and key[:4].isdecimal() for key in value)
    first_items = [inner[0] if isinstance(inner, list) and inner else None for inner in value.values()]
    shapes = {
        tuple(item) if isinstance(item, dict) else len(item) if isinstance(item, list) else None for item in first_items
    }
    return times or (len(shapes) == 1 and None not in shapes)
