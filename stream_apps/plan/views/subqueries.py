"""Plans the subqueries in expressions. Each becomes a node that adds a column, and reads the subquery's rows as ``__input1``.

If `decorrelation` can compute a correlated subquery once for all keys, it becomes a join instead. ``IN`` and ``EXISTS`` can
become semi joins. Expressions are called "resolved" once their names are replaced by the columns of nodes.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from fluvial.stream_apps.plan.views.clock import reads_clock
from fluvial.stream_apps.plan.views.clock_flags import plan_flags
from fluvial.stream_apps.plan.views.compact.correlated import compact_correlated, compact_existence
from fluvial.stream_apps.plan.views.decorrelation import Decorrelated, decorrelate
from fluvial.stream_apps.plan.views.filters import filter_here, plan_filter, split_condition
from fluvial.stream_apps.plan.views.from_clause import Correlated, Environment, plan_from, tables_in, take_conditions
from fluvial.stream_apps.plan.views.join_order.greedy import order_joins
from fluvial.stream_apps.plan.views.join_order.semi_joins import SemiJoin
from fluvial.stream_apps.plan.views.joins import plan_subquery
from fluvial.stream_apps.plan.views.names import Namespace, Relation, find_shadowed_tables
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.rules.unused_columns import can_fail
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.subquery_joins import is_null_without, join_subquery
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    find,
    function_of,
    is_aggregate,
    is_subquery,
    is_window,
    parse_expression,
    parse_query,
    print_expression,
    rewrite,
    signature,
    substitute,
    walk,
)

# The key under which `resolve` adds the index of a subquery's plan to its syntax tree.
_PLAN = "plan"


class SubqueryPlanner:
    """The subqueries of one query: `resolve` collects them, and `lift` or `filter` makes nodes of them."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._builder = environment.builder
        self._plans: list[Correlated] = []

    def resolve(self, expression: Tree, outer: Namespace) -> Tree:
        """Plan the rows that a subquery reads, and return a subquery with resolved names."""
        query = expression["subquery"]["node"]
        if not tables_in(query):
            return _with_query(expression, outer.bind_query(query))
        if expression["subquery_type"] == "EXISTS" and _is_select_star(query):  # its columns need not be stored
            query = query | {"select_list": [parse_expression("1")]}
        try:
            inner = self._environment.plan_query(query)
            columns = inner.columns
            if expression["subquery_type"] == "EXISTS" and can_fail(self._builder, inner.node, set(columns)):
                columns = ["1"] if self._builder.handles(SpecialCase.UNUSED_COLUMN) else columns
            plan = Correlated(inner.node, parse_query(f"SELECT {', '.join(columns)} FROM __input1"))
        except NotDivisibleError:  # it names columns of the outer query
            plan = self.plan_correlated(query, outer)
            if self._builder.is_compacting and expression["subquery_type"] == "EXISTS" and has_only_where(query):
                plan = compact_existence(self._builder, plan)
        self._plans.append(plan)
        return _with_query(expression, plan.query) | {_PLAN: len(self._plans) - 1}

    def plan_correlated(self, query: Tree, outer: Namespace) -> Correlated:
        """Plan the part of a query that does not depend on the outer row: its ``FROM`` and some of its ``WHERE``."""
        if query["type"] != "SELECT_NODE" or query["cte_map"]["map"]:
            raise NotDivisibleError(Obstacle.COMPOUND_SUBQUERY)
        where = split_condition(query["where_clause"])
        joined = order_joins(self._builder, plan_from(self._environment, query["from_table"], where))
        inner = self.filter_early(joined, where)
        # The members of an inner column hide an outer table of its name.
        hidden = find_shadowed_tables(query, inner.fields, self._builder.types) & {one.table for one in outer.fields}
        if hidden and self._builder.handles(SpecialCase.TABLE_OR_COLUMN):
            fields = (replace(one, table="") if one.table in hidden else one for one in outer.fields)
            outer = replace(outer, fields=tuple(fields))
        select, namespace = Namespace(inner.fields, outer=outer).resolve_select(query["select_list"])
        field_names = {one.column: one.name for one in (*outer.fields, *inner.fields)}
        names = [item["alias"] or field_names.get(column_of(item) or "", "") for item in select]
        mentioned = {(column_of(part) or "").lower() for part in walk([query["having"], query["qualify"]])}
        if mentioned & namespace.aliases.keys() & {name.lower() for name in field_names.values()}:
            raise NotDivisibleError(Obstacle.AMBIGUOUS_ALIAS)
        numbers = {name.lower(): parse_expression(str(number)) for number, name in enumerate(names, 1) if name}
        conditions = [namespace.resolve(condition) for condition in where]
        source = parse_query(f"FROM __input1 WHERE {' AND '.join(map(print_expression, conditions)) or 'true'}")
        clauses = {
            "select_list": select,
            "from_table": source["from_table"],
            "where_clause": source["where_clause"] if conditions else None,
            "modifiers": rewrite(
                query["modifiers"], lambda part: numbers.get((column_of(part) or "").lower()) or namespace.resolve(part)
            ),
        }
        resolved = rewrite(query | dict.fromkeys(clauses), namespace.resolve) | clauses
        rows, resolved = plan_flags(self._builder, inner.node, resolved, is_aggregate)
        plan = Correlated(rows, resolved, conditions, names)
        if self._builder.is_compacting:
            return compact_correlated(self._builder, plan)
        if not self._builder.is_reordering:
            return plan
        if decorrelated := decorrelate(self._builder, rows, resolved, conditions):
            return replace(plan, decorrelated=decorrelated)
        return compact_correlated(self._builder, plan)

    def filter_early(self, relation: Relation, conditions: list[Tree]) -> Relation:
        """Apply the conditions that name only a relation's columns, and remove them from the list."""
        node = plan_filter(self._builder, relation.node, take_conditions(self._builder, relation.fields, conditions))
        for condition in [condition for condition in conditions if find(condition, is_subquery)]:
            with suppress(NotDivisibleError):
                node = self.filter(node, [Namespace(relation.fields, self.resolve).resolve(condition)])
                conditions.remove(condition)
        return Relation(node, relation.fields)

    def filter(self, node: Node, conditions: Sequence[Tree]) -> Node:
        """Return the rows for which all resolved conditions are true."""
        plain = [condition for condition in conditions if not find(condition, is_subquery)]
        node = plan_filter(self._builder, node, plain)
        for condition in conditions:
            if condition not in plain:
                node = self._filter_by_join(node, condition) or self._filter_by_columns(node, condition)
        return node

    def _filter_by_columns(self, node: Node, condition: Tree) -> Node:
        node, columns = self.lift(node, condition)
        return filter_here(self._builder, node, [substitute(condition, columns)])

    def _filter_by_join(self, node: Node, condition: Tree) -> Node | None:
        """Return an inner join for a condition that needs the value of one decorrelated subquery."""
        expression, *others = find(condition, is_subquery)
        if others or reads_clock(condition) or (subquery := self._find_single_value(expression)) is None:
            return None
        result = self._add_result(node, expression)
        on = substitute(condition, {signature(expression): result})
        if not is_null_without([result], on):
            return None
        return join_subquery(self._builder, node, subquery, [result], "INNER", [on])

    def _find_single_value(self, expression: Tree) -> Decorrelated | None:
        """Return the rows of a scalar subquery, if it is decorrelated and can never have several rows."""
        if _PLAN not in expression or expression["subquery_type"] != "SCALAR":
            return None
        subquery = self._plans[expression[_PLAN]].decorrelated
        return subquery if subquery and subquery.has_single_rows else None

    def _add_result(self, node: Node, expression: Tree) -> str:
        """Return a new column for the value of a subquery."""
        inputs = [node, self._plans[expression[_PLAN]].node]
        [result] = self._builder.new_columns(inputs, [print_expression(expression)], "FROM __input0")
        return result

    def filter_source(self, source: Relation, conditions: Sequence[Tree]) -> Node:
        """Apply the conditions of ``WHERE`` to the ``FROM`` of a query.

        If the builder allows it, ``IN`` and ``EXISTS`` become semi joins, which are reordered together with the other joins.
        """
        if not self._builder.is_reordering or self._builder.is_compacting:
            return self.filter(source.node, conditions)
        plain = [condition for condition in conditions if not find(condition, is_subquery)]
        semi_joins = []
        others = []
        for condition in (condition for condition in conditions if condition not in plain):
            if semi_join := self._find_semi_join(source.node, condition):
                semi_joins.append(semi_join)
            else:
                others.append(condition)
        filtered = replace(source, node=plan_filter(self._builder, source.node, plain))
        return self.filter(order_joins(self._builder, filtered, semi_joins).node, others)

    def _find_semi_join(self, outer: Node, condition: Tree) -> SemiJoin | None:
        """Return the join that stands for ``[NOT] IN`` or ``[NOT] EXISTS``, if it has a key and cannot fail."""
        is_negated = condition["type"] == "OPERATOR_NOT"
        test = condition["children"][0] if is_negated else condition
        if _PLAN not in test or test["subquery_type"] not in ("ANY", "EXISTS"):
            return None
        plan = self._plans[test[_PLAN]]
        is_plain = all(column_of(item) or item["class"] == "CONSTANT" for item in plan.query["select_list"])
        if not has_only_where(plan.query) or not is_plain or find(test["child"], is_subquery):
            return None
        pairs = _pair_members(test)
        if test["subquery_type"] == "ANY" and not pairs:
            return None
        # With a null, NOT IN also depends on the rows that do not match.
        not_null = outer.traits.not_null | plan.node.traits.not_null
        if is_negated and not all(set(pair) <= not_null for pair in pairs):
            return None
        conditions = [*plan.conditions, *(parse_expression(" = ".join(pair)) for pair in pairs)]
        semi_join = SemiJoin("ANTI" if is_negated else "SEMI", plan.node, conditions)
        return semi_join if semi_join.is_safe(self._builder, outer) else None

    def lift(self, node: Node, tree: object) -> tuple[Node, dict[str, str]]:
        """Return a node that has a column for each subquery in a tree, and these columns by `signature`."""
        columns = {}
        for key, expression in {signature(part): part for part in find(tree, lambda part: _PLAN in part)}.items():
            if find(expression["child"], lambda part: is_subquery(part) or is_window(part)):
                raise NotDivisibleError(Obstacle.OPERAND_OF_IN)
            if subquery := self._find_single_value(expression):
                columns[key] = self._add_result(node, expression)
                node = join_subquery(self._builder, node, subquery, [columns[key]], "LEFT", [])
                continue
            plan = self._plans[expression[_PLAN]]
            if expression["subquery_type"] == "EXISTS" and plan.decorrelated and plan.decorrelated.conditions:
                plan = compact_existence(self._builder, plan) if has_only_where(plan.query) else plan
            not_null = node.traits.not_null | plan.node.traits.not_null
            # In IN, unequal rows only decide between false and null, which is the same to a whole condition.
            pairs = [pair for pair in _pair_members(expression) if expression is tree or set(pair) <= not_null]
            conditions = [*plan.conditions, *(parse_expression(" = ".join(pair)) for pair in pairs)]
            node = plan_subquery(self._builder, node, plan.node, expression, conditions)
            columns[key] = node.columns[-1]
        return node, columns


def _with_query(expression: Tree, query: Tree) -> Tree:
    return expression | {"subquery": expression["subquery"] | {"node": query}}


def has_only_where(query: Tree) -> bool:
    """Return whether a query has no clause after ``WHERE``."""
    return query["type"] == "SELECT_NODE" and not any(
        query[key] for key in ("group_sets", "having", "qualify", "modifiers")
    )


def _is_select_star(query: Tree) -> bool:
    return has_only_where(query) and all(
        item["class"] == "STAR" and not item["replace_list"] for item in query["select_list"]
    )


def _pair_members(expression: Tree) -> list[tuple[str, str]]:
    """Return (a, x) and (b, y) for ``(a, b) IN (SELECT x, y …)``, and nothing for other subqueries."""
    query = expression["subquery"]["node"]
    items = query["select_list"]
    if expression["comparison_type"] != "COMPARE_EQUAL" or not has_only_where(query) or not all(map(column_of, items)):
        return []
    child = expression["child"]
    members = arguments_of(child) if function_of(child) == "row" and len(items) > 1 else [child]
    if len(members) != len(items):
        return []
    return [(print_expression(member), print_expression(item)) for member, item in zip(members, items, strict=True)]
