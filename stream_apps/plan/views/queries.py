"""Translates any query into nodes: its ``WITH`` clause, a ``SELECT`` or a set operation.

`QueryPlanner` takes DuckDB's syntax tree, and returns a `Relation`: the last node, with the names of its columns. To "divide" a
query means to cut it into nodes that each read little after a change. If a part raises `NotDivisibleError`, the query becomes one
node that runs its whole text over all rows, which is slow but still right. A `Fallback` records the reason.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import duckdb

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.plan.views.aggregates import plan_aggregation
from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.filters import split_condition
from fluvial.stream_apps.plan.views.from_clause import plan_from, tables_in
from fluvial.stream_apps.plan.views.lossy_types import describe_storable
from fluvial.stream_apps.plan.views.names import Field, Relation
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SHUFFLE, Access, Node, Recompute, Traits, Union
from fluvial.stream_apps.plan.views.obstacles import Fallback, NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.row_by_row import as_single_row, is_row_by_row, plan_row_by_row
from fluvial.stream_apps.plan.views.selects import SelectPlanner
from fluvial.stream_apps.plan.views.single_rows import returns_single_row
from fluvial.stream_apps.plan.views.subqueries import SubqueryPlanner
from fluvial.stream_apps.plan.views.syntax import (
    PlanTooLargeError,
    Tree,
    has_collation,
    parse_expression,
    parse_query,
    print_query,
    reference,
)

# A query that cannot be divided plans its inputs again, so layers of them double the work.
MAX_PLANNED_QUERIES = 4_096
# The name and type of each column.
Described = Sequence[tuple[str, str]]


@dataclass(frozen=True)
class Readable:
    """A table, view or common table expression. Each reader plans it again, and gets nodes and columns of its own."""

    describe: Callable[[], Described]
    plan: Callable[[], Relation]

    @cached_property
    def stand_in(self) -> str:
        """A query with its columns, for the binder."""
        return "SELECT " + ", ".join(f"NULL::{kind} AS {quote_name(name)}" for name, kind in self.describe())


@dataclass(frozen=True)
class QueryPlanner:
    """Translates queries. ``readables`` has the tables, views and ``WITH`` queries they can read, by lower-case name."""

    builder: Builder
    readables: Mapping[str, Readable]

    @property
    def subqueries(self) -> SubqueryPlanner:
        """A planner for the subqueries in a ``FROM``."""
        return SubqueryPlanner(self)

    def with_query(self, name: str, query: Tree) -> "QueryPlanner":
        """Return a planner whose queries can also read another query."""
        readable = Readable(partial(self.describe, query), partial(self.plan_query, query))
        return replace(self, readables={**self.readables, name.lower(): readable})

    def describe(self, query: Tree) -> Described:
        """Return the columns of a query. Raises DuckDB's error if it is invalid on its own."""
        return self._describe(query, self._inputs_of(query))

    def _describe(self, query: Tree, inputs: Sequence[str]) -> Described:
        stand_ins = {name: self.readables[name].stand_in for name in inputs}
        return self.builder.describe([], _with_tables(stand_ins, query))

    def plan_table(self, name: str) -> Relation:
        """Return the rows of a table, view or common table expression."""
        return self.readables[name.lower()].plan()

    def plan_query(self, query: Tree) -> Relation:
        """Return the rows of a query.

        Raises:
            NotDivisibleError: it reads columns of a surrounding query.
        """
        self.builder.planned_queries += 1
        if self.builder.planned_queries > MAX_PLANNED_QUERIES:
            raise PlanTooLargeError(f"it expands to more than {MAX_PLANNED_QUERIES:,} queries")
        inputs = self._inputs_of(query)
        try:
            described = self._describe(query, inputs)
        except duckdb.Error as error:
            raise NotDivisibleError(Obstacle.OUTER_COLUMNS) from error
        if not inputs:
            return self._plan_whole(query, described, None)
        try:
            relation = self._divide(query, described)
            if [self.builder.types[column] for column in relation.columns] != [kind for _, kind in described]:
                raise NotDivisibleError(Obstacle.CONTEXT_TYPES)
        except NotDivisibleError as error:
            return self._plan_whole(query, described, error.fallback)
        except duckdb.Error:
            return self._plan_whole(query, described, Fallback(Obstacle.INVALID_PARTS))
        for one in relation.fields:
            if "__c" in self.builder.labels[one.column]:
                self.builder.labels[one.column] = one.name
        return relation

    def plan_as_one_statement(self, query: Tree) -> Relation:
        """Return the rows of a view whose values cannot pass from one node to the next."""
        stand_ins = {name: self.readables[name].stand_in for name in self._inputs_of(query)}
        described = describe_storable(_with_tables(stand_ins, query))
        return self._plan_whole(query, described, Fallback(Obstacle.LOSSY_TYPE) if stand_ins else None)

    def _with_common_table(self, entry: Tree) -> "QueryPlanner":
        if entry["value"]["query_node"]["type"] != "RECURSIVE_CTE_NODE":
            return self.with_query(entry["key"], _as_query(entry))
        query = parse_query(f"FROM {quote_name(entry['key'])}") | {"cte_map": {"map": [entry]}}
        fallback = Fallback(Obstacle.RECURSION) if self._inputs_of(query) else None
        readable = Readable(
            partial(self.describe, query), partial(self._plan_whole, query, self.describe(query), fallback)
        )
        return replace(self, readables={**self.readables, entry["key"].lower(): readable})

    def _inputs_of(self, query: Tree) -> list[str]:
        return [name for name in tables_in(query) if name in self.readables]

    def _divide(self, query: Tree, described: Described) -> Relation:
        """Cut a query with the columns ``described`` into nodes. Raises `NotDivisibleError` or DuckDB's error if that fails."""
        if has_collation(query):
            raise NotDivisibleError(Obstacle.COLLATION)
        planner = self
        for entry in query["cte_map"]["map"]:
            planner = planner._with_common_table(entry)
        names = [name for name, _ in described]
        if query["type"] == "SELECT_NODE":
            where = split_condition(query["where_clause"])
            source = plan_from(planner, query["from_table"], where)
            try:
                return SelectPlanner(planner, query, names).plan(source, where)
            except NotDivisibleError:
                if not is_row_by_row(query):
                    raise
            query = query | {"from_table": as_single_row(source.fields), "cte_map": {"map": []}, "modifiers": []}
            return plan_row_by_row(self.builder, source.node, query).with_alias("", names)
        if query["type"] != "SET_OPERATION_NODE":
            raise NotDivisibleError(Obstacle.QUERY_TYPE)
        outer = parse_query("SELECT * FROM t") | {"modifiers": query["modifiers"]}
        return SelectPlanner(planner, outer, names).plan(planner._plan_set_operation(query, described))

    def _plan_set_operation(self, query: Tree, described: Described) -> Relation:
        """Plan ``UNION``, ``EXCEPT`` or ``INTERSECT``, without its ``ORDER BY`` and ``LIMIT``."""
        builder = self.builder
        fields = tuple(Field(name, builder.new_column(kind, name)) for name, kind in described)
        columns = tuple(one.column for one in fields)
        branches = [self.plan_query(child) for child in query["children"]]
        if query["setop_type"] == "UNION_BY_NAME":
            branches = [self._order_by_name(branch, described) for branch in branches]
        inputs = [builder.rename(branch.node, dict(zip(columns, branch.columns, strict=True))) for branch in branches]
        if query["setop_type"].startswith("UNION"):
            node = _unite(inputs)
            if not query["setop_all"]:
                node, _ = plan_aggregation(builder, node, [reference(column) for column in columns], [])
            return Relation(node, fields)
        access = builder.choose_access(columns)
        select = {column: column for column in (SCOPE, POSITION, *columns)}
        operator = f" {query['setop_type']} {'ALL ' if query['setop_all'] else ''}"
        node = Recompute(
            kind=query["setop_type"].lower(),
            inputs=tuple(exchange(branch, access.scope) for branch in inputs),
            columns=columns,
            traits=replace(inputs[0].traits, place=SHUFFLE, partitioning=access.scope, is_changing=True),
            select=select,
            clauses=f"FROM ({operator.join(f'SELECT {_listed(select)} FROM __input{n}' for n in range(len(inputs)))})",
            accesses=(access,) * len(inputs),
        )
        return Relation(node, fields)

    def _order_by_name(self, branch: Relation, described: Described) -> Relation:
        own = {one.name.lower(): one.column for one in branch.fields}
        values = [parse_expression(own.get(name.lower(), f"NULL::{kind}")) for name, kind in described]
        node, columns = self.builder.compute(branch.node, values)
        return Relation(node, tuple(Field("", column) for column in columns))

    def _plan_whole(self, query: Tree, described: Described, fallback: Fallback | None) -> Relation:
        """Return a single node for a query. ``fallback`` is None if the query reads no table."""
        inputs = {name: self.plan_table(name) for name in self._inputs_of(query)}
        tables = {
            name: f"SELECT {_listed(f'{one.column} AS {quote_name(one.name)}' for one in relation.fields)} FROM __input{number}"
            for number, (name, relation) in enumerate(inputs.items())
        }
        fields = tuple(Field(name, self.builder.new_column(sql_type, name)) for name, sql_type in described)
        columns = tuple(one.column for one in fields)
        node = Recompute(
            kind="whole query" if fallback else "constant",
            fallback=fallback,
            has_single_row=returns_single_row(query, set()),
            inputs=tuple(exchange(relation.node, ()) for relation in inputs.values()),
            columns=columns,
            traits=Traits(SHUFFLE, ()),
            select={SCOPE: "0", POSITION: "0"} | {column: column for column in columns},
            clauses=f"FROM ({_with_tables(tables, query)}) AS whole({_listed(columns)})",
            accesses=(Access(),) * len(inputs),
            has_rows_without_input=True,
        )
        return Relation(node, fields)


_listed = ", ".join


def _with_tables(tables: Mapping[str, str], query: Tree) -> str:
    definitions = _listed(f"{quote_name(name)} AS ({rows})" for name, rows in tables.items())
    return f"{'WITH ' if tables else ''}{definitions} SELECT * FROM ({print_query(query)})"


def _as_query(entry: Tree) -> Tree:
    """Return a common table expression as a query with the same names of columns."""
    query: Tree = entry["value"]["query_node"]
    if aliases := entry["value"]["aliases"]:
        return parse_query(f"SELECT * FROM ({print_query(query)}) AS renamed({_listed(map(quote_name, aliases))})")
    return query


def _unite(inputs: list[Node]) -> Node:
    """Return the ``UNION ALL`` of nodes. If they run on different topics, their rows meet in the shuffle topic."""
    if len({node.traits.place for node in inputs}) > 1:
        inputs = [node if node.traits.place == SHUFFLE else exchange(node, (ID,)) for node in inputs]
    traits = replace(
        inputs[0].traits,
        partitioning=None,
        not_null=frozenset.intersection(*(node.traits.not_null for node in inputs)),
        is_changing=any(node.traits.is_changing for node in inputs),
    )
    return Union(inputs=tuple(inputs), columns=inputs[0].columns, traits=traits)
