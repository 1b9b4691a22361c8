"""Finds out what the header of a file says about the zone of its times, so that a wrong --timezone can be reported."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone, tzinfo

from fluvial.producers.convert.time_formats import ZONE_OFFSETS
from fluvial.producers.convert.times import parse_zone
from fluvial.producers.files.source_files import SourceFile

ZONE_NAME = re.compile(r"\b[A-Z][A-Za-z]+(?:/[A-Z][A-Za-z_-]+)+(?:\+?\d+)?")
_OFFSET = re.compile(r"(?i)(?:GMT|UTC|time ?zone|UTC[ _]offset)[ :=,;\t(]*([+-]) ?(\d\d?(?::?\d\d)?)(?!\.?\d)")
_UTC = re.compile(r"(?i)\b(utc|gmt|zulu|universal time)\b(?! ?[+-] ?\d| offset)")
_ABBREVIATION = re.compile(rf"\b(?!UTC|GMT|Z|WES?T)({'|'.join(ZONE_OFFSETS)}|(?:[ECMPAHBI]|AK|AC)[SD]T)\b")
_LOCAL = re.compile(
    r"(?i)lo[ck]al\w* ?(time|date|zeit|clock)|(time|date|heure|h?ora)\w*\W+(\w+ ){0,2}local|ortszeit"
    r"|(eastern|central|mountain|pacific|european) time"
)
_OTHER_ZONE = re.compile(r"(?i)time ?zone|zeitzone|(utc|gmt) ?(offset|[+-])")
_LOCAL_COLUMN = re.compile(r"(?i)lo[ck]al|\b(lt|[ecmp]t|wes?t)\b")
_SUMMER_TIME = r"(\bdst\b|\bldt\b|daylight[ -](saving|time)|summer ?time|sommerzeit|zeitumstellung)"
_NO_SUMMER_TIME = re.compile(
    rf"(?i)\b(no|not|never|without|ohne|keine)\b[\w ]{{0,25}}{_SUMMER_TIME}|{_SUMMER_TIME}[\w :=]{{0,12}}\b(no|not|off|false)\b"
)
_STANDARD_TIME = re.compile(r"(?i)standard ?time|\blst\b|winter ?(time|zeit)|normalzeit|all year|ganzjährig")
# Windows names a zone by its offset in winter: "(UTC+01:00) Amsterdam, Berlin".
_CHANGING = re.compile(rf"(?i:{_SUMMER_TIME})|\((UTC|GMT)[-+\d:]*\) [A-Z][a-z]+(,| Time)")
# The zone after a single time, such as that of the export, need not be that of the table.
_TIME_IN_UTC = re.compile(r"\d:\d\d ?(UTC|GMT)\b(?![+-])")
_WINTER_AND_SUMMER = (datetime(2025, 1, 15), datetime(2025, 7, 15))


@dataclass(frozen=True, slots=True)
class Clock:
    """What a file's header says about the zone of the times that have none in their cells.

    Attributes:
        zone: the value of --timezone, or None if only the user knows it.
        advice: sentences that quote the header, and say what follows from it.
        is_fixed: whether the clock is known to ignore daylight saving time.
    """

    zone: str | None
    advice: str
    is_fixed: bool = False

    def contradicts(self, zone: tzinfo) -> bool:
        """Whether a zone would probably give other times than the header means."""
        offsets = _offsets_of(zone)
        if self.zone is not None:
            return offsets != _offsets_of(parse_zone(self.zone))
        return not any(offsets) or (self.is_fixed and len(set(offsets)) > 1)


def find_clock(sources: Sequence[SourceFile], columns: Sequence[str]) -> Clock | None:
    """Return what the names of the time columns and the lines around the header say, or None if they say nothing."""
    title = " ".join(columns)
    paths_by_heading = {source.heading(): source.file.path for source in sources}
    clocks = {path: clock for heading, path in paths_by_heading.items() if (clock := _read_clock(title, heading))}
    paths_by_zone = {clock.zone: path for path, clock in clocks.items()}
    if len(paths_by_zone) > 1:
        zones = ", ".join(f"{zone or 'local time'} in {path}" for zone, path in paths_by_zone.items())
        return Clock(None, f"The files name different zones ({zones}): import them separately.", is_fixed=True)
    return next(iter(clocks.values()), None)


def zones_in(text: str) -> list[str]:
    """Return the zones that a text mentions: their names or, if it has none, UTC offsets."""
    offsets = map("".join, _OFFSET.findall(re.sub("[−–]", "-", text)))
    return list(dict.fromkeys(filter(_is_zone, ZONE_NAME.findall(text))) or dict.fromkeys(filter(_is_zone, offsets)))


def _read_clock(title: str, heading: str) -> Clock | None:
    """Return what ``title``, the names of the time columns, and ``heading``, the lines around them, say about the zone."""
    is_local = _LOCAL_COLUMN.search(_words(title)) is not None
    statements = [line.strip('#,;"\t ') for line in heading.splitlines() if _is_about_clock(_TIME_IN_UTC.sub("", line))]
    if zones_in(title) or _UTC.search(_words(title)):  # the lines above may only say where the station is
        statements = [title]
    elif is_local or _is_about_clock(title) or _ABBREVIATION.search(_words(title).upper()):
        statements.insert(0, title)
    if not statements:
        return None
    text = "; ".join(statements)
    words = _words(text)
    quote = f"The header says {text[:200]!r}"
    abbreviations = set(_ABBREVIATION.findall(f"{_words(title).upper()} {words}"))
    changes = bool(_CHANGING.search(text) or len(abbreviations) > 1) and not _NO_SUMMER_TIME.search(words)
    is_fixed = bool(_NO_SUMMER_TIME.search(words) or _STANDARD_TIME.search(words)) and not changes
    offset = ZONE_OFFSETS.get(min(abbreviations, default=""))
    zones = zones_in(text) or ([offset] if offset and is_fixed else [])
    if _UTC.search(words) and not (is_local or abbreviations or _LOCAL.search(words)):
        zones = list(dict.fromkeys([*zones, "UTC"]))
    if len(zones) == 1 and ("/" in zones[0] or not changes):
        zone = _standard_offset(zones[0]) if is_fixed and "/" in zones[0] else zones[0]
        return Clock(zone, f"{quote}, which means --timezone={zone}.")
    fixed_zone = f"its UTC offset, such as --timezone={offset or '-05:00'}"
    if is_fixed:
        return Clock(None, f"{quote}. A clock without daylight saving time needs {fixed_zone}.", is_fixed=True)
    advice = f"{quote}. A clock with daylight saving time needs the name of its zone, such as Europe/Berlin"
    return Clock(None, f"{advice}." if changes else f"{advice}; any other {fixed_zone}.")


def _is_about_clock(line: str) -> bool:
    patterns = (_UTC, _ABBREVIATION, _LOCAL, _OTHER_ZONE, _STANDARD_TIME, _CHANGING)
    return bool(zones_in(line)) or any(pattern.search(_words(line)) for pattern in patterns)


def _words(text: str) -> str:
    return re.sub(r"_|(?<=[a-z])(?=[A-Z])|(?<=date|time)(?=utc|gmt)", " ", re.sub("[−–]", "-", text))


def _is_zone(name: str) -> bool:
    try:
        parse_zone(name)
    except ValueError:
        return False
    return True


def _offsets_of(zone: tzinfo) -> list[timedelta]:
    return [zone.utcoffset(day) or timedelta() for day in _WINTER_AND_SUMMER]


def _standard_offset(name: str) -> str:
    return str(timezone(min(_offsets_of(parse_zone(name))))).removeprefix("UTC") or "UTC"
