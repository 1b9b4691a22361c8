"""Which columns hold the time of a reading, in which format and zone."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from itertools import islice

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.producers.convert.time_formats import (
    AMBIGUOUS_DATE,
    AUTO,
    DAY_FIRST,
    MONTH_FIRST,
    SPREADSHEET,
    is_time_of_day,
    parse_formatted,
)
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.files import column_names as names
from fluvial.producers.files.clocks import ZONE_NAME, find_clock, zones_in
from fluvial.producers.files.column_names import CLOCK_NAME, TIME_NAME, has_name, words_of
from fluvial.producers.files.derived_columns import TIME
from fluvial.producers.files.events import join_times
from fluvial.producers.files.rejections import Cause, InvalidRows
from fluvial.producers.files.source_files import SourceFile
from fluvial.producers.files.suggest.sample import Sample
from fluvial.producers.inference.event_times import names_time, rank_time_name

# Stands in a command for a zone that only the user knows.
UNKNOWN_ZONE = "ZONE"
ASSUMED_UTC = "The times have no zone. If they are local, replace UTC with their zone, such as Europe/Berlin."
MAX_SEARCHED_CHUNKS = 16
_ZONE_CELL = re.compile(rf"{ZONE_NAME.pattern}|[A-Z]{{2,4}}T|UTC|(UTC|GMT)?[+-]\d\d?(:?\d\d)?")
_UTC_NAME = re.compile(r"(?<![a-z])(utc|gmt)(?![a-z])", re.IGNORECASE)
_DATE_PARTS = (
    re.compile("year|yr|yyyy|yy|jahr|année|año|anno|年"),
    re.compile("month|mo|mon|mm|monat|mois|mes|mese|月"),
    re.compile("day|dy|dd|tag|jour|día|dia|giorno|日"),
)
_CLOCK_PARTS = (names.HOUR, re.compile("minute|minutes|min|mn|mi"), re.compile("second|seconds|sec|ss"))


@dataclass(frozen=True, slots=True)
class TimeChoice:
    """One way to read the times.

    Attributes:
        columns: those that are joined.
        time_format: the value of --time-format.
        zone: the value of --timezone, or None if the times need none.
        condition: when this choice is right, if there are others.
        assumption: what the file does not prove, or "".
    """

    columns: tuple[str, ...]
    time_format: str = AUTO
    zone: str | None = None
    condition: str = ""
    assumption: str = ""


def find_time_columns(sample: Sample, time_format: str) -> dict[tuple[str, ...], list[str]]:
    """Return the columns and groups of columns that hold times, each with the formats that fit."""
    formats = {}
    # Without such a column, the afternoon would be twelve hours early.
    half_days = [n for n in sample.cells if _most([cell.upper() in ("AM", "PM") for cell in sample.values(n)])][:1]
    for columns in _candidates(sample):
        if half_days and _formats(sample, (*columns, *half_days), time_format):
            columns = (*columns, *half_days)
        formats[columns] = _formats(sample, columns, time_format)
    return {columns: fitting for columns, fitting in formats.items() if fitting}


def choose_times(
    sample: Sample,
    candidates: dict[tuple[str, ...], list[str]],
    sources: Sequence[SourceFile],
    inside: str,
    zone: tzinfo | None,
) -> list[TimeChoice]:
    """Return the most likely times; several if the file does not decide.

    ``inside`` is the path of an exploded list, ``zone`` the one that the user has specified.
    """

    def rank(columns: tuple[str, ...]) -> tuple[bool, ...]:
        texts = _texts(sample, columns).drop_null()
        return (
            TIME in columns or (bool(inside) and columns[0].startswith(inside)),
            len(columns) > 1 or names_time(columns[0]) or not texts[0].as_py().isdecimal(),
            len(texts.unique()) > 1,
            not _are_dates(texts.to_pylist()),
            *rank_time_name(columns[0]),
            len(columns) > 1 or bool(TIME_NAME.search(columns[0])),
            not is_local(texts, candidates[columns][0]) or bool(_UTC_NAME.search(" ".join(columns))),
        )

    ranks = {columns: rank(columns) for columns in candidates}
    best = [columns for columns in candidates if ranks[columns] == max(ranks.values())]
    instants = {tuple(_parse(_texts(sample, c), candidates[c][0])[0]): c for c in reversed(best)}
    best = [columns for columns in best if columns in instants.values()][:2]
    choices = []
    for columns in best:
        formats = _narrow_formats(candidates[columns], columns, sources)
        for time_format in formats:
            conditions = [f"{' and '.join(columns)} is the time of the measurement"] * (len(best) > 1)
            if len(formats) > 1:
                example = _texts(sample, columns).drop_null()[0].as_py().split()[0]
                conditions.append(f"the {time_format.partition('-')[0]} comes first in {example}")
            choice = TimeChoice(columns, time_format, condition=" and ".join(conditions))
            texts = _texts(sample, columns).drop_null()
            if _are_dates(texts.to_pylist()) and len(texts.unique()) < len(texts):
                choice = replace(choice, assumption=f"The times in {columns[0]} are only dates.")
            choices.append(choice if zone else _with_zone(choice, sample, sources))
    return choices


def sort_by_time(sample: Sample, time: TimeChoice) -> list[int]:
    """Return the rows of a sample in the order of their times."""
    instants, _ = _parse(_texts(sample, time.columns), time.time_format)
    return sorted(range(len(instants)), key=instants.__getitem__)


def _candidates(sample: Sample) -> Iterator[tuple[str, ...]]:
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


def _named_parts(sample: Sample, patterns: Sequence[re.Pattern[str]]) -> list[str]:
    """Return the columns of whole numbers whose names match the patterns, up to the first one that is missing."""
    parts: list[str] = []
    for pattern in patterns:
        matching = (n for n in sample.cells if has_name(n, pattern) and n not in parts)
        name = next((n for n in matching if _most([cell.isdecimal() for cell in sample.values(n)])), None)
        if name is None:
            break
        parts.append(name)
    return parts


def _has_times_of_day(sample: Sample, name: str) -> bool:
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


def _has_other_date(sample: Sample, name: str) -> bool:
    return any(other != name and TIME_NAME.search(other) for other in sample.cells)


def _are_dates(texts: Sequence[str]) -> bool:
    """Whether texts have no time of day, if they are times at all."""
    return _most(
        [len(re.sub(r"\D", "", t)) <= 8 and ":" not in t and not re.fullmatch(r"\d+[.,]\d+", t) for t in texts]
    )


def _most(answers: Sequence[bool]) -> bool:
    """Whether most answers are true: the last lines may be totals."""
    return 2 * sum(answers) > len(answers)


def _texts(sample: Sample, columns: Sequence[str]) -> pa.Array:
    parts = [
        pa.array([None if not t or t in sample.nulls else t for t in sample.cells[name]], pa.large_string())
        for name in columns
    ]
    return parts[0] if len(parts) == 1 else join_times(parts, InvalidRows(len(parts[0])), "")


def _parse(texts: pa.Array, time_format: str) -> tuple[list[int], InvalidRows]:
    invalid = InvalidRows(len(texts))
    times = times_from_text(spans_from_arrow(texts), 1_000, TimeRules(UTC, time_format=time_format), invalid, "")
    return times.values.tolist(), invalid


def _count_valid(texts: pa.Array, time_format: str) -> int:
    return int(_parse(texts, time_format)[1].good.sum())


def is_local(texts: pa.Array, time_format: str) -> bool:
    """Whether some texts are times without a zone."""
    invalid = InvalidRows(len(texts))
    times_from_text(spans_from_arrow(texts), 1_000, TimeRules(time_format=time_format), invalid, "")
    return invalid.has_cause(Cause.NO_ZONE)


def _formats(sample: Sample, columns: tuple[str, ...], given_format: str) -> list[str]:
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


def _narrow_formats(formats: list[str], columns: tuple[str, ...], sources: Sequence[SourceFile]) -> list[str]:
    """Read on until a date shows whether the day or the month comes first. If both give the same dates, take one."""
    if len(formats) < 2:
        return formats
    differ = False
    for chunk in islice((c for source in sources for c in source.chunks(columns, ())), MAX_SEARCHED_CHUNKS):
        texts = join_times([chunk.columns[name] for name in columns], InvalidRows(len(chunk)), "").drop_null().unique()
        first, second = (parse_formatted(texts, time_format) for time_format in formats)
        if first.found.sum() != second.found.sum():
            return [formats[0] if first.found.sum() > second.found.sum() else formats[1]]
        differ = differ or bool((first.micros != second.micros)[first.found].any())
    return formats if differ else formats[:1]


def _with_zone(choice: TimeChoice, sample: Sample, sources: Sequence[SourceFile]) -> TimeChoice:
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
        zone_columns if not any("/" in sample.values(n)[0] and not sample.varies(n) for n in zone_columns) else ()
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
