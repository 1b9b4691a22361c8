"""Rewrites the lists in a device's payload whose items have times or names of their own, before the payload is mapped.

A position in such a list means nothing. Readings that a device has stored during an outage belong to their own times, and
``[{"id": "t1", "value": 3}]`` says the same as ``{"t1": 3}``.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from fluvial.producers.convert.named_fields import MAX_DEPTH, VALUE
from fluvial.producers.convert.time_parser import EARLIEST_EPOCH, LATEST_EPOCH

TIME_NAMES = ("timestamp", "time", "ts", "datetime", "date", "at", "measured_at", "event_time", "epoch", "t")
ID_NAMES = ("id", "name")
# Names of lists that say nothing about their values, which therefore get the same metric names as the current values.
CONTAINER_NAMES = frozenset(
    {"history", "readings", "measurements", "samples", "records", "data", "values", "log", "datalog", "buffer"}
)
# No integer of 64 bits is a later time in any unit.
_MAX_EPOCH = LATEST_EPOCH * 10**9
_REMOVED = object()


@dataclass(frozen=True, slots=True)
class StoredSample:
    """A list item that a device has buffered: the time that it states, or None, and its values, nested as in the payload."""

    time: Any
    values: Any


def split_samples(measures: Any, is_kept: Callable[[tuple[str, ...]], bool]) -> tuple[Any, list[StoredSample]]:
    """Return the measures of a payload without its lists of timed items, and these items as samples.

    A list of items with ids becomes an object. The value at a path stays unchanged if ``is_kept`` returns true for that path.
    """
    samples: list[StoredSample] = []

    def visit(value: Any, path: tuple[str, ...]) -> Any:
        if not isinstance(value, dict | list) or len(path) > MAX_DEPTH or (path and is_kept(path)):
            return value
        if isinstance(value, dict):
            members = {name: visit(member, (*path, name)) for name, member in value.items()}
            return {name: member for name, member in members.items() if member is not _REMOVED}
        if not value or not all(isinstance(item, dict) for item in value):
            return value
        if (time_name := _find_time_name(value)) is not None:
            samples.extend(_read_sample(item, time_name, path) for item in value)
            return _REMOVED
        return _name_by_ids(value) or value

    current = visit(measures, ())
    return {} if current is _REMOVED else current, samples


def _find_time_name(items: list[dict[str, Any]]) -> str | None:
    """Return the key under which items have their time, or None. One plausible time suffices: a clock may have been set late."""
    names = {name.lower(): name for item in items for name in item}
    candidates = (names[name] for name in TIME_NAMES if name in names)
    return next((name for name in candidates if any(_is_time(item.get(name)) for item in items)), None)


def _is_time(value: Any) -> bool:
    if isinstance(value, str):
        try:
            if ":" in value:
                return bool(datetime.fromisoformat(value))
            value = float(value)
        except ValueError:
            return False
    return isinstance(value, int | float) and EARLIEST_EPOCH <= value < _MAX_EPOCH


def _read_sample(item: dict[str, Any], time_name: str, path: tuple[str, ...]) -> StoredSample:
    members = {name: member for name, member in item.items() if name != time_name}
    values: Any = _name_by_ids([members]) or members
    if path and path[-1].lower() in CONTAINER_NAMES:
        path = path[:-1]
    elif path and members.keys() == {VALUE}:
        values = members[VALUE]
    for name in reversed(path):
        values = {name: values}
    return StoredSample(item.get(time_name), values)


def _name_by_ids(items: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the values of items by their ids, or None unless each has a value and an id of its own."""
    id_name = next((name for name in ID_NAMES if all(type(item.get(name)) in (str, int) for item in items)), None)
    if id_name is None or not all(VALUE in item for item in items):
        return None
    if len({str(item[id_name]) for item in items}) < len(items):
        return None
    return {
        str(item[id_name]) if name == VALUE else f"{item[id_name]}.{name}": member
        for item in items
        for name, member in item.items()
        if name != id_name
    }
