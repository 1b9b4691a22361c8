"""Chooses the columns of a file that hold the time of its events, and the format and zone in which they are read.

`fluvial infer` and the suggestions of an import use this. A time may be in one column, or in several that are joined, such as a
date and a time of day (here called a "clock"). Candidates are found in a sample of the rows, and then tried on all rows.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import islice
from time import time_ns

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.producers.convert.time_formats import (
    AMBIGUOUS_DATE,
    AUTO,
    DAY_FIRST,
    MONTH_FIRST,
    SPREADSHEET,
    is_time_of_day,
    parse_formatted,
)
from fluvial.producers.files import column_names as names
from fluvial.producers.files.clocks import ZONE_NAME, find_clock, zones_in
from fluvial.producers.files.column_formats import find_epoch_units
from fluvial.producers.files.column_names import CLOCK_NAME, TIME_NAME, has_name, is_code_name, words_of
from fluvial.producers.files.derived_columns import TIME
from fluvial.producers.files.events import join_times
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import SourceFile
from fluvial.producers.inference.event_times import is_local, may_be_epochs, names_time, parse_times, rank_time_name
from fluvial.producers.inference.files.file_columns import FileColumn

# Stands in a command for a zone that only the user knows.
UNKNOWN_ZONE = "ZONE"
ASSUMED_UTC = "The times have no zone. If they are local, replace UTC with their zone, such as Europe/Berlin."
SAMPLE_ROWS = 2_000
_DAY_MS = 86_400_000
_ZONE_CELL = re.compile(rf"{ZONE_NAME.pattern}|[A-Z]{{2,4}}T|UTC|(UTC|GMT)?[+-]\d\d?(:?\d\d)?")
_UTC_NAME = re.compile(r"(?<![a-z])(utc|gmt)(?![a-z])", re.IGNORECASE)
_DATE_PARTS = (
    re.compile("year|yr|yyyy|yy|jahr|année|año|anno|年"),
    re.compile("month|mo|mon|mm|monat|mois|mes|mese|月"),
    re.compile("day|dy|dd|tag|jour|día|dia|giorno|日"),
)
_CLOCK_PARTS = (names.HOUR, re.compile("minute|minutes|min|mn|mi"), re.compile("second|seconds|sec|ss"))


class TimeNeed(Enum):
    """How much the rows need a time. The value is the share of the rows that may lack it, and are then rejected."""

    #: A table can do without a time, so it only gets one that is clear, and that only damaged lines lack.
    OPTIONAL = 0.001
    #: Readings must have a time, so any column whose cells are mostly times will do, whatever its name.
    REQUIRED = 0.5


@dataclass(frozen=True, slots=True)
class TimeChoice:
    """How the times of a file are read.

    Attributes:
        columns: the columns whose cells are joined to a time.
        time_format: the value of --time-format.
        zone: the value of --timezone, or None if the times need none.
        assumption: what the file does not prove, or "".
    """

    columns: tuple[str, ...]
    time_format: str = AUTO
    zone: str | None = None
    assumption: str = ""


class _Sample:
    """Rows from all over some columns. ``cells`` has the texts of each column, with "" for null."""

    def __init__(self, columns: Sequence[FileColumn], nulls: Sequence[str]) -> None:
        row_count = len(columns[0].positions) if columns else 0
        rows = np.linspace(0, row_count - 1, min(row_count, SAMPLE_ROWS)).round().astype(np.int64)
        self.cells: dict[str, list[str]] = {
            column.path: [
                "" if cell in nulls else cell for cell in column.distinct.take(column.positions[rows]).to_pylist()
            ]
            for column in columns
        }

    def values(self, column: str) -> list[str]:
        """Return the cells of a column that are not null."""
        return list(filter(None, self.cells[column]))


def choose_time(
    columns: Mapping[str, FileColumn],
    sources: Sequence[SourceFile],
    request: ImportRequest,
    date_order: str | None,
    need: TimeNeed,
    notes: list[str],
) -> TimeChoice | None:
    """Return the time of the events; None if a table of events would reject rows, or the time is ambiguous."""
    is_required = need is TimeNeed.REQUIRED
    sample = _Sample(
        [column for path, column in columns.items() if is_required or not is_code_name(path)], request.nulls
    )
    candidates = {
        paths: [date_order] if date_order is not None and date_order in formats else formats
        for paths, formats in _find_time_columns(sample, request.times.time_format or AUTO).items()
        if is_required or len(paths) > 1 or _may_be_times(paths[0], sample.values(paths[0]))
    }
    if not candidates:
        return None
    untimed = {paths: find_untimed_rows(columns, paths, formats[0]) for paths, formats in candidates.items()}
    fewest = min(rows.sum() for rows in untimed.values())
    # Of equally likely times, the first is chosen. A date and a time of day may not belong together.
    fullest = {
        paths: candidates[paths]
        for paths in sorted(candidates, key=len)
        if is_required or untimed[paths].sum() == fewest
    }
    time = _choose_likeliest(sample, fullest)
    if len(fullest[time.columns]) > 1:  # the day or the month could come first
        return None
    is_untimed = untimed[time.columns]
    untimed_count = is_untimed.sum()
    problem = f"{' with '.join(time.columns)} is missing, unclear or in the future in {untimed_count:,} of the rows"
    damaged_count = untimed_count - (is_untimed[-1] and _ends_with_totals(columns))
    if is_untimed.all() or damaged_count > need.value * len(is_untimed):
        notes.append(f"{problem}, so it is not the time of the table.")
        return None
    if untimed_count:
        notes.append(f"{problem}, first in row {is_untimed.argmax() + 1:,}. A table of events rejects these.")
    return time if request.times.zone else _with_zone(time, sample, sources)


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
    times_ms, is_time = parse_times(texts.dictionary, time_format)
    # The zone is not known yet.
    is_past = times_ms < time_ns() // 1_000_000 + _DAY_MS
    has_time = is_time & is_past & (len(find_epoch_units(texts.dictionary)) < 2)
    positions = np.asarray(texts.indices)
    return times_ms[positions], has_time[positions]


def _ends_with_totals(columns: Mapping[str, FileColumn]) -> bool:
    last_cells = (column.distinct[column.positions[-1]].as_py() for column in columns.values())
    return any(cell.lower().startswith(("total", "grand total", "sum", "gesamt")) for cell in last_cells)


def _find_time_columns(sample: _Sample, time_format: str) -> dict[tuple[str, ...], list[str]]:
    """Return the columns and groups of columns that hold times, each with the formats that fit."""
    formats = {}
    # Without such a column, the afternoon would be twelve hours early.
    half_days = [n for n in sample.cells if _most([cell.upper() in ("AM", "PM") for cell in sample.values(n)])][:1]
    for columns in _candidates(sample):
        if half_days and _formats(sample, (*columns, *half_days), time_format):
            columns = (*columns, *half_days)
        formats[columns] = _formats(sample, columns, time_format)
    return {columns: fitting for columns, fitting in formats.items() if fitting}


def _choose_likeliest(sample: _Sample, candidates: Mapping[tuple[str, ...], list[str]]) -> TimeChoice:
    """Return the candidate that is most likely the time of the events, in the first format that fits it."""

    def rank(columns: tuple[str, ...]) -> tuple[bool, ...]:
        texts = _texts(sample, columns).drop_null()
        return (
            TIME in columns,
            len(columns) > 1 or names_time(columns[0]) or not texts[0].as_py().isdecimal(),
            len(texts.unique()) > 1,
            not _are_dates(texts.to_pylist()),
            *rank_time_name(columns[0]),
            len(columns) > 1 or bool(TIME_NAME.search(columns[0])),
            not is_local(texts, candidates[columns][0]) or bool(_UTC_NAME.search(" ".join(columns))),
        )

    columns = max(candidates, key=rank)
    texts = _texts(sample, columns).drop_null()
    repeats_dates = _are_dates(texts.to_pylist()) and len(texts.unique()) < len(texts)
    assumption = f"The times in {columns[0]} are only dates." if repeats_dates else ""
    return TimeChoice(columns, candidates[columns][0], assumption=assumption)


def _candidates(sample: _Sample) -> Iterator[tuple[str, ...]]:
    """Yield each column, or group of columns, that may hold a whole time."""
    filled = [name for name in sample.cells if sample.values(name)]
    clocks = [name for name in filled if _has_times_of_day(sample, name)]
    # 13.03.26 is also a time of day, but only under such a name, and beside a date.
    short_dates = [name for name in clocks if _are_short_dates(sample.values(name))]
    named_clocks = [name for name in short_dates if CLOCK_NAME.search(name) and _has_other_date(sample, name)]
    clocks = [name for name in clocks if name not in short_dates or name in named_clocks]
    clock_parts = _named_parts(sample, _CLOCK_PARTS)
    date_parts = _named_parts(sample, _DATE_PARTS)
    if len(date_parts) == len(_DATE_PARTS):
        yield (*date_parts, *(clocks[:1] or clock_parts))
    for name in filled:
        if name in clocks:
            continue
        if name == TIME or not _are_dates(sample.values(name)):
            yield (name,)
        elif clocks:
            # "Date GMT" goes with "Time GMT". Otherwise the next time of day follows its date.
            words = set(words_of(name).split())
            yield (
                name,
                max(
                    clocks, key=lambda c: (len(words & set(words_of(c).split())), filled.index(c) > filled.index(name))
                ),
            )
        else:
            yield (name, *clock_parts)


def _named_parts(sample: _Sample, patterns: Sequence[re.Pattern[str]]) -> list[str]:
    """Return the columns of whole numbers whose names match the patterns, up to the first one that is missing."""
    parts: list[str] = []
    for pattern in patterns:
        matching = (n for n in sample.cells if has_name(n, pattern) and n not in parts)
        name = next((n for n in matching if _most([cell.isdecimal() for cell in sample.values(n)])), None)
        if name is None:
            break
        parts.append(name)
    return parts


def _has_times_of_day(sample: _Sample, name: str) -> bool:
    """Whether a column has times of day. 18.00 is one only if the name says so."""
    if names.has_word(name, names.DURATION_WORDS):
        return False
    named = CLOCK_NAME.search(name) is not None
    return _most(
        [is_time_of_day(t) or (named and bool(re.fullmatch(r"\d{1,2}\.[0-5]\d", t))) for t in sample.values(name)]
    )


def _are_short_dates(texts: Sequence[str]) -> bool:
    with_digits = pa.array([text for text in texts if text[0].isdecimal()], pa.large_string())
    return bool(parse_formatted(with_digits, DAY_FIRST).found.all())


def _has_other_date(sample: _Sample, name: str) -> bool:
    return any(other != name and TIME_NAME.search(other) for other in sample.cells)


def _are_dates(texts: Sequence[str]) -> bool:
    """Whether texts have no time of day, if they are times at all."""
    return _most(
        [len(re.sub(r"\D", "", t)) <= 8 and ":" not in t and not re.fullmatch(r"\d+[.,]\d+", t) for t in texts]
    )


def _most(answers: Sequence[bool]) -> bool:
    """Whether most answers are true: the last lines may be totals."""
    return 2 * sum(answers) > len(answers)


def _texts(sample: _Sample, columns: Sequence[str]) -> pa.Array:
    parts = [pa.array([text or None for text in sample.cells[name]], pa.large_string()) for name in columns]
    return parts[0] if len(parts) == 1 else join_times(parts, InvalidRows(len(parts[0])), "")


def _count_valid(texts: pa.Array, time_format: str) -> int:
    return int(parse_times(texts, time_format)[1].sum())


def _formats(sample: _Sample, columns: tuple[str, ...], given_format: str) -> list[str]:
    """Return the formats in which the most texts of some columns are times; none unless that is most of them."""
    texts = _texts(sample, columns).drop_null()
    named = TIME_NAME.search(columns[0]) is not None
    if not len(texts) or not (named or len(columns) > 1 or _most([len(t) > 5 for t in texts.to_pylist()])):
        return []
    if given_format != AUTO:
        formats = [given_format]
    elif pc.any(pc.match_substring_regex(texts, AMBIGUOUS_DATE)).as_py():
        # Nobody writes the month first with points.
        dotted = pc.all(pc.match_substring_regex(texts, r"^(\d+\.\d+\.\d+|\D)")).as_py()
        formats = [DAY_FIRST] if dotted else [DAY_FIRST, MONTH_FIRST]
    else:
        others = ("%Y%m%d", "%Y%m%d%H", SPREADSHEET, DAY_FIRST) if named else ()
        return list(islice((f for f in (AUTO, *others) if 2 * _count_valid(texts[:200], f) > len(texts[:200])), 1))
    counts = {time_format: _count_valid(texts, time_format) for time_format in formats}
    return [f for f, count in counts.items() if count == max(counts.values()) and 2 * count > len(texts)]


def _with_zone(choice: TimeChoice, sample: _Sample, sources: Sequence[SourceFile]) -> TimeChoice:
    """Add the zone of local times: from their column's name, from another column, or from the text above the table."""
    texts = _texts(sample, choice.columns).drop_null()
    if not is_local(texts, choice.time_format):
        return choice

    def assume(zone: str, sentence: str) -> TimeChoice:
        return replace(choice, zone=zone, assumption=f"{choice.assumption} {sentence}".strip())

    clock = find_clock(sources, choice.columns)
    title = " ".join(choice.columns)
    if clock is not None and clock.zone is not None and (zones_in(title) or _UTC_NAME.search(title)):
        return replace(choice, zone=clock.zone)
    zone_columns = [
        n
        for n in sample.cells
        if has_name(n, names.ZONE) and _most([bool(_ZONE_CELL.fullmatch(t)) for t in sample.values(n)])
    ]
    # With --timezone, the order of the lines resolves a repeated hour. So one zone for all lines is not joined.
    for name in (
        zone_columns
        if not any("/" in sample.values(n)[0] and len(set(sample.values(n))) == 1 for n in zone_columns)
        else ()
    ):
        joined = _texts(sample, (*choice.columns, name)).drop_null()
        if _count_valid(joined, choice.time_format) == len(texts) and not is_local(joined, choice.time_format):
            return replace(choice, columns=(*choice.columns, name))
    named_zones = zones_in(" ".join(sample.values(n)[0] for n in zone_columns))
    if clock is not None and (clock.zone or clock.is_fixed or not named_zones):
        return assume(clock.zone or UNKNOWN_ZONE, clock.advice + ("" if clock.zone else f" Replace {UNKNOWN_ZONE}."))
    beginning = sources[0].file.beginning(1 << 12).replace(b"\0", b"").decode(errors="replace").replace("\\/", "/")
    if len(zones := zones_in(" ".join([beginning, *(sample.values(n)[0] for n in zone_columns)]))) == 1:
        return assume(zones[0], f"The times have no zone, but the file mentions {zones[0]}.")
    if zones or zone_columns:
        return assume(
            UNKNOWN_ZONE, f"The times are local: replace {UNKNOWN_ZONE} with their zone, such as Europe/Berlin."
        )
    return assume("UTC", ASSUMED_UTC)
