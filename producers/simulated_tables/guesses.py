"""Guesses values that may pass a ``CHECK``, from the constants in its condition. DuckDB then decides whether they do.

A simulation calls `guess_value` for a column of a made-up row that fails a check. The column's `Domain` describes its usual
values, and the `Moment` has the time and the random generator of the row.
"""

import re
import string
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import pairwise
from random import Random
from typing import Any

from fluvial.base.formats.avro.sql_types import SqlType, TableCheck
from fluvial.producers.simulated_tables.domains import Domain
from fluvial.producers.simulated_tables.values import (
    TIME_TYPES,
    Moment,
    compute_level,
    fit_number,
    format_time,
    is_number,
    make_value,
)
from fluvial.stream_apps.plan.views.syntax import parse_expression, walk

_MAX_TEXT_LENGTH = 1_000
_ALPHABETS = (string.ascii_uppercase, string.ascii_lowercase, string.digits)
# One character of a regular expression, and how often it occurs.
_ATOM = re.compile(r"(?P<character>\[[^\]]+\]|\\.|[^()^$])(?:\{(?P<count>\d+),?\d*\}|[+*?])?")


@dataclass(frozen=True, slots=True)
class _Constants:
    numbers: tuple[float, ...]
    texts: tuple[str, ...]


def guess_value(
    check: TableCheck, domain: Domain, sql_type: SqlType, moment: Moment, neighbours: Mapping[str, Any]
) -> Any:
    """Return another value for a column of a row that fails a check. ``neighbours`` are the check's other columns in that row."""
    constants = _find_constants(check)
    if is_number(sql_type):
        limits = [*constants.numbers, *_list_numbers(list(neighbours.values()))]
        return fit_number(_guess_number(limits, compute_level(domain.name, moment), moment.random), sql_type)
    if sql_type.name in TIME_TYPES:
        return format_time(_guess_time(constants.texts, moment), sql_type)
    value = make_value(domain, sql_type, moment)
    if sql_type.name == "VARCHAR":
        return _guess_text(value, constants, moment.random)
    if sql_type.carrier == "array":
        return [value[0]] * _guess_length(constants, moment.random)
    return value


@cache
def _find_constants(check: TableCheck) -> _Constants:
    literals = [part["literal"] for part in walk(parse_expression(check.condition)) if "literal" in part]
    texts = [literal["text"] for literal in literals if literal["kind"] == "STRING"]
    return _Constants(tuple(_list_numbers([literal.get("text") for literal in literals])), tuple(texts))


def _list_numbers(values: Sequence[Any]) -> list[float]:
    numbers = []
    for value in values:
        with suppress(TypeError, ValueError):
            if abs(float(value)) < 1e38:  # no type has more digits, and this excludes NaN
                numbers.append(float(value))
    return numbers


def _guess_number(limits: Sequence[float], level: float, random: Random) -> float:
    """Return one of the limits, or a number between two of them or beyond all.

    Half of the latter are placed at ``level``, a share from 0 to 1 that drifts with the time like other simulated values.
    """
    points = sorted({0.0, 1.0, *limits})
    if random.random() < 0.25:
        return random.choice(points)
    low, high = random.choice(list(pairwise([2 * points[0] - 10, *points, 2 * points[-1] + 10])))
    share = random.choice([level, random.random()])
    return round(low + (high - low) * share, 2 if high - low >= 1 else 6)


def _guess_time(texts: Sequence[str], moment: Moment) -> datetime:
    random = moment.random
    times = [moment.time]
    for text in texts:
        with suppress(ValueError):
            times.append(datetime.fromisoformat(text).replace(tzinfo=UTC))
    # From a second to three years, in either direction.
    seconds = random.choice([-1, 0, 1]) * round(10 ** random.uniform(0, 8))
    with suppress(OverflowError):
        return random.choice(times) + timedelta(seconds=seconds)
    return moment.time


def _guess_text(label: str, constants: _Constants, random: Random) -> str:
    length = _guess_length(constants, random)
    guesses = [label.upper(), "".join(random.choices(random.choice(_ALPHABETS), k=length))]
    if constants.texts:
        text = random.choice(constants.texts)
        like_match = text.replace("_", "x").replace("%", str(random.randrange(1_000)))
        guesses += [text, like_match, _match_pattern(text, random), f"{text}{label}", f"{label}{text}"]
    return random.choice(guesses)


def _guess_length(constants: _Constants, random: Random) -> int:
    length = int(random.choice(constants.numbers or (3,))) + random.choice([-1, 0, 0, 1])
    return min(max(length, 0), _MAX_TEXT_LENGTH)


def _match_pattern(pattern: str, random: Random) -> str:
    """Return a text that matches a regular expression, if that is a simple one."""
    pattern = re.sub(r"\((?:\?:)?([^()]*)\)[+*?]?", lambda group: random.choice(group[1].split("|")), pattern)
    characters = []
    for atom in _ATOM.finditer(random.choice(pattern.split("|"))):
        count = min(int(atom["count"] or 1), _MAX_TEXT_LENGTH)
        characters += random.choices(_list_matching_characters(atom["character"]), k=count)
    return "".join(characters)


@cache
def _list_matching_characters(pattern: str) -> Sequence[str]:
    # Python warns about what looks like a nested set, such as DuckDB's [[:alpha:]].
    with suppress(re.error):
        for alphabet in () if "[[" in pattern else (string.ascii_letters + string.digits, string.printable):
            if matches := re.findall(pattern, alphabet):
                return matches
    return [pattern]
