"""Which columns of a file are the time of its table."""

from collections.abc import Mapping, Sequence
from datetime import UTC
from time import time_ns

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.files.column_formats import find_epoch_units
from fluvial.producers.files.column_names import is_code_name
from fluvial.producers.files.events import join_times
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import SourceFile
from fluvial.producers.files.suggest.file_columns import FileColumn, draw_sample
from fluvial.producers.files.suggest.times import TimeChoice, choose_times, find_time_columns
from fluvial.producers.inference.event_times import may_be_epochs

# So few rows without a time are damaged lines, and no reason to do without the time.
MAX_UNTIMED_SHARE = 0.001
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
        if len(paths) > 1 or _may_be_times(paths[0], sample.values(paths[0]))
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
    damaged_count = fewest - (is_untimed[-1] and _ends_with_totals(columns))
    if is_untimed.all() or damaged_count > MAX_UNTIMED_SHARE * len(is_untimed):
        notes.append(f"{problem}, so it is not the time of the table.")
        return None
    if fewest:
        notes.append(f"{problem}, first in row {is_untimed.argmax() + 1:,}. A table of events rejects these.")
    return time


def _may_be_times(path: str, texts: Sequence[str]) -> bool:
    is_number = texts[0].replace(".", "", 1).isdecimal()
    return not is_number or may_be_epochs(path, pa.array(texts, pa.large_string()))


def find_untimed_rows(columns: Mapping[str, FileColumn], paths: Sequence[str], time_format: str) -> Mask:
    """Return the rows that have no time which an event may have."""
    _, has_time = read_times(columns, paths, time_format)
    return ~has_time


def read_times(columns: Mapping[str, FileColumn], paths: Sequence[str], time_format: str) -> tuple[I64, Mask]:
    """Return the time of each row in epoch milliseconds, and whether an event may have it. Local times are read as UTC."""
    parts = [columns[path].distinct.take(columns[path].positions) for path in paths]
    parts = [pc.if_else(pc.equal(part, ""), None, part) for part in parts]
    texts = join_times(parts, InvalidRows(len(parts[0])), "").fill_null("").dictionary_encode()
    invalid = InvalidRows(len(texts.dictionary))
    rules = TimeRules(UTC, time_format=time_format)
    times = times_from_text(spans_from_arrow(texts.dictionary), 1_000, rules, invalid, "")
    # The zone is not known yet.
    is_past = times.values < time_ns() // 1_000_000 + _DAY_MS
    has_one_unit = len(find_epoch_units(texts.dictionary)) < 2
    has_time = times.valid & invalid.good & is_past & has_one_unit
    positions = np.asarray(texts.indices)
    return times.values[positions], has_time[positions]


def _ends_with_totals(columns: Mapping[str, FileColumn]) -> bool:
    last_cells = (column.distinct[column.positions[-1]].as_py() for column in columns.values())
    return any(cell.lower().startswith(("total", "grand total", "sum", "gesamt")) for cell in last_cells)
