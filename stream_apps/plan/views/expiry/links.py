"""Finds the times that tie the output of a node to its inputs: a bucket in its scope, its position, or the clock.

Such a "link", which is unrelated to the links of checkpoints, lets stored rows expire: if no input before some time can change,
neither can the output before a related time. `frontiers` and `completeness` follow these links.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from fluvial.stream_apps.plan.views.expiry.bounds import find_least_value, move_bound
from fluvial.stream_apps.plan.views.nodes import POSITION, Access, ClockFilter, Join, Reach, Recompute, is_time
from fluvial.stream_apps.plan.views.syntax import column_of, parse_expression


@dataclass(frozen=True, slots=True)
class TimeLink:
    """Each output row has a time, and reads only the input rows within some reach of it.

    Attributes:
        sides: an `Access` for each input, with its time column as ``position``, and the reach as ``before`` and ``after``.
        is_position: whether all stores of the node have their times as positions.
    """

    sides: tuple[Access, ...]
    is_position: bool

    @property
    def columns(self) -> list[str]:
        """The time of each input."""
        return [side.position or "" for side in self.sides]


def list_links(node: Recompute, types: Mapping[str, str]) -> Iterator[TimeLink]:
    """Yield the links of a node, those of its scope first."""
    accesses = node.accesses
    is_ascending = not any(one.head or one.is_descending or one.has_nulls_first for one in accesses)
    has_positions = is_ascending and node.select.get(POSITION) != "0"
    positions = tuple(access.position or "" for access in accesses) if has_positions else ()
    scopes = list(zip(*(access.scope for access in accesses), strict=False))
    for columns in scopes:
        if is_time(types[columns[0]]):
            yield TimeLink(tuple(Access(position=column) for column in columns), is_position=columns == positions)
    are_times = bool(positions) and all(is_time(types.get(column, "")) for column in positions)
    is_in_scope = any(access.position in access.scope for access in accesses)
    if are_times and not is_in_scope and not any(access.before.gap for access in accesses):
        yield TimeLink(accesses, is_position=True)


def list_preserved_sides(node: Recompute) -> list[int]:
    """Return the inputs whose values are in all output rows: an outer join replaces the others with nulls."""
    if not isinstance(node, Join):
        return [0] if node.kind == "subquery" else list(range(len(node.inputs)))
    return {"INNER": [0, 1], "RIGHT": [1], "FULL": []}.get(node.join_type.removeprefix("ASOF "), [0])


def list_output_times(node: Recompute, link: TimeLink) -> Iterator[tuple[str, Reach, Reach]]:
    """Yield the columns with the time of an output row, and how much earlier and later each can be."""
    for number in list_preserved_sides(node):
        side = link.sides[number]
        if len(link.sides) == 1:
            yield link.columns[number], Reach(), Reach()
        elif not side.before.rows and not side.after.rows:
            yield link.columns[number], side.before | Reach(side.spread), side.after


def find_clock_bound(node: ClockFilter, types: Mapping[str, str], clock_ms: int) -> int | None:
    """Return the time before which the clock will move no row into or out of a filter, if there is one."""
    expressions = (text.removeprefix("try") for text in node.bounds.values())
    bounds = [move_bound(text, {node.clock: 1000 * clock_ms}, types, find_least_value) for text in expressions]
    return None if None in bounds else min(bound or 0 for bound in bounds)


def rejects_old_rows(node: ClockFilter) -> bool:
    """Return whether no row before `find_clock_bound` passes a filter."""
    if node.flag:
        return False
    condition = parse_expression(node.condition)
    kind = condition["type"].removesuffix("OREQUALTO")
    lower_operands = {
        "COMPARE_BETWEEN": ("lower",),
        "COMPARE_EQUAL": ("left", "right"),
        "COMPARE_GREATERTHAN": ("right",),
        "COMPARE_LESSTHAN": ("left",),
    }
    return any(column_of(condition[operand]) in node.bounds for operand in lower_operands.get(kind, ()))
