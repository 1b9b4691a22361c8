"""Parses times in other forms than ISO 8601 to microseconds since the epoch.

A time format is `AUTO` (all unambiguous forms), `DAY_FIRST`, `MONTH_FIRST`, `SPREADSHEET` (day numbers), or a pattern of
strptime. Formats of texts become regular expressions, so that Arrow parses whole columns at once. Their groups are named like the
directives of strptime, plus ``n`` for a zone's name and ``q`` for an East Asian word for AM or PM.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.errors import FluvialError

AUTO, DAY_FIRST, MONTH_FIRST, SPREADSHEET = "auto", "day-first", "month-first", "spreadsheet"

# Spreadsheets count days from 1899-12-30. The years 1950 to 2099 have these numbers.
FIRST_SPREADSHEET_DAY = np.datetime64("1899-12-30")
SPREADSHEET_DAYS = range(18_264, 73_051)

# Only names that mean one offset in the whole world. CST, for example, is also China's time.
ZONE_OFFSETS = {
    **dict.fromkeys(("Z", "UTC", "GMT", "WET"), "+0000"),
    **dict.fromkeys(("WEST", "CET", "MEZ"), "+0100"),
    **dict.fromkeys(("CEST", "MESZ", "EET", "SAST"), "+0200"),
    **dict.fromkeys(("EEST", "MSK"), "+0300"),
    **dict.fromkeys(("HKT", "SGT", "AWST"), "+0800"),
    **dict.fromkeys(("JST", "KST"), "+0900"),
    "AEST": "+1000",
    "AEDT": "+1100",
    "NZST": "+1200",
    "NZDT": "+1300",
    "EDT": "-0400",
    "MDT": "-0600",
    "PDT": "-0700",
}
_OFFSET = r"(?:UTC|GMT)? ?[+-]\d{1,2}(?::?\d{2})?"
_ZONE_NAME = r"[A-Z][A-Za-z]+(?:/[A-Za-z0-9_+-]+)+|[A-Z]{3,5}"
# An offset decides. A name after it, as Java, Go and JavaScript write one, adds nothing.
_ZONE = (
    rf"(?:(?P<z>[Zz]|{_OFFSET})(?: ?\([^()]*\)|(?:\[[^\[\]]*\])+| (?:{_ZONE_NAME}|[+-]\d+))?"
    rf"|[(\[]?(?P<n>{_ZONE_NAME}|{_OFFSET})[)\]]?)"
)
_HALF_DAY = r"(?:(?P<p>[AaPp](?:\.? ?[Mm])?)\b\.?)?"
# Chinese, Japanese and Korean name the half of the day before the hour.
_MORNING, _AFTERNOON = "上午|午前|오전", "下午|午後|오후"
_CLOCK = (
    rf"(?:(?:[ Tt,_]+(?:- |at |um )?|\b ?)(?:(?P<q>{_MORNING}|{_AFTERNOON}) ?)?(?P<H>\d{{1,2}})"
    r"(?:(?:[:.h：]|[时時点시] ?)(?P<M>\d{2})"
    r"(?:(?:[:.：m]|[分분] ?)(?P<S>\d{2})(?:[.,:](?P<f>\d{1,9}))?[s秒초]?|[m分분])?|[时時点시])?"
    rf"(?: Uhr)?\s*{_HALF_DAY}\s*{_ZONE}?)?"
)
# Latin letters. The class of all letters takes far longer to compile, which Arrow does in every call.
_MONTH_NAME = r"(?P<b>[A-Za-zÀ-ÿ]{3,10})\.?"
_DAY, _MONTH, _YEAR = r"(?P<d>\d{1,2})", r"(?P<m>\d{1,2})", r"(?P<Y>\d{4}|\d{2})"
_BETWEEN = r"[-/. ]"
_YEAR_FIRST = (
    rf"(?P<Y>\d{{4}})(?:[-/._:, ]|[.,] | ?[年년] ?){_MONTH}(?:[-/._:, ]|[.,] | ?[月월] ?){_DAY}(?:\.| ?[日일号])?"
    r"(?: ?\([^()0-9]+\))?"
)
_FRACTION_AND_ZONE = rf"(?:[.,](?P<f>\d{{1,9}}))?)?\s*{_ZONE}?"

# With the year first, the month comes next. With its name, it cannot be confused with a day.
_UNAMBIGUOUS = (
    rf"{_YEAR_FIRST}{_CLOCK}",
    # As in file names, and from separate columns: 2024-01-02_10-05-00, 2024 1 2 10 5.
    rf"{_YEAR_FIRST}[-_ T:/](?P<H>\d{{1,2}})[-_ ](?P<M>\d{{1,2}})(?:[-_ ](?P<S>\d{{1,2}}){_FRACTION_AND_ZONE}",
    rf"{_YEAR_FIRST}[-_ T:/](?P<H>\d{{2}})[:.]?(?P<M>\d{{2}})(?:[:.]?(?P<S>\d{{2}}){_FRACTION_AND_ZONE}",
    rf"(?P<Y>\d{{4}})(?P<m>\d{{2}})(?P<d>\d{{2}})[-_ T]?(?P<H>\d{{2}})[-:.]?(?P<M>\d{{2}})"
    rf"(?:[-:.]?(?P<S>\d{{2}}){_FRACTION_AND_ZONE}",
    rf"(?P<Y>\d{{4}})(?P<m>\d{{2}})(?P<d>\d{{2}}){_CLOCK}",
    rf"(?P<Y>\d{{4}}){_BETWEEN}{_MONTH_NAME}{_BETWEEN}{_DAY}{_CLOCK}",
    rf"(?:[A-Za-z]{{3,9}},? )?{_DAY}(?:\. ?|[- /]){_MONTH_NAME}[- /](?P<Y>\d{{4}}){_CLOCK}",
    rf"(?:[A-Za-z]{{3,9}},? )?{_MONTH_NAME} {_DAY},? (?P<Y>\d{{4}}){_CLOCK}",
    rf"(?:[A-Za-z]{{3}} )?{_MONTH_NAME} +{_DAY} (?P<H>\d{{2}}):(?P<M>\d{{2}}):(?P<S>\d{{2}})(?: {_ZONE})? (?P<Y>\d{{4}})",
)
# Spreadsheets turn some of a column's texts into dates, and leave the others.
_NAMED = {
    AUTO: _UNAMBIGUOUS,
    DAY_FIRST: (
        rf"{_DAY}{_BETWEEN}{_MONTH}{_BETWEEN}{_YEAR}{_CLOCK}",
        rf"{_DAY}(?:\. ?|[- ]){_MONTH_NAME}[- ]{_YEAR}{_CLOCK}",
        *_UNAMBIGUOUS,
    ),
    MONTH_FIRST: (rf"{_MONTH}{_BETWEEN}{_DAY}{_BETWEEN}{_YEAR}{_CLOCK}", *_UNAMBIGUOUS),
}
_TIME_OF_DAY = re.compile(r"\d{1,2}([:h]\d\d|([:.]\d\d){2}([.,]\d+)?)( ?[AaPp][Mm]?| Uhr)?( ?(Z|UTC|[+-]\d\d:?\d\d))?")
_INTERVAL = re.compile(r"(\d{1,2})[:.](\d\d)(?::00)? ?(?:[-–~]|to|bis) ?(\d{1,2})[:.](\d\d)(?::00)?(?: ?(?:h|Uhr))?")
AMBIGUOUS_DATE = rf"^\s*\d{{1,2}}{_BETWEEN}\d{{1,2}}{_BETWEEN}(\d{{4}}|\d{{2}})([ T,].*)?$"

# The directives of strptime: group and pattern. Two digits where no separator follows or precedes.
_DIRECTIVES = {
    "Y": ("Y", r"\d{4}"), "y": ("Y", r"\d{2}"), "m": ("m", r"\d{1,2}"), "d": ("d", r"\d{1,2}"), "H": ("H", r"\d{1,2}"),
    "I": ("H", r"\d{1,2}"), "M": ("M", r"\d{1,2}"), "S": ("S", r"\d{1,2}"), "f": ("f", r"\d{1,9}"),
    "j": ("j", r"\d{1,3}"), "p": ("p", r"[AaPp]\.?[Mm]\.?"), "b": ("b", r"\p{L}{3,10}"), "B": ("b", r"\p{L}{3,10}"),
    "z": ("z", r"Z|UTC|GMT|[+-]\d{2}:?\d{2}"), "a": ("", r"[A-Za-z]+"), "A": ("", r"[A-Za-z]+"),
}  # fmt: skip
# English, German, French, Spanish, Italian, Dutch and Portuguese, as spreadsheets write them. No name has two meanings.
_MONTHS = (
    "jan january januar jänner jän janv janvier enero ene gennaio gen januari janeiro",
    "feb february februar feber févr fév février febrero febbraio februari fevereiro fev",
    "mar march märz mär mrz mars marzo maart mrt março",
    "apr april avr avril abril abr aprile",
    "may mai mayo maggio mag mei maio",
    "jun june juni juin junio giugno giu junho",
    "jul july juli juil juillet julio luglio lug julho",
    "aug august août agosto ago augustus",
    "sep sept september septembre septiembre settembre set setembro",
    "oct october oktober okt octobre octubre ottobre ott outubro out",
    "nov november novembre noviembre novembro",
    "dec december dezember dez déc décembre diciembre dic dicembre dezembro",
)
_MONTH_NAMES = pa.array([name for names in _MONTHS for name in names.split()], pa.large_string())
_MONTH_NUMBERS = np.array([i for i, names in enumerate(_MONTHS, 1) for _ in names.split()])


class TimePatternError(FluvialError):
    """A time format cannot be used."""


@dataclass(frozen=True, slots=True)
class ParsedTimes:
    """n times. ``micros`` since 1970 are only meaningful where ``found``; they are local times where ``local``.

    ``zone_name`` has the names of zones that give no offset by themselves, such as Europe/Berlin or CST, or "".
    """

    micros: I64
    found: Mask
    local: Mask
    zone_name: NDArray[np.object_]


def check_format(name: str) -> str:
    """Return a time format that can be used.

    Raises:
        TimePatternError: it is neither a known name nor a pattern of a whole date.
    """
    if name != SPREADSHEET:
        _patterns(name)
    return name


def parse_formatted(texts: pa.Array, name: str) -> ParsedTimes:
    """Parse texts in a format: a name of this module, or a pattern such as "%d.%m.%Y %H:%M"."""
    if name == SPREADSHEET:
        return _day_numbers(texts)
    n = len(texts)
    out = ParsedTimes(np.zeros(n, np.int64), np.zeros(n, np.bool_), np.zeros(n, np.bool_), _no_names(n))
    texts = texts.cast(pa.large_string())
    if not pc.all(pc.string_is_ascii(texts)).as_py():  # the names of months are listed with composed accents
        texts = pc.utf8_normalize(texts, "NFC")
    texts = pc.utf8_trim_whitespace(pc.replace_substring_regex(texts, r"\s|\x{00A0}|\x{202F}", " "))
    has_digits = np.asarray(pc.match_substring_regex(texts, r"\d.*\d.*\d").fill_null(False))
    for pattern in _patterns(name):
        rows = np.flatnonzero(has_digits & ~out.found)
        if len(rows):
            one = _parse(texts.take(pa.array(rows)), pattern)
            out.micros[rows], out.found[rows], out.local[rows] = one.micros, one.found, one.local
            out.zone_name[rows] = one.zone_name
    return out


def is_time_of_day(text: str) -> bool:
    """Whether a text is a time of day or an interval of one. "3.41" is not, because it is also a number."""
    return bool(_TIME_OF_DAY.fullmatch(text) or _INTERVAL.fullmatch(text))


def interval_starts(texts: Sequence[str]) -> list[str] | None:
    """Return the starts of intervals such as "00:15-00:30", or None if a text is something else.

    The times of day "10:00-05:00" and "11:00-05:00" have a UTC offset, so intervals must be short and of equal length.
    """
    matches = [m for m in map(_INTERVAL.fullmatch, texts) if m]
    if not matches or len(matches) < len(texts):
        return None
    minutes = {(60 * (int(m[3]) - int(m[1])) + int(m[4]) - int(m[2])) % 1440 for m in matches}
    # An interval at a clock change seems an hour longer or shorter.
    if len({length % 60 for length in minutes}) > 1 or any(120 < length < 1380 for length in minutes):
        return None
    return [f"{m[1]}:{m[2]}" for m in matches]


def _no_names(n: int) -> NDArray[np.object_]:
    return np.full(n, "", np.object_)


@lru_cache(maxsize=16)
def _patterns(name: str) -> tuple[str, ...]:
    patterns = _NAMED.get(name) or (_from_strptime(name),)
    return tuple(f"^(?:{p})$" for p in patterns)


def _from_strptime(text: str) -> str:
    """Return the regular expression for a pattern of strptime."""
    known = f"use {DAY_FIRST}, {MONTH_FIRST}, {SPREADSHEET}, or a pattern such as %d.%m.%Y %H:%M"
    parts = re.findall(r"%-?(.)|([^%]+)|(%)", text)
    used: list[str] = []
    out = ""
    for i, (directive, literal, stray) in enumerate(parts):
        if literal:
            out += re.sub(r"(\\ )+", r"\\s+", re.escape(literal))
        elif directive == "%":
            out += "%"
        elif stray or directive not in _DIRECTIVES:
            raise TimePatternError(f"--time-format {text}: unknown directive %{directive}", hint=known)
        else:
            group, digits = _DIRECTIVES[directive]
            if (i and parts[i - 1][0]) or (i + 1 < len(parts) and parts[i + 1][0]):
                digits = digits.replace("{1,2}", "{2}").replace("{1,3}", "{3}")
            out += f"(?P<{group}>{digits})" if group else digits
            used.append(group)
    if any(used.count(g) > 1 for g in used if g):
        raise TimePatternError(f"--time-format {text}: a part of the time occurs twice", hint=known)
    if "Y" not in used or not ("j" in used or ("d" in used and {"m", "b"} & set(used))):
        raise TimePatternError(f"--time-format {text}: no year, month and day", hint=known)
    if "%I" in text.replace("%-", "%") and "p" not in used:
        raise TimePatternError(f"--time-format {text}: %I needs AM or PM", hint="add %p, or use %H")
    return out


def _parse(texts: pa.Array, pattern: str) -> ParsedTimes:
    """Parse texts with one regular expression. Texts that do not match, or are no valid date, are not ``found``."""
    parts = pc.extract_regex(texts, pattern=pattern)
    groups = {parts.type.field(i).name for i in range(parts.type.num_fields)}
    n = len(texts)
    found: Mask = np.asarray(parts.is_valid()).astype(np.bool_)
    if not found.any():
        return ParsedTimes(np.zeros(n, np.int64), found, found, _no_names(n))

    def texts_of(group: str) -> pa.Array:
        return pc.struct_field(parts, group).fill_null("").cast(pa.large_string())

    def either_text(group: str, other: str) -> pa.Array:
        texts = texts_of(group)
        return pc.if_else(pc.equal(texts, ""), texts_of(other), texts) if other in groups else texts

    def number(group: str, otherwise: int) -> I64:
        if group not in groups:
            return np.full(n, otherwise, np.int64)
        cells = texts_of(group)
        cells = pc.if_else(pc.equal(cells, ""), str(otherwise), cells)
        whole: I64 = np.asarray(cells.cast(pa.int64()))
        return whole

    year, month, day, hour = number("Y", 1970), number("m", 1), number("d", 1), number("H", 0)
    if "Y" in groups:  # 69 to 99 belong to the last century, as in POSIX
        short = np.asarray(pc.utf8_length(texts_of("Y"))) == 2
        year = np.where(short, year + np.where(year >= 69, 1900, 2000), year)
    if "b" in groups:
        index = pc.index_in(pc.utf8_lower(texts_of("b")), _MONTH_NAMES)
        found &= np.asarray(index.is_valid())
        month = _MONTH_NUMBERS[np.asarray(index.fill_null(0))]
    if "p" in groups:
        half = either_text("p", "q")
        given = np.asarray(pc.not_equal(half, ""))
        afternoon = np.asarray(pc.match_substring_regex(half, f"^([Pp]|{_AFTERNOON})"))
        found &= ~given | (hour <= 12)
        hour = np.where(given, hour % 12 + 12 * afternoon, hour)
    minute, second = number("M", 0), number("S", 0)
    midnight = (hour == 24) & (minute == 0) & (second == 0)  # the end of a day (ISO 8601)
    found &= (year >= 1) & (month >= 1) & (month <= 12) & ((hour <= 23) | midnight) & (minute <= 59) & (second <= 59)
    months = np.where(found, (year - 1970) * 12 + month - 1, 0)
    first, after = (m.astype("datetime64[M]").astype("datetime64[D]").astype(np.int64) for m in (months, months + 1))
    length = after - first
    if "j" in groups:
        day = number("j", 1)
        length = np.where((year % 4 == 0) & ((year % 100 != 0) | (year % 400 == 0)), 366, 365)
    found &= (day >= 1) & (day <= length)
    micros = (first + day - 1) * 86_400_000_000 + (hour * 3600 + minute * 60 + second) * 1_000_000
    if "f" in groups:
        digits = pc.utf8_slice_codeunits(pc.utf8_rpad(texts_of("f"), 6, "0"), 0, 6)
        micros += np.asarray(digits.cast(pa.int64()))
    if "z" not in groups:
        return ParsedTimes(micros, found, found.copy(), _no_names(n))
    zones = either_text("z", "n").dictionary_encode()
    names, which = zones.dictionary.to_pylist(), np.asarray(zones.indices)
    offsets = [_offset_minutes(name) for name in names]
    minutes = np.array([offset or 0 for offset in offsets], np.int64)[which]
    local = np.array([offset is None for offset in offsets], np.bool_)[which]
    found &= np.abs(minutes) <= 18 * 60
    zone_name = np.where(found & local, np.array(names, np.object_)[which], "")
    return ParsedTimes(micros - minutes * 60_000_000, found, found & local, zone_name)


def _offset_minutes(zone: str) -> int | None:
    """Return the UTC offset of a zone such as "GMT+2" or "CEST", or None if the text does not give it."""
    offset = re.search(r"^(?:UTC|GMT)? ?([+-])(\d{1,2}?):?(\d\d)?$", ZONE_OFFSETS.get(zone.upper(), zone))
    if offset is None:
        return None
    return int(f"{offset[1]}1") * (60 * int(offset[2]) + int(offset[3] or 0))


def _day_numbers(texts: pa.Array) -> ParsedTimes:
    """Parse day numbers with a fraction for the time of day. They are exact to the millisecond."""
    texts = pc.replace_substring(pc.utf8_trim_whitespace(texts.cast(pa.large_string())), ",", ".")
    plain = pc.match_substring_regex(texts, r"^\d{1,6}(\.\d*)?([eE][+-]?\d+)?$").fill_null(False)
    days = np.asarray(pc.if_else(plain, texts, "0").cast(pa.float64()).fill_null(0.0))
    found = np.asarray(plain) & (days >= SPREADSHEET_DAYS.start) & (days < SPREADSHEET_DAYS.stop)
    first = int(FIRST_SPREADSHEET_DAY.astype(np.int64))
    micros = np.rint((np.where(found, days, 0) + first) * 86_400_000).astype(np.int64) * 1_000
    return ParsedTimes(micros, found, found.copy(), _no_names(len(found)))
