"""Which columns of a file are the time, the record key or the primary key of its table."""

from collections.abc import Mapping, Sequence
from datetime import UTC
from itertools import combinations
from time import time_ns

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.formats.columnar.records import Mask
from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.convert.values import DEFAULT_NULLS
from fluvial.producers.files.column_formats import find_epoch_units
from fluvial.producers.files.column_names import (
    CODE,
    NUMBERED_SENSOR,
    SENSOR_NAMES,
    has_name,
    is_code_name,
    is_id_name,
    is_measure_name,
    is_time_name,
    names_sensor,
)
from fluvial.producers.files.events import join_times
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import SourceFile
from fluvial.producers.files.suggest.file_columns import FileColumn, draw_sample
from fluvial.producers.files.suggest.times import TimeChoice, choose_times, find_time_columns
from fluvial.producers.files.value_changes import NULL_MARKERS

# So few rows without a time are damaged lines, and no reason to do without the time.
MAX_UNTIMED_SHARE = 0.001
# Longer texts are content, even if they are unique.
MAX_KEY_BYTES = 100
_MAX_COMBINED_LABELS = 4
_MAX_GROUPS_PER_ROW = 0.7
_DAY_MS = 86_400_000


def choose_time(
    columns: Mapping[str, FileColumn],
    sources: Sequence[SourceFile],
    request: ImportRequest,
    date_order: str | None,
    notes: list[str],
) -> TimeChoice | None:
    """Return the time of the events; None if a table of events would reject rows, or the time is ambiguous."""
    sample = draw_sample([column for path, column in columns.items() if not is_code_name(path)], request.nulls)
    candidates = {
        paths: [date_order] if date_order is not None and date_order in formats else formats
        for paths, formats in find_time_columns(sample, request.times.time_format or AUTO).items()
        # A large number is only taken for a time if its name says so.
        if len(paths) > 1 or is_time_name(paths[0]) or not sample.values(paths[0])[0].replace(".", "", 1).isdecimal()
    }
    if not candidates:
        return None
    untimed = {paths: find_untimed_rows(columns, paths, formats[0]) for paths, formats in candidates.items()}
    fewest = min(rows.sum() for rows in untimed.values())
    # Of equally likely times, the first is chosen. A date and a time of day may not belong together.
    fullest = {paths: candidates[paths] for paths in sorted(candidates, key=len) if untimed[paths].sum() == fewest}
    time, *alternatives = choose_times(sample, fullest, sources, "", request.times.zone)
    if any(other.columns == time.columns for other in alternatives):
        return None
    is_untimed = untimed[time.columns]
    problem = f"{' with '.join(time.columns)} is missing, unclear or in the future in {fewest:,} of the rows"
    if fewest - (is_untimed[-1] and _ends_with_totals(columns)) > MAX_UNTIMED_SHARE * len(is_untimed):
        notes.append(f"{problem}, so it is not the time of the table.")
        return None
    if fewest:
        notes.append(f"{problem}, first in row {is_untimed.argmax() + 1:,}. A table of events rejects these.")
    return time


def find_untimed_rows(columns: Mapping[str, FileColumn], paths: Sequence[str], time_format: str) -> Mask:
    """Return the rows that have no time which an event may have."""
    parts = [columns[path].distinct.take(columns[path].positions) for path in paths]
    parts = [pc.if_else(pc.equal(part, ""), None, part) for part in parts]
    texts = join_times(parts, InvalidRows(len(parts[0])), "").fill_null("").dictionary_encode()
    invalid = InvalidRows(len(texts.dictionary))
    rules = TimeRules(UTC, time_format=time_format)
    times = times_from_text(spans_from_arrow(texts.dictionary), 1_000, rules, invalid, "")
    # The zone is not known yet.
    is_past = times.values < time_ns() // 1_000_000 + _DAY_MS
    has_one_unit = len(find_epoch_units(texts.dictionary)) < 2
    is_untimed: Mask = ~(times.valid & invalid.good & is_past & has_one_unit)[np.asarray(texts.indices)]
    return is_untimed


def _ends_with_totals(columns: Mapping[str, FileColumn]) -> bool:
    last_cells = (column.distinct[column.positions[-1]].as_py() for column in columns.values())
    return any(cell.lower().startswith(("total", "grand total", "sum", "gesamt")) for cell in last_cells)


def list_labels(columns: Sequence[FileColumn], types: Mapping[str, str], nulls: Sequence[str]) -> list[FileColumn]:
    """Return the columns that name something in every row, ids first."""
    labels = [column for column in columns if _is_label(column, types[column.path], nulls)]
    return sorted(labels, key=lambda column: not is_id_name(column.path))


def choose_record_key(labels: Sequence[FileColumn]) -> FileColumn | None:
    """Return the label that most likely names the source of the events."""

    def rank(column: FileColumn) -> tuple[bool, ...]:
        path = column.path
        names_device = has_name(path, NUMBERED_SENSOR) and any(name.search(path) for name in SENSOR_NAMES[:3])
        return not column.is_unique, names_device, is_id_name(path), len(column.distinct) > 1

    return max(labels, key=rank, default=None)


def choose_group(labels: Sequence[FileColumn]) -> FileColumn | None:
    """Return the label by which a first view groups. The id of a post is none, even if a few rows are repeated."""

    def has_groups(column: FileColumn) -> bool:
        return len(column.distinct) <= _MAX_GROUPS_PER_ROW * len(column.positions) or names_sensor(column.path)

    return choose_record_key(list(filter(has_groups, labels)))


def choose_primary_key(labels: Sequence[FileColumn]) -> Sequence[FileColumn]:
    """Return one or two labels in which all rows differ, or none."""
    for column in labels:
        if column.is_unique:
            return [column]
    for first, second in combinations(labels[:_MAX_COMBINED_LABELS], 2):
        pairs = pa.array(first.positions * len(second.distinct) + second.positions)
        if len(pairs.unique()) == len(pairs):
            return [first, second]
    return []


def _is_label(column: FileColumn, sql_type: str, nulls: Sequence[str]) -> bool:
    if sql_type == "VARCHAR":
        is_short = pc.max(pc.binary_length(column.distinct)).as_py() <= MAX_KEY_BYTES
        is_measure = is_measure_name(column.path) and not is_id_name(column.path)
        null_texts = NULL_MARKERS if nulls == DEFAULT_NULLS else nulls
        return is_short and not is_measure and not column.find_texts(["", *null_texts])
    is_numbered = sql_type == "BIGINT" and (is_id_name(column.path) or has_name(column.path, CODE))
    return (is_numbered or sql_type == "UUID") and not column.find_texts(["", *nulls])
