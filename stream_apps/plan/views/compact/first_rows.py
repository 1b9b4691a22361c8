"""Keeps only the events that can be in a top N, before anything stores them.

readings → join with devices → latest by building       becomes     readings → latest by device → join → latest by building
readings → ORDER BY power LIMIT 10                      becomes     readings → first 10 → ORDER BY power LIMIT 10

This is a rule of the compact plan. An `EventPath` has the nodes between the events and the top N. `EventValues` collects the
values by which these nodes tell events apart, and the added top N keeps the first events for each combination of them.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import duckdb

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.compact.event_paths import EventPath, add_columns, has_events, list_paths
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.nodes import IDENTITY, Node, Recompute
from fluvial.stream_apps.plan.views.rules.summaries import MOST_LEADERS, can_be_read_again
from fluvial.stream_apps.plan.views.syntax import Tree, parse_expression, reference
from fluvial.stream_apps.plan.views.traversal import before_exchange, exchange_like
from fluvial.stream_apps.plan.views.windows import limit_ranking, plan_windows


def keep_first_events(builder: Builder, node: Node) -> Node:
    """Return a top N with an earlier top N of its events; other nodes as they are. This runs before pruning."""
    if not isinstance(node, Recompute) or not node.top_rows:
        return node
    [source] = node.inputs
    for path in list_paths(source):
        with suppress(NotCompactError, duckdb.Error):
            return replace(node, inputs=(_limit_path(builder, node, path),))
    # `summarize` does the same for a top N by rank.
    events = before_exchange(source)
    if not node.rank_limit and has_events(events) and can_be_read_again(events):
        with suppress(NotCompactError, duckdb.Error):
            return replace(node, inputs=(exchange_like(source, _limit_path(builder, node, EventPath(events))),))
    return node


def _limit_path(builder: Builder, top: Recompute, path: EventPath) -> Node:
    values = EventValues(builder, path.events)
    path.follow(values)
    window = parse_expression(top.top_rank)
    for partition in window["partitions"]:
        values.rewrite_key(values.expand(partition))
    function = "rank" if top.select[IDENTITY].startswith("rank(") else "row_number"
    return path.replace_events(plan_first_events(values, window["orders"], function, top.top_rows))


def plan_first_events(values: EventValues, orders: Sequence[Tree], function: str, limit: int) -> Node:
    """Return the first ``limit`` events of each group in each partition. ``function`` is "rank" or "row_number".

    ``orders`` may also read joined rows. Those parts are equal within a group, and are left out.
    """
    builder = values.builder
    own_orders = []
    for order in orders:
        value = values.expand(order["expression"])
        if values.is_of_events(value):
            own_orders.append(order | {"expression": value})
        else:
            values.rewrite_value(value)
    values.check_groups()
    if not 0 < limit <= MOST_LEADERS or (function == "rank" and not own_orders):
        raise NotCompactError
    events = values.events
    rows = add_columns(events, {column: text for text, column in values.groups.items()})
    rows, order_columns = builder.compute(rows, [order["expression"] for order in own_orders])
    call = parse_expression(f"{function}() OVER ()") | {
        "partitions": [reference(column) for column in values.groups.values()],
        "orders": [one | {"expression": reference(name)} for one, name in zip(own_orders, order_columns, strict=True)],
    }
    # Each partition ranks its own rows, as if it had all.
    ranking, _ = plan_windows(builder, replace(rows, traits=replace(rows.traits, partitioning=())), [call])
    top = limit_ranking(ranking, [parse_expression(f"{ranking.columns[-1]} <= {limit}")])
    assert isinstance(top, Recompute)
    select = {column: text for column, text in top.select.items() if column != ranking.columns[-1]}
    traits = replace(events.traits, is_changing=True)
    return replace(top, inputs=(rows,), columns=events.columns, select=select, traits=traits)
