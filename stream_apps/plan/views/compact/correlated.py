"""Lets a correlated subquery, which is run for each outer row, read a few rows for each key instead of all events.

LATERAL (SELECT * FROM readings r WHERE r.device = d.device ORDER BY t DESC LIMIT 1)      the latest row of each device
(SELECT avg(power) FROM readings r WHERE r.device = d.device)                             a total for each device
EXISTS (SELECT 1 FROM readings r WHERE r.device = d.device AND r.t > d.installed)         the latest row of each device

This is part of the compact plan. A subquery with an aggregate reads totals, and one with a limit reads only the first events of
each key. `Correlated` has the subquery, its input node and its conditions. An `EventPath` has the nodes between the events and
the subquery, and `EventValues` collects the values by which these nodes tell events apart.
"""

from contextlib import suppress
from dataclasses import replace

import duckdb

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.compact.aggregates import rewrite_aggregate
from fluvial.stream_apps.plan.views.compact.early_totals import EarlyTotals
from fluvial.stream_apps.plan.views.compact.event_paths import EventPath, has_events, list_paths
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.compact.first_matches import keep_first_matches, keep_one_match
from fluvial.stream_apps.plan.views.from_clause import Correlated
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    find,
    integer_of,
    is_aggregate,
    is_subquery,
    is_unnesting,
    is_window,
    parse_expression,
    print_expression,
    rewrite,
    signature,
)


def compact_correlated(builder: Builder, plan: Correlated) -> Correlated:
    """Return an equivalent subquery that reads totals or first rows of its events; ``plan`` itself if none exists."""
    query = plan.query
    if not has_events(plan.node) or query["qualify"] or find(query, lambda part: is_window(part) or is_subquery(part)):
        return plan
    compact = _aggregate_events if find(query, is_aggregate) else _limit_events
    for path in (*list_paths(plan.node), EventPath(plan.node)):
        with suppress(NotCompactError, duckdb.Error):
            return compact(EventValues(builder, path.events), path, plan)
    return plan


def compact_existence(builder: Builder, plan: Correlated) -> Correlated:
    """Return an equivalent subquery of ``EXISTS`` whose input keeps only one match for each key, where possible."""
    if find(plan.query, lambda part: is_window(part) or is_aggregate(part)):
        return plan
    return replace(plan, node=keep_one_match(builder, plan.node, plan.conditions))


def _aggregate_events(values: EventValues, path: EventPath, plan: Correlated) -> Correlated:
    """Return a subquery whose aggregates are computed from totals of the events."""
    steps = path.follow(values)
    conditions = [values.rewrite_condition(values.expand(condition)) for condition in plan.conditions]
    totals = EarlyTotals(values)
    groups = {signature(group) for group in plan.query["group_expressions"]}

    def rewrite_part(part: Tree) -> Tree | None:
        if is_aggregate(part):
            return rewrite_aggregate(totals, part)
        if signature(part) in groups or (not find(part, is_aggregate) and values.reads_events(signature(part))):
            return values.rewrite_key(values.expand(part))
        return None

    query = rewrite(plan.query | {"where_clause": None}, rewrite_part)
    if conditions:
        query["where_clause"] = parse_expression(" AND ".join(map(print_expression, conditions)))
    rows = totals.build()
    for replan in steps:
        rows = replan(rows)
    return replace(plan, node=rows, query=query, conditions=conditions)


def _limit_events(values: EventValues, path: EventPath, plan: Correlated) -> Correlated:
    """Return a subquery with a constant ``LIMIT`` whose input has only the first events of each key."""
    query = plan.query
    modifiers = {modifier["type"]: modifier for modifier in query["modifiers"]}
    limit = modifiers.get("LIMIT_MODIFIER")
    is_grouped = query["group_sets"] or query["aggregate_handling"] == "FORCE_AGGREGATES"
    if limit is None or is_grouped or "DISTINCT_MODIFIER" in modifiers or find(query, is_unnesting):
        raise NotCompactError
    counts = [integer_of(limit["limit"]), integer_of(limit["offset"]) if limit["offset"] else 0]
    if limit["limit_type"] != "ROW_COUNT" or None in counts:
        raise NotCompactError
    orders = []
    for order in modifiers.get("ORDER_MODIFIER", {}).get("orders", ()):
        number = integer_of(order["expression"])
        value = query["select_list"][number - 1] if number else order["expression"]
        if find(value, lambda part: part["class"] == "STAR"):
            raise NotCompactError
        orders.append(order | {"expression": value})
    path.follow(values)
    return replace(plan, node=keep_first_matches(values, path, plan.conditions, orders, sum(filter(None, counts))))
