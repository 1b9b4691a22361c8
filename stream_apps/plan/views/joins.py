"""Plans joins, and subqueries in expressions. The scope is what both sides must have in common.

One side is the "anchor": an output row has the position of its row there. A changed row of the anchor only reads its own matches.

    a JOIN b ON a.k = b.k                                      scope k; all rows of b
    … AND b.t BETWEEN a.t AND a.t + INTERVAL 1 MINUTE          scope k, position t; the next minute of b
    a ASOF JOIN b ON a.k = b.k AND a.t >= b.t                  scope k, position t; one row of b before

Each input gets an `Access`: the scope is the join key, and the reach says how far from the anchor's position matches can be. Both
sides are repartitioned by the key unless they are already partitioned alike. An inner join on equal keys becomes a `DeltaJoin`,
which stores no output.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of, exchange
from fluvial.stream_apps.plan.views.clock import reads_clock
from fluvial.stream_apps.plan.views.expiry.event_times import mark_join
from fluvial.stream_apps.plan.views.filters import filter_here, plan_filter
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    POSITION,
    SCOPE,
    UNLIMITED,
    WHOLE_SCOPE,
    Access,
    DeltaJoin,
    Join,
    Node,
    Reach,
    Recompute,
    Traits,
    is_number,
    is_time,
)
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    parse_expression,
    print_expression,
    reference,
)
from fluvial.stream_apps.plan.views.time_orders import find_time_orders

_SPREAD_US = 1_000


@dataclass(frozen=True, slots=True)
class _Sides:
    """Two nodes whose rows with equal ``keys`` are in the same partition, and the conditions besides that equality."""

    nodes: tuple[Node, Node]
    keys: tuple[tuple[str, ...], tuple[str, ...]]
    others: list[Tree]


def plan_join(builder: Builder, left: Node, right: Node, kind: str, conditions: Sequence[Tree]) -> Node:
    """Return a join. ``kind`` is what precedes ``JOIN``, such as ``INNER`` or ``ASOF LEFT``."""
    if kind in ("INNER", "RIGHT", "SEMI"):
        left, conditions = _filter_side(builder, left, conditions)
    if kind in ("INNER", "LEFT", "SEMI", "ANTI"):
        right, conditions = _filter_side(builder, right, conditions)
    if kind == "INNER" and (timed := list(filter(reads_clock, conditions))):
        timeless = [condition for condition in conditions if condition not in timed]
        return filter_here(builder, plan_join(builder, left, right, kind, timeless), timed)
    left, right, conditions = _call_functions_of_keys(builder, left, right, conditions)
    # A `DeltaJoin` evaluates its condition again for a removal, which a function might answer differently.
    calling = list(filter(calls_function, conditions))
    if kind == "INNER" and calling and has_key(builder, left, right, conditions):
        plain = [condition for condition in conditions if condition not in calling]
        return filter_here(builder, plan_join(builder, left, right, kind, plain), calling)
    sides = _gather_sides(builder, left, right, conditions)
    traits = [node.traits for node in sides.nodes]
    is_unique = [one.is_unique_by(key) for one, key in zip(traits, sides.keys, strict=True)]
    anchor = int(kind == "RIGHT" or (kind == "INNER" and is_unique[0] and not is_unique[1]))
    is_filter = kind.endswith(("SEMI", "ANTI"))
    has_one_match = is_filter or kind.startswith("ASOF") or is_unique[1 - anchor]
    joined = replace(
        traits[anchor],
        key=traits[anchor].key if has_one_match else (*traits[0].key, *traits[1].key),
        is_unique=traits[anchor].is_unique and has_one_match,
        not_null=traits[anchor].not_null | (traits[1 - anchor].not_null if kind.endswith("INNER") else set()),
        is_changing=True,
    )
    select = {name: f"__input{anchor}.{name}" for name in (SCOPE, POSITION)}
    if kind.endswith(("FULL", "ASOF RIGHT")):
        accesses = [builder.choose_access(key) for key in sides.keys]
        accesses = [replace(access, scope=key) for access, key in zip(accesses, sides.keys, strict=True)]
        select = {name: f"coalesce(__input0.{name}, __input1.{name})" for name in select}
        joined = Traits(joined.place, key=joined.key)
    elif kind.startswith("ASOF"):
        accesses = _access_nearest(builder, sides)
    else:
        accesses = _access_interval(builder, sides, anchor)
    columns = left.columns if is_filter else (*left.columns, *right.columns)
    select |= {f"{IDENTITY}{side}": f"__input{side}.{ID}" for side in ((anchor,) if has_one_match else (0, 1))}
    clauses = f"FROM __input0 {kind} JOIN __input1 ON {_print_all(conditions)}"
    builder.describe(sides.nodes, f"SELECT 1 {clauses}")
    select |= {column: column for column in columns}
    # An ASOF join needs its plain inequality.
    fallible = [] if kind.startswith("ASOF") else sides.others
    equalities = [condition["type"] for condition in conditions if condition not in sides.others]
    has_strict_keys = set(equalities) == {"COMPARE_EQUAL"}
    joins_changes = kind == "INNER" and has_strict_keys
    if joins_changes:
        joined = replace(joined, is_changing=any(one.is_changing for one in traits))
    elif not has_one_match and kind != "FULL" and accesses[anchor].position != ID:
        accesses = _spread_ties(accesses, anchor) if builder.handles(SpecialCase.TIED_TIMES) else accesses
    join = (DeltaJoin if joins_changes else Join)(
        kind="join",
        join_type=kind,
        safe_condition=_print_all([condition for condition in conditions if condition not in fallible]),
        fallible_condition=_print_all(fallible),
        has_unused_equality=any(_equates_sides(condition, left, right) for condition in sides.others),
        has_strict_keys=has_strict_keys,
        inputs=sides.nodes,
        columns=columns,
        traits=joined,
        select=select,
        clauses=clauses,
        accesses=tuple(accesses),
    )
    return mark_join(builder, join)


def has_key(builder: Builder, left: Node, right: Node, conditions: Sequence[Tree]) -> bool:
    """Return whether one of the conditions of a join gives it a scope."""
    return any(split_equality(builder, left, right, condition) for condition in conditions)


def _call_functions_of_keys(
    builder: Builder, left: Node, right: Node, conditions: Sequence[Tree]
) -> tuple[Node, Node, list[Tree]]:
    """Return sides with columns for the equated values that call Python functions, and conditions that compare these."""
    compared = []
    for condition in conditions:
        if calls_function(condition) and (pair := split_equality(builder, left, right, condition)):
            left, [left_column] = builder.compute(left, pair[:1])
            right, [right_column] = builder.compute(right, pair[1:])
            compared.append(condition | {"left": reference(left_column), "right": reference(right_column)})
        else:
            compared.append(condition)
    return left, right, compared


def _equates_sides(condition: Tree, left: Node, right: Node) -> bool:
    reads_both = all(columns_of(condition).intersection(side.columns) for side in (left, right))
    return reads_both and condition["type"] in ("COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM")


def _print_all(conditions: Sequence[Tree]) -> str:
    return " AND ".join(map(print_expression, conditions)) or "true"


def _filter_side(builder: Builder, node: Node, conditions: Sequence[Tree]) -> tuple[Node, list[Tree]]:
    """Return a side after the conditions that name only its columns, and the other conditions."""
    own = [condition for condition in conditions if columns_of(condition) <= set(node.columns)]
    return plan_filter(builder, node, own), [condition for condition in conditions if condition not in own]


def plan_subquery(builder: Builder, outer: Node, inner: Node, expression: Tree, conditions: Sequence[Tree]) -> Node:
    """Return ``outer`` with a last column for an expression that reads the rows of ``inner`` which meet the conditions."""
    # With this order, an aggregate that belongs to the outer query is an error.
    result = builder.new_columns([outer, inner], [print_expression(expression)], f"FROM __input0 ORDER BY {ID}")
    node = plan_lateral(builder, (outer, inner), result, "FROM __input0", conditions)
    return replace(node, traits=replace(node.traits, is_unique=outer.traits.is_unique))


def plan_lateral(
    builder: Builder, inputs: tuple[Node, Node], results: Mapping[str, str], clauses: str, conditions: Sequence[Tree]
) -> Node:
    """Return a node that extends each row of the first input, from the rows of the second that meet the conditions.

    ``results`` has the SQL of each new column, and ``clauses`` the node's statement from ``FROM`` on.
    """
    sides = _gather_sides(builder, *inputs, conditions)
    subquery = Recompute(
        kind="subquery",
        inputs=sides.nodes,
        columns=(*inputs[0].columns, *results),
        traits=replace(sides.nodes[0].traits, is_unique=False, is_changing=True),
        select={column: column for column in (SCOPE, POSITION, *inputs[0].columns)} | {IDENTITY: ID, **results},
        clauses=clauses,
        accesses=tuple(_access_interval(builder, sides, 0)),
    )
    return mark_join(builder, subquery)


def _gather_sides(builder: Builder, left: Node, right: Node, conditions: Sequence[Tree]) -> _Sides:
    """Compute the join keys that the conditions equate, and bring the rows with equal keys into the same partition."""
    pairs = []
    others = []
    for condition in conditions:
        if pair := split_equality(builder, left, right, condition):
            pairs.append(pair)
        else:
            others.append(condition)
    left, left_key = builder.compute(left, [pair[0] for pair in pairs])
    right, right_key = builder.compute(right, [pair[1] for pair in pairs])
    partners = dict(zip(left_key, right_key, strict=True))
    is_together = (
        left.traits.place == right.traits.place
        and left.traits.partitioning is not None
        and tuple(map(partners.get, left.traits.partitioning)) == right.traits.partitioning
    )
    nodes = (left, right) if is_together else (exchange(left, left_key), exchange(right, right_key))
    return _Sides(nodes, (tuple(left_key), tuple(right_key)), others)


def split_equality(builder: Builder, left: Node, right: Node, condition: Tree) -> list[Tree] | None:
    """Return the expressions of both sides that a condition equates, converted to one type."""
    if condition["type"] not in ("COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM"):
        return None
    for pair in ([condition["left"], condition["right"]], [condition["right"], condition["left"]]):
        left_columns, right_columns = map(columns_of, pair)
        reads_own_sides = left_columns <= set(left.columns) and right_columns <= set(right.columns)
        if not (left_columns and right_columns and reads_own_sides):
            continue
        types = builder.list_types([left, right], pair)
        if types[0] == types[1]:
            return pair if builder.can_group_by(types[0]) else None
        if all(map(is_number, types)) or all(map(is_time, types)):
            common = builder.describe([], f"SELECT coalesce(NULL::{types[0]}, NULL::{types[1]})")[0][1]
            return [
                parse_expression(text if kind == common else f"CAST({text} AS {common})")
                for text, kind in zip(map(print_expression, pair), types, strict=True)
            ]
    return None


def _access_interval(builder: Builder, sides: _Sides, anchor: int) -> list[Access]:
    """Return the accesses for the narrowest interval of times that the conditions allow."""
    own_columns = sides.nodes[anchor].columns
    # By the time of the anchor and that of the other side: how much earlier and later the second can be.
    intervals: dict[tuple[str, str], list[int]] = {}
    for earlier, later, slack in find_time_orders(builder.types, sides.others):
        if (earlier in own_columns) != (later in own_columns):
            direction = int(later in own_columns)
            interval = intervals.setdefault((later, earlier) if direction else (earlier, later), [UNLIMITED, UNLIMITED])
            interval[direction] = min(interval[direction], max(slack, 0))
    accesses = _access_by_key(sides, anchor)
    if intervals:
        (own_time, other_time), (before, after) = min(intervals.items(), key=lambda item: sum(item[1]))
        accesses[anchor] = Access(sides.keys[anchor], own_time)
        accesses[1 - anchor] = Access(sides.keys[1 - anchor], other_time, Reach(before), Reach(after))
    return accesses


def _spread_ties(accesses: Sequence[Access], anchor: int) -> list[Access]:
    """Return accesses that spread the anchor's equal times over a millisecond, so they need not be joined at once."""
    return [
        replace(access, spread=_SPREAD_US)
        if side == anchor
        else replace(access, before=Reach(min(access.before.distance + _SPREAD_US, UNLIMITED)))
        for side, access in enumerate(accesses)
    ]


def _access_by_key(sides: _Sides, anchor: int) -> list[Access]:
    """Return accesses with which each row of the anchor reads all rows of the other side that have its key."""
    return [
        Access(key, ID) if side == anchor else Access(key, None, WHOLE_SCOPE, WHOLE_SCOPE)
        for side, key in enumerate(sides.keys)
    ]


def _access_nearest(builder: Builder, sides: _Sides) -> list[Access]:
    """Return the accesses of an ``ASOF`` join, in which a left row reads the one nearest row on the right."""
    bounds = list(find_time_orders(builder.types, sides.others))
    if len(sides.others) != 1 or len(bounds) != 1 or bounds[0][2]:
        return _access_by_key(sides, 0)
    earlier, later, _ = bounds[0]
    if later in sides.nodes[0].columns:
        return [Access(sides.keys[0], later), Access(sides.keys[1], earlier, before=Reach(rows=1))]
    return [Access(sides.keys[0], earlier), Access(sides.keys[1], later, after=Reach(rows=1))]
