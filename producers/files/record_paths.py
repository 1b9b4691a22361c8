"""Resolves dotted paths in nested records: ``a.b.0`` is item 0 of the list b in the object a.

Imports, payload mappings and the copier use these paths. A key may itself contain dots, so a path is first resolved against a
record to its "steps", the keys and list positions. The module also lists the paths of records, and explodes a record into one for
each item of a list.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import zip_longest
from typing import Any

from fluvial.producers.convert.written_values import WrittenNumber

MAX_DEPTH = 64
_FEW_KEYS = 100
Record = dict[str, Any]
PathParts = tuple[str, ...]


def resolve_path(value: Any, column: str) -> PathParts | None:
    """Return the steps to a column's value in a record, or None if the record does not have it."""
    if _has(value, column):
        return (column,)
    at = column.rfind(".")
    while at > 0:
        head = column[:at]
        if _has(value, head):
            below = resolve_path(value_at(value, (head,)), column[at + 1 :])
            if below is not None:
                return (head, *below)
        at = column.rfind(".", 0, at)
    return None


def _has(value: Any, step: str) -> bool:
    if isinstance(value, dict):
        return step in value
    if isinstance(value, list) and not step.isdecimal():
        return any(isinstance(item, dict) and step in item for item in value)
    return isinstance(value, list) and int(step) < len(value)


def value_at(value: Any, steps: PathParts) -> Any:
    """Return the value after some steps, or None if there is none. Below a list, return the values of all items."""
    at = value
    for s in steps:
        if not isinstance(at, dict):
            return _values_in_lists(value, steps)
        at = at.get(s)
    return at


def _values_in_lists(value: Any, steps: PathParts) -> Any:
    for i, s in enumerate(steps):
        if isinstance(value, dict):
            value = value.get(s)
        elif isinstance(value, list) and not s.isdecimal():
            return [value_at(item, steps[i:]) for item in value]
        elif isinstance(value, list) and int(s) < len(value):
            value = value[int(s)]
        else:
            return None
    return value


def leaves_of(value: Any, depth: int = 0) -> dict[str, float | str]:
    """Return every number and text below an object by its dotted path, without lists and booleans."""
    leaves: dict[str, float | str] = {}
    if isinstance(value, dict) and depth < MAX_DEPTH:
        for key, inner in value.items():
            if type(inner) in (int, float, WrittenNumber):
                leaves[key] = _double(inner)
            elif isinstance(inner, str):
                leaves[key] = inner
            elif isinstance(inner, dict):
                leaves |= {f"{key}.{leaf}": number for leaf, number in leaves_of(inner, depth + 1).items()}
    return leaves


def _double(number: float) -> float:
    try:
        return float(number)
    except OverflowError:
        return float("inf")


def paths_of(record: dict[str, Any], depth: int = 0) -> Iterator[str]:
    """Yield the dotted path of every value. A list is one value."""
    for key, inner in record.items():
        if isinstance(inner, dict) and inner and depth < MAX_DEPTH:
            yield from (f"{key}.{p}" for p in paths_of(inner, depth + 1))
        else:
            yield key


def find_filled_paths(records: Sequence[Record], skipped: Collection[str], steps: PathParts = ()) -> Iterator[str]:
    """Yield the paths at which any record has a value, except at and below the ``skipped`` ones."""
    keys = {key for key in set().union(*records) if ".".join((*steps, key)) not in skipped}
    for key, values in sorted(_collect_values(records, keys).items()):
        objects = [value for value in values if isinstance(value, dict)] if len(steps) < MAX_DEPTH else []
        if len(objects) + values.count(None) < len(values):
            yield ".".join((*steps, key))
        yield from find_filled_paths(objects, skipped, (*steps, key))


def _collect_values(records: Sequence[Record], keys: set[str]) -> dict[str, list[Any]]:
    if len(keys) <= _FEW_KEYS:
        return {key: [record.get(key) for record in records] for key in keys}
    # Where keys are data, each record has only some of them.
    values_by_key = defaultdict(list)
    for record in records:
        for key in keys.intersection(record):
            values_by_key[key].append(record[key])
    return values_by_key


class UnequalListsError(ValueError):
    """Lists that are read side by side have different lengths."""


def explode(record: Record, paths: Sequence[str]) -> list[Record]:
    """Return one record per item of the lists at some paths, with the item in the place of its list.

    Several lists are read side by side. An object stands for its lists of values or, if it has none, for the list of its
    entries, which have a ``key`` and a ``value``. The path "." is the record itself. A record without items is returned
    as it is, so that it is counted.

    Raises:
        UnequalListsError: the lists have different lengths.
    """
    lists: dict[PathParts, list[Any]] = {}
    for path in paths:
        steps = () if path == "." else resolve_path(record, path)
        if steps is not None:
            lists |= _lists_at(value_at(record, steps), steps)
    if len({len(items) for items in lists.values()}) > 1:
        lengths = ", ".join(f"{'.'.join(steps)} has {len(items)}" for steps, items in lists.items())
        raise UnequalListsError(f"lists with different numbers of items: {lengths}")
    rows = []
    for items in zip_longest(*lists.values()):
        row = record
        for steps, item in zip(lists, items, strict=True):
            row = _replace_at(row, steps, _by_position(item))
        rows.append(row)
    return rows or [record]


def _lists_at(value: Any, steps: PathParts) -> dict[PathParts, list[Any]]:
    if isinstance(value, list):
        return {steps: value}
    if not isinstance(value, dict):
        return {}
    parallel = {(*steps, key): inner for key, inner in value.items() if isinstance(inner, list)}
    if parallel and not any(isinstance(item, dict | list) for items in parallel.values() for item in items):
        return parallel
    return {steps: [{"key": key, "value": inner} for key, inner in value.items()]}


def _by_position(item: Any) -> Any:
    """Return a pair such as [time, value] as an object, so that its values are columns."""
    return {str(i): inner for i, inner in enumerate(item)} if isinstance(item, list) else item


def _replace_at(value: Any, steps: PathParts, replacement: Any) -> Any:
    if not steps:
        return replacement
    value = _by_position(value)
    return {**value, steps[0]: _replace_at(value.get(steps[0]), steps[1:], replacement)}
