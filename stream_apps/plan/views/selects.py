"""Plans one ``SELECT``, clause by clause in the order in which SQL evaluates them.

`SelectPlanner` gets the planned ``FROM``, and adds nodes for ``WHERE``, ``GROUP BY``, ``HAVING``, window functions, ``QUALIFY``,
the select list, ``DISTINCT`` and ``LIMIT``. To "lift" a subquery means to add a node that computes it as a column. A "flag" is a
column with the result of a comparison with the clock. `NotDivisibleError` makes the caller run the query as a single node.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import duckdb

from fluvial.stream_apps.plan.views.aggregates import plan_aggregation, plan_group_by
from fluvial.stream_apps.plan.views.builder import columns_of
from fluvial.stream_apps.plan.views.clock_flags import plan_flags
from fluvial.stream_apps.plan.views.compact.wide_sums import divide_running_sum
from fluvial.stream_apps.plan.views.from_clause import Environment
from fluvial.stream_apps.plan.views.names import Field, Namespace, Relation
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.subqueries import SubqueryPlanner
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    conjuncts_of,
    fetch_value,
    find,
    integer_of,
    is_aggregate,
    is_deep,
    is_subquery,
    is_unnesting,
    is_window,
    parse_expression,
    print_expression,
    reference,
    rewrite,
    signature,
    substitute,
)
from fluvial.stream_apps.plan.views.windows import plan_limit, plan_windows

_ALL_ROWS = 1 << 48


class SelectPlanner:
    """Plans one ``SELECT``. ``names`` are those of its result columns, and ``environment`` has what it can read."""

    def __init__(self, environment: Environment, query: Tree, names: Sequence[str]) -> None:
        self._builder = environment.builder
        self._query = query
        self._names = names
        self._modifiers = {modifier["type"]: modifier for modifier in query["modifiers"]}
        if len(self._modifiers) < len(query["modifiers"]):
            raise NotDivisibleError(Obstacle.REPEATED_MODIFIER)
        self._subqueries = SubqueryPlanner(environment)

    def plan(self, source: Relation, where: Sequence[Tree] = ()) -> Relation:
        """Return the result of the query.

        ``source`` is its ``FROM``, and ``where`` has the conditions that are not applied yet.
        """
        query = self._query
        select, namespace = Namespace(source.fields, self._subqueries.resolve).resolve_select(query["select_list"])
        if len(select) != len(self._names):
            raise NotDivisibleError(Obstacle.SEVERAL_COLUMNS)
        if is_deep(query | {"select_list": select}) and not is_deep(query):
            raise duckdb.SerializationException("its aliases are too deep to expand")  # as in the deployed plans
        node = self._subqueries.filter_source(source, [namespace.resolve(part) for part in where])
        groups = self._resolve_groups(select, namespace)
        if len(query["group_sets"]) > 1 and not all(map(columns_of, groups)):
            raise NotDivisibleError(Obstacle.GROUPING_CONSTANT)
        is_grouped = bool(
            groups
            or query["group_sets"]
            or query["having"]
            or find([select, query["qualify"], query["modifiers"]], is_aggregate)
        )
        # In HAVING, DuckDB replaces an alias even inside an expression that is a group.
        in_having = replace(namespace, groups=frozenset(map(signature, filter(column_of, groups))))
        if is_grouped:
            namespace = replace(namespace, groups=frozenset(map(signature, groups)))
        targets = self._modifiers.get("DISTINCT_MODIFIER", {}).get("distinct_on_targets", ())
        is_ordered = bool(targets) or "LIMIT_MODIFIER" in self._modifiers
        if not is_ordered and find(query["modifiers"], is_unnesting):
            is_ordered = self._builder.handles(SpecialCase.REPEATED_UNNEST)
        # The expressions that are still to be computed. Each node replaces some of their parts by its columns.
        clauses = {
            "select": select,
            "having": [in_having.resolve(part) for part in conjuncts_of(query["having"])],
            "qualify": [namespace.resolve(part) for part in conjuncts_of(query["qualify"])],
            "distinct_on": [self._resolve_output(target, select, namespace) for target in targets],
            "orders": self._resolve_orders(select, namespace) if is_ordered else [],
        }
        if is_grouped:
            node, clauses = self._plan_groups(node, groups, clauses)
            node = self._subqueries.filter(node, clauses.pop("having"))
        # Several unnest calls advance side by side, so one node must run them all.
        has_scattered_unnest = bool(find([clauses["distinct_on"], find(clauses, is_subquery)], is_unnesting))
        unnests_first = has_scattered_unnest and self._builder.handles(SpecialCase.REPEATED_UNNEST)
        before_unnest = [clauses["qualify"], find(clauses, is_window)]
        node, columns = self._subqueries.lift(node, before_unnest if unnests_first else clauses)
        clauses = substitute(clauses, columns)
        node, clauses = plan_flags(self._builder, node, clauses, is_window)
        if self._builder.is_compacting:
            clauses = rewrite(clauses, partial(divide_running_sum, self._builder, node))
        node, columns = plan_windows(self._builder, node, find(clauses, is_window))
        clauses = substitute(clauses, columns)
        node = self._subqueries.filter(node, clauses["qualify"])
        if unnests_first:
            node, clauses = self._plan_unnesting(node, clauses)
        node, clauses = plan_flags(self._builder, node, clauses | {"qualify": []})
        return self._plan_output(node, clauses)

    def _plan_groups(
        self, node: Node, groups: list[Tree], clauses: dict[str, list[Tree]]
    ) -> tuple[Node, dict[str, list[Tree]]]:
        """Add the nodes for ``GROUP BY``, and return the last one with ``clauses`` that read its columns."""
        node, columns = self._subqueries.lift(node, [groups, find(clauses, is_aggregate)])
        groups, clauses = substitute([groups, clauses], columns)
        grouped = set(map(signature, groups))
        node, (groups, clauses) = plan_flags(
            self._builder, node, [groups, clauses], lambda part: is_aggregate(part) or signature(part) in grouped
        )
        calls = find(clauses, is_aggregate)
        node, columns = plan_group_by(self._builder, node, groups, calls, self._query["group_sets"])
        return node, substitute(clauses, columns)

    def _plan_unnesting(self, node: Node, clauses: dict[str, list[Tree]]) -> tuple[Node, dict[str, list[Tree]]]:
        """Compute the subqueries inside of unnest calls, then these calls, and then the subqueries that read them."""
        node, columns = self._subqueries.lift(node, find(clauses, is_unnesting))
        clauses = substitute(clauses, columns)
        calls = find(clauses, is_unnesting)
        node, items = self._builder.compute(node, calls)
        clauses = substitute(clauses, dict(zip(map(signature, calls), items, strict=True)))
        node, columns = self._subqueries.lift(node, clauses)
        return node, substitute(clauses, columns)

    def _plan_output(self, node: Node, clauses: dict[str, list[Tree]]) -> Relation:
        """Compute the columns, and apply ``DISTINCT`` and ``LIMIT``."""
        node, columns = self._builder.compute(
            node, [*clauses["select"], *(order["expression"] for order in clauses["orders"])]
        )
        outputs = columns[: len(self._names)]
        orders = [
            order | {"expression": reference(column)}
            for order, column in zip(clauses["orders"], columns[len(outputs) :], strict=True)
        ]
        if clauses["distinct_on"]:
            call = parse_expression("row_number() OVER ()") | {"partitions": clauses["distinct_on"], "orders": orders}
            node, _ = plan_windows(self._builder, node, [call])
            node = self._subqueries.filter(node, [parse_expression(f"{node.columns[-1]} = 1")])
        elif "DISTINCT_MODIFIER" in self._modifiers:
            if not set(columns) <= set(outputs):
                raise NotDivisibleError(Obstacle.DISTINCT_ORDER)
            node, _ = plan_aggregation(self._builder, node, [reference(column) for column in outputs], [])
        if modifier := self._modifiers.get("LIMIT_MODIFIER"):
            if modifier["limit_type"] != "ROW_COUNT":
                raise NotDivisibleError(Obstacle.PERCENT_LIMIT)
            limit = _count_rows(modifier["limit"], _ALL_ROWS)
            node = plan_limit(self._builder, node, orders, limit, _count_rows(modifier["offset"], 0))
        return Relation(node, tuple(map(Field, self._names, outputs, strict=True)))

    def _resolve_groups(self, select: list[Tree], namespace: Namespace) -> list[Tree]:
        """Return the resolved expressions of ``GROUP BY``. DuckDB's tree calls ``GROUP BY ALL`` "FORCE_AGGREGATES"."""
        if self._query["aggregate_handling"] != "FORCE_AGGREGATES":
            groups = self._query["group_expressions"]
            return [
                select[number - 1] if (number := integer_of(group)) else namespace.resolve(group) for group in groups
            ]
        plain = [item for item in select if not find(item, lambda part: is_aggregate(part) or is_window(part))]
        groups = [item for item in plain if columns_of(item)]
        if find(plain, is_subquery) or not (groups or find(select, is_aggregate)):
            raise NotDivisibleError(Obstacle.GROUP_BY_ALL)
        return groups

    def _resolve_orders(self, select: list[Tree], namespace: Namespace) -> list[Tree]:
        orders = self._modifiers.get("ORDER_MODIFIER", {}).get("orders", [])
        if len(orders) == 1 and print_expression(orders[0]["expression"]) == "COLUMNS(*)":  # ORDER BY ALL
            return [orders[0] | {"expression": item} for item in select]
        return [
            order | {"expression": self._resolve_output(order["expression"], select, namespace)} for order in orders
        ]

    def _resolve_output(self, expression: Tree, select: list[Tree], namespace: Namespace) -> Tree:
        """Resolve an item of ``ORDER BY`` or ``DISTINCT ON``, where the names and numbers of the result come first."""
        if number := integer_of(expression):
            return select[number - 1]
        name = (column_of(expression) or "").lower()
        by_name = {own.lower(): item for own, item in zip(self._names, select, strict=True)}
        return namespace.aliases.get(name) or by_name.get(name) or namespace.resolve(expression)


def _count_rows(expression: Tree | None, default: int) -> int:
    """Return the value of ``LIMIT`` or ``OFFSET``."""
    if find(expression, is_subquery):
        raise NotDivisibleError(Obstacle.SUBQUERY_IN_LIMIT)
    return (
        default
        if expression is None
        else fetch_value(f"coalesce(CAST({print_expression(expression)} AS BIGINT), {default})")
    )
