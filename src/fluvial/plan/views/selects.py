"""Plans one ``SELECT``, clause by clause in the order in which SQL evaluates them."""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.plan.views.aggregates import plan_aggregation
from fluvial.plan.views.builder import columns_of
from fluvial.plan.views.from_clause import Environment, plan_from, tables_in
from fluvial.plan.views.joins import plan_subquery
from fluvial.plan.views.names import Field, Namespace, Relation
from fluvial.plan.views.nodes import Node
from fluvial.plan.views.syntax import (
    NotDivisibleError,
    Tree,
    column_of,
    conjuncts_of,
    find,
    integer_of,
    is_aggregate,
    is_subquery,
    is_window,
    parse_expression,
    parse_query,
    print_expression,
    reference,
    rewrite,
    signature,
    substitute,
)
from fluvial.plan.views.windows import limit_ranking, plan_limit, plan_windows

# In the tree of a subquery: the number of its plan.
_PLAN = "plan"


class SelectPlanner:
    """Plans one query whose columns have these ``names``."""

    def __init__(self, environment: Environment, query: Tree, names: Sequence[str]) -> None:
        self._environment = environment
        self._builder = environment.builder
        self._query = query
        self._names = names
        self._modifiers = {modifier["type"]: modifier for modifier in query["modifiers"]}
        if len(self._modifiers) < len(query["modifiers"]):
            raise NotDivisibleError("ORDER BY or LIMIT twice")
        # The rows that each subquery reads, and the conditions that they meet.
        self._subqueries: list[tuple[Relation, list[Tree]]] = []

    def plan(self, source: Relation) -> Relation:
        """Return the result of the query, whose ``FROM`` gives ``source``."""
        query = self._query
        select, namespace = Namespace(source.fields, self._resolve_subquery).resolve_select(query["select_list"])
        if len(select) != len(self._names):
            raise NotDivisibleError("an expression gives several columns")
        node = self._filter(source.node, [namespace.resolve(part) for part in conjuncts_of(query["where_clause"])])
        groups = self._resolve_groups(select, namespace)
        is_grouped = bool(
            groups
            or query["group_sets"]
            or query["having"]
            or find([select, query["qualify"], query["modifiers"]], is_aggregate)
        )
        if is_grouped:
            namespace = replace(namespace, grouped=frozenset(filter(None, map(column_of, groups))))
        targets = self._modifiers.get("DISTINCT_MODIFIER", {}).get("distinct_on_targets", ())
        # The expressions that are still to be computed. Each node replaces some of their parts by its columns.
        clauses = {
            "select": select,
            "having": [namespace.resolve(part) for part in conjuncts_of(query["having"])],
            "qualify": [namespace.resolve(part) for part in conjuncts_of(query["qualify"])],
            "distinct_on": [self._resolve_output(target, select, namespace) for target in targets],
            "orders": self._resolve_orders(select, namespace) if targets or "LIMIT_MODIFIER" in self._modifiers else [],
        }
        if is_grouped:
            node, columns = self._lift_subqueries(node, [groups, find(clauses, is_aggregate)])
            groups, clauses = substitute([groups, clauses], columns)
            node, columns = plan_aggregation(
                self._builder, node, groups, find(clauses, is_aggregate), query["group_sets"]
            )
            clauses = substitute(clauses, columns)
            node = self._filter(node, clauses.pop("having"))
        node, columns = self._lift_subqueries(node, clauses)
        clauses = substitute(clauses, columns)
        node, columns = plan_windows(self._builder, node, find(clauses, is_window))
        clauses = substitute(clauses, columns)
        return self._plan_output(self._filter(node, clauses["qualify"]), clauses)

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
            node = self._filter(node, [parse_expression(f"{node.columns[-1]} = 1")])
        elif "DISTINCT_MODIFIER" in self._modifiers:
            if not set(columns) <= set(outputs):
                raise NotDivisibleError("DISTINCT with an order by other columns")
            node, _ = plan_aggregation(self._builder, node, [reference(column) for column in outputs], [])
        if modifier := self._modifiers.get("LIMIT_MODIFIER"):
            limit = integer_of(modifier["limit"])
            offset = integer_of(modifier["offset"]) if modifier["offset"] else 0
            if limit is None or offset is None or modifier["limit_type"] != "ROW_COUNT":
                raise NotDivisibleError("a LIMIT that is no plain number")
            node = plan_limit(self._builder, node, orders, limit, offset)
        return Relation(node, tuple(map(Field, self._names, outputs)))

    def _resolve_groups(self, select: list[Tree], namespace: Namespace) -> list[Tree]:
        if self._query["aggregate_handling"] != "FORCE_AGGREGATES":
            groups = self._query["group_expressions"]
            return [
                select[number - 1] if (number := integer_of(group)) else namespace.resolve(group) for group in groups
            ]
        plain = [item for item in select if not find(item, lambda part: is_aggregate(part) or is_window(part))]
        groups = [item for item in plain if columns_of(item)]
        if find(plain, is_subquery) or not (groups or find(select, is_aggregate)):
            raise NotDivisibleError("GROUP BY ALL with a subquery, or without columns")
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

    def _filter(self, node: Node, conditions: list[Tree]) -> Node:
        plain = [condition for condition in conditions if not find(condition, is_subquery)]
        node = self._builder.filter(limit_ranking(node, plain), plain)
        for condition in conditions:
            if condition not in plain:
                node, columns = self._lift_subqueries(node, condition)
                node = self._builder.filter(node, [substitute(condition, columns)])
        return node

    def _resolve_subquery(self, expression: Tree, outer: Namespace) -> Tree:
        """Plan the rows that a subquery reads, and return a subquery that reads them as ``__input1``."""
        query = expression["subquery"]["node"]
        conditions = []
        try:
            inner = self._environment.plan_query(query)
            if not tables_in(query):
                return expression
            query = parse_query(f"SELECT {', '.join(inner.columns)} FROM __input1")
        except NotDivisibleError:  # it names columns of the outer query
            if query["type"] != "SELECT_NODE" or query["cte_map"]["map"]:
                raise
            inner = plan_from(self._environment, query["from_table"])
            select, namespace = Namespace(inner.fields, outer=outer).resolve_select(query["select_list"])
            if namespace.aliases and (query["modifiers"] or query["having"] or query["qualify"]):
                raise
            query = rewrite(query | {"select_list": [], "from_table": None}, namespace.resolve)
            query |= {"select_list": select, "from_table": parse_query("FROM __input1")["from_table"]}
            conditions = conjuncts_of(query["where_clause"])
        self._subqueries.append((inner, conditions))
        return expression | {"subquery": expression["subquery"] | {"node": query}, _PLAN: len(self._subqueries) - 1}

    def _lift_subqueries(self, node: Node, tree: object) -> tuple[Node, dict[str, str]]:
        """Return a node that has a column for each subquery in a tree, and these columns by `signature`."""
        columns = {}
        for key, expression in {signature(part): part for part in find(tree, lambda part: _PLAN in part)}.items():
            if find(expression["child"], lambda part: is_subquery(part) or is_window(part)):
                raise NotDivisibleError("a subquery or window function before IN")
            inner, conditions = self._subqueries[expression[_PLAN]]
            body = expression["subquery"]["node"]
            is_plain = body == parse_query(f"SELECT {inner.columns[0]} FROM __input1")
            if expression is tree and expression["comparison_type"] == "COMPARE_EQUAL" and is_plain:
                # As a whole condition, IN only needs the equal rows: the others decide between false and null.
                conditions = [parse_expression(f"{print_expression(expression['child'])} = {inner.columns[0]}")]
            node = plan_subquery(self._builder, node, inner.node, expression, conditions)
            columns[key] = node.columns[-1]
        return node, columns
