"""Reads the options of a table or view: ``WITH (key = 'meter', fields = {'meter': 'device.id'})``."""

import csv
import difflib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.grammar import read_text
from fluvial.stream_apps.declare.sql.habits import OPTION_HABITS
from fluvial.stream_apps.declare.sql.tokens import Cursor

_HINT = "write options as WITH (name = 'value', other = 'a, b')"
_UNITS_MS = {
    **dict.fromkeys(("s", "second", "seconds"), SECOND_MS),
    **dict.fromkeys(("min", "minute", "minutes"), MINUTE_MS),
    **dict.fromkeys(("h", "hour", "hours"), HOUR_MS),
    **dict.fromkeys(("d", "day", "days"), DAY_MS),
    **dict.fromkeys(("week", "weeks"), 7 * DAY_MS),
    **dict.fromkeys(("month", "months"), 31 * DAY_MS),
    **dict.fromkeys(("year", "years"), 366 * DAY_MS),
}
_DURATION = re.compile(rf"([0-9]{{1,9}})\s*({'|'.join(_UNITS_MS)})")


@dataclass(frozen=True, slots=True)
class Option:
    """An option. Its value is a text, number, boolean, tuple or dict, and begins at ``location``."""

    name: str
    value: Any
    location: Location

    def split_names(self) -> tuple[str, ...]:
        """Return the names in ``'a, "b c"'`` or ``['a', 'b c']``."""
        names = self.value
        if isinstance(names, str):
            line = " ".join(names.strip().splitlines())
            names = tuple(name.strip() for name in next(csv.reader([line], skipinitialspace=True)))
        if not isinstance(names, tuple) or not all(isinstance(name, str) and name for name in names):
            self.location.refuse(f"{self.name} is {self.value!r}", f"give names, as in {self.name} = 'a, b'")
        if len({name.lower() for name in names}) < len(names):
            self.location.refuse(f"{self.name} has a name twice", "remove one")
        return names

    def read_duration(self, example: str = "90 days") -> int:
        """Return the milliseconds in a text like ``'90 days'``. Months and years count with their greatest length."""
        match = _DURATION.fullmatch(self.value.strip().lower()) if isinstance(self.value, str) else None
        if match is None or not int(match[1]):
            hint = f"write a positive whole number and a unit from seconds to years, as in {self.name} = '{example}'"
            self.location.refuse(f"{self.name} is {self.value!r}", hint)
        return int(match[1]) * _UNITS_MS[match[2]]


def suggest_name(name: str, choices: Iterable[str]) -> str:
    """Return a hint for a name that is none of the choices."""
    spellings = {choice.lower(): choice for choice in choices}
    similar = difflib.get_close_matches(name.lower(), spellings, n=1)
    return f"did you mean {spellings[similar[0]]}?" if similar else f"use one of {', '.join(spellings.values())}"


def find_column(name: str, columns: Sequence[str], location: Location) -> str:
    """Return a column as it is declared. As in DuckDB, case does not matter, even in quotes."""
    spellings = {column.lower(): column for column in columns}
    if name.lower() not in spellings:
        location.refuse(f"there is no column {name}", suggest_name(name, columns))
    return spellings[name.lower()]


def read_options(cursor: Cursor, allowed: Sequence[str]) -> dict[str, Option]:
    """Read ``WITH (…)`` if it comes next, and return the valid options by name."""
    options: dict[str, Option] = {}
    if not cursor.accept("WITH"):
        return options
    cursor.expect("(", _HINT)
    while not cursor.accept(")"):
        with cursor.recover(",", ")"):
            option = _read_option(cursor, allowed, options)
            options[option.name] = option
            if not cursor.is_at(",", ")"):
                cursor.refuse_next('"," or ")"', _HINT)
        if not cursor.accept(",") and not cursor.is_at(")"):
            break
    return options


def _read_option(cursor: Cursor, allowed: Sequence[str], earlier: Iterable[str]) -> Option:
    location = cursor.peek().location
    name = _read_name(cursor).lower()
    if name not in allowed:
        hints = (hint for pattern, hint in OPTION_HABITS.items() if re.fullmatch(pattern, name))
        location.refuse(f"unknown option {name}", next(hints, suggest_name(name, allowed)))
    if name in earlier:
        location.refuse(f"option {name} is given twice", "remove one")
    cursor.expect("=", _HINT)
    location = cursor.peek().location
    return Option(name, _read_value(cursor), location)


def _read_name(cursor: Cursor) -> str:
    if cursor.peek().kind == "string_const":
        return read_text(cursor.take())
    return ".".join(token.name for token in cursor.take_path(_HINT))


def _read_value(cursor: Cursor) -> Any:
    if cursor.accept("{") or cursor.accept("MAP {"):
        return _read_mapping(cursor)
    if cursor.is_at("[", "("):
        closing = "]" if cursor.take().text == "[" else ")"
        items = []
        while not cursor.accept(closing):
            items.append(_read_value(cursor))
            _read_separator(cursor, closing)
        return tuple(items)
    if cursor.is_at("TRUE", "FALSE"):
        return cursor.take().word == "TRUE"
    if cursor.is_at("NULL"):
        cursor.refuse_next("a value", "leave it out")
    if cursor.is_at("-") or cursor.peek().kind == "numeric_const":
        return _read_number(cursor)
    return _read_name(cursor)


def _read_number(cursor: Cursor) -> float:
    sign = -1 if cursor.accept("-") else 1
    token = cursor.take()
    try:
        return sign * (int(token.text) if token.text.replace("_", "").isdigit() else float(token.text))
    except ValueError:
        token.location.refuse(f"{token.text} is not a number", "write a text in single quotes")


def _read_mapping(cursor: Cursor) -> dict[str, Any]:
    mapping = {}
    while not cursor.accept("}"):
        location = cursor.peek().location
        name = _read_name(cursor)
        if name in mapping:
            location.refuse(f"{name} is given twice", "remove one")
        cursor.expect(":", "write {'name': 'value'}")
        mapping[name] = None if cursor.accept("NULL") else _read_value(cursor)
        _read_separator(cursor, "}")
    return mapping


def _read_separator(cursor: Cursor, closing: str) -> None:
    if not cursor.is_at(closing) and not cursor.accept(","):
        cursor.refuse_next(f'"," or "{closing}"', _HINT)
