"""Finds the nodes between the events and the node that aggregates them, and plans these again over summaries of the events.

readings → join with devices → filter → join with buildings → total

Such a chain of nodes is a "path", and each of its nodes is a "step". A "summary" is one row with the totals of all events that
the steps treat alike. Following a path tells an `EventValues` which values of the events the steps read, and these become the
groups of the summaries. `NotCompactError` means that a step needs single events.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial

from fluvial.stream_apps.plan.views.builder import exchange, measure_interval
from fluvial.stream_apps.plan.views.compact.clock_buckets import compare_buckets
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.joins import plan_join
from fluvial.stream_apps.plan.views.nodes import (
    OPTIONAL_SIDES,
    SHUFFLE,
    SUMMARIZING_KINDS,
    ClockFilter,
    Exchange,
    Join,
    Map,
    Node,
    Recompute,
    Scan,
    columns_in,
    freezes_matches,
)
from fluvial.stream_apps.plan.views.rounded_clocks import compares_calendar_parts
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    conjuncts_of,
    parse_expression,
    print_expression,
    reference,
)
from fluvial.stream_apps.plan.views.traversal import before_exchange

# Plans a node of a path again, over other rows.
Replan = Callable[[Node], Node]


@dataclass(frozen=True, slots=True)
class EventPath:
    """The node with the ``events``, and the later nodes as ``steps``, each with the index of the input that has the events."""

    events: Node
    steps: tuple[tuple[Node, int], ...] = ()

    def follow(self, values: EventValues) -> list[Replan]:
        """Record what the steps need of the events, and return how each of them runs over summaries."""
        return [_follow_step(values, node, side) for node, side in self.steps if not isinstance(node, Exchange)]

    def replace_events(self, rows: Node) -> Node:
        """Return the last node of the path, with ``rows`` in the place of the events. They are a subset that can change."""
        for node, side in self.steps:
            inputs = (*node.inputs[:side], rows, *node.inputs[side + 1 :])
            rows = replace(node, inputs=inputs, traits=replace(node.traits, is_changing=True))
        return rows


def has_events(node: Node) -> bool:
    """Return whether a node has a row for each event of some table."""
    pending = [node]
    visited = set()
    while pending:
        node = pending.pop()
        if isinstance(node, Scan) and node.can_expire:
            return True
        if node not in visited and not (isinstance(node, Recompute) and node.kind in SUMMARIZING_KINDS):
            pending += node.sources[:1] if _keeps_first_input(node) else node.sources
        visited.add(node)
    return False


def list_paths(last: Node) -> Iterator[EventPath]:
    """Yield the paths up to a node that begin before a join, a subquery or the clock. Longer ones come first."""
    for side in _list_open_sides(last):
        source = last.inputs[side]
        if not has_events(source):
            continue
        for path in list_paths(source):
            yield replace(path, steps=(*path.steps, (last, side)))
        if len(last.inputs) == 2 or isinstance(last, ClockFilter):
            exchanges = ((source, 0),) if isinstance(source, Exchange) else ()
            yield EventPath(before_exchange(source), (*exchanges, (last, side)))


def list_conditions(join: Join) -> list[Tree]:
    """Return the parts of a join's ``ON``."""
    return _parse_conjuncts(*(text for text in (join.safe_condition, join.fallible_condition) if text != "true"))


def add_columns(rows: Node, computed: Mapping[str, str]) -> Node:
    """Return a node that also has the ``computed`` columns. These must have been created by the builder already."""
    new = {column: text for column, text in computed.items() if column not in rows.columns}
    return Map(inputs=(rows,), columns=(*rows.columns, *new), traits=rows.traits, computed=new) if new else rows


def _keeps_first_input(node: Node) -> bool:
    """Return whether the rows of the second input only decide about those of the first."""
    if isinstance(node, Join):
        return node.is_filter or node.join_type in ("ASOF INNER", "ASOF LEFT")
    return isinstance(node, Recompute) and node.kind == "subquery"


def _list_open_sides(node: Node) -> tuple[int, ...]:
    """Return the inputs in which a node treats each row on its own."""
    if freezes_matches(node):  # a summary could not tell its expired events from the others
        return ()
    if isinstance(node, Exchange | Map | ClockFilter) or _keeps_first_input(node):
        return (0,)
    return (0, 1) if isinstance(node, Join) and not node.join_type.startswith("ASOF") else ()


def _follow_step(values: EventValues, node: Node, side: int) -> Replan:
    """Record what one step needs of the events, and return the function that plans it over summaries."""
    if isinstance(node, Join):
        return _follow_join(values, node, side)
    if isinstance(node, Map) and not node.multiplies:
        return _follow_map(values, node)
    if isinstance(node, Map) and node.source.startswith("hop("):
        node = _hop_over_panes(values, node)
    if isinstance(node, ClockFilter):
        node = compare_buckets(values, node)
    return _follow_statement(values, node)


def _hop_over_panes(values: EventValues, hop: Map) -> Map:
    """Return a ``hop`` that reads the start of each event's pane: a time bucket whose events share all windows."""
    _, time, size, step = arguments_of(parse_expression(hop.source))
    size_us = measure_interval(size) or 0
    step_us = measure_interval(step) or 0
    if not values.reads_events(print_expression(time)) or not 0 < step_us <= size_us or size_us % step_us:
        return hop
    start = f"time_bucket({print_expression(step)}, {print_expression(time)})"
    pane = values.builder.new_column(values.find_type(parse_expression(start)), "pane")
    values.define(pane, start)
    rows = add_columns(hop.inputs[0], {pane: start})
    return replace(
        hop, inputs=(rows,), source=f"hop(__input0, {pane}, {print_expression(size)}, {print_expression(step)})"
    )


def _follow_join(values: EventValues, join: Join, side: int) -> Replan:
    conditions = [values.rewrite_condition(values.expand(part)) for part in list_conditions(join)]
    if side in OPTIONAL_SIDES.get(join.join_type, ()):
        values.pass_outer_join()

    def replan(rows: Node) -> Node:
        other = before_exchange(join.inputs[1 - side])
        left, right = (other, rows) if side else (rows, other)
        return plan_join(values.builder, left, right, join.join_type, conditions)

    return replan


def _follow_map(values: EventValues, node: Map) -> Replan:
    conditions = [values.rewrite_value(values.expand(part)) for part in _parse_conjuncts(node.where)]
    of_others = {column: text for column, text in node.computed.items() if not values.reads_events(text)}
    for column in node.computed.keys() - of_others.keys():
        values.define(column, node.computed[column])
    return lambda rows: add_columns(values.builder.filter(rows, conditions), of_others)


def _follow_statement(values: EventValues, node: Node) -> Replan:
    """Keep the SQL of a subquery, an ``unnest`` or a comparison with the clock, and give it the columns that it reads."""
    passed = set(node.inputs[0].columns)
    keys: tuple[str, ...] = ()
    if isinstance(node, Map):
        texts = [node.where, node.source, *node.computed.values()]
    else:
        assert isinstance(node, Recompute)
        keys = node.accesses[0].scope
        if isinstance(node, ClockFilter) and compares_calendar_parts(node):
            keys = (node.accesses[0].position or "",)
        texts = [node.clauses, *keys, *(text for column, text in node.select.items() if column not in passed)]
    computed = {}
    read_columns = columns_in(*texts)
    for column in (
        column for column in node.inputs[0].columns if column in read_columns and values.reads_events(column)
    ):
        if values.can_be_missing and column not in values.events.columns and not isinstance(node, ClockFilter):
            raise NotCompactError
        rewrite = values.rewrite_key if column in keys else values.rewrite_value
        computed[column] = print_expression(rewrite(values.expand(reference(column))))
    return partial(_replan_statement, node, computed)


def _replan_statement(node: Node, computed: Mapping[str, str], rows: Node) -> Node:
    old = node.inputs[0]
    rows = add_columns(rows, computed)
    partitioning = old.traits.partitioning
    if len(node.inputs) == 2 and old.traits.place == SHUFFLE and set(partitioning or ()) <= set(rows.columns):
        rows = exchange(rows, partitioning or ())
    if len(node.inputs) == 2 and (rows.traits.place, rows.traits.partitioning) != (old.traits.place, partitioning):
        raise NotCompactError
    results = [column for column in node.columns if column not in old.columns]
    traits = replace(rows.traits, is_unique=False)
    node = replace(node, inputs=(rows, *node.inputs[1:]), columns=(*rows.columns, *results), traits=traits)
    if isinstance(node, Map | ClockFilter):
        return node
    assert isinstance(node, Recompute)
    own = {column: text for column, text in node.select.items() if column not in old.columns}
    return replace(node, select={column: column for column in rows.columns} | own)


def _parse_conjuncts(*conditions: str) -> list[Tree]:
    return [part for text in conditions if text for part in conjuncts_of(parse_expression(text))]
