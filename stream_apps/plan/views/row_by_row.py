"""Plans queries whose names only DuckDB can resolve, but which read one row at a time.

SELECT item.* FROM orders       becomes     __input0, LATERAL (SELECT item.* FROM (SELECT __c3 AS item) orders)

Such a query becomes a `Map` node, which runs it as a lateral subquery for each input row. The innermost ``SELECT`` gives the
node's generated columns, like ``__c3``, the names that the user wrote, so DuckDB resolves them itself. A `Field` is such a name
together with its column.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.names import Field, Relation
from fluvial.stream_apps.plan.views.nodes import Map, Node
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    find,
    is_aggregate,
    is_subquery,
    is_window,
    parse_query,
    print_query,
)


def is_row_by_row(query: Tree) -> bool:
    """Return whether each row of a ``SELECT`` comes from one row of its ``FROM``."""
    if query["group_sets"] or query["having"] or query["qualify"] or query["aggregate_handling"] == "FORCE_AGGREGATES":
        return False
    clauses = [query["select_list"], query["where_clause"], query["modifiers"]]
    reads_other_rows = find(clauses, lambda part: is_aggregate(part) or is_window(part) or is_subquery(part))
    return not reads_other_rows and all(modifier["type"] == "ORDER_MODIFIER" for modifier in query["modifiers"])


def as_single_row(fields: Sequence[Field]) -> Tree:
    """Return the syntax tree of a ``FROM`` that presents the current input row under the user's table and column names."""
    if any(one.is_hidden for one in fields):
        raise NotDivisibleError(Obstacle.EXPRESSION_AFTER_USING)
    tables = [
        f"(SELECT {', '.join(f'{one.column} AS {quote_name(one.name)}' for one in own)}) {table and quote_name(table)}"
        for table, own in groupby(fields, lambda one: one.table)
    ]
    source: Tree = parse_query(f"FROM {', '.join(tables)}")["from_table"]
    return source


def plan_row_by_row(builder: Builder, node: Node, query: Tree) -> Relation:
    """Return the results of a query for all rows of a node, which it reads through `as_single_row`."""
    fields, rows = describe_lateral(builder, [node], query)
    items = {one.column: f"items.{one.column}" for one in fields}
    return Relation(multiply_rows(node, f"__input0, {rows}", items), fields)


def describe_lateral(builder: Builder, inputs: Sequence[Node], query: Tree) -> tuple[tuple[Field, ...], str]:
    """Return new fields for a query that is run for each row of ``__input0``, and its SQL as the table ``items``."""
    rows = f"LATERAL ({print_query(query)}) AS items"
    described = builder.describe(inputs, f"SELECT items.* FROM __input0, {rows}")
    fields = tuple(Field(name, builder.new_column(sql_type, name)) for name, sql_type in described)
    return fields, f"{rows}({', '.join(one.column for one in fields)})"


def multiply_rows(node: Node, source: str, computed: dict[str, str]) -> Node:
    """Return a map with any number of rows for each row of a node.

    ``source`` is the SQL of its ``FROM``, and ``computed`` has the expression of each new column.
    """
    traits = replace(node.traits, is_unique=False)
    return Map(
        inputs=(node,),
        columns=(*node.columns, *computed),
        traits=traits,
        computed=computed,
        source=source,
        multiplies=True,
    )
