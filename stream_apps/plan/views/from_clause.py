"""Plans the ``FROM`` of a query: tables, subqueries, joins, ``unnest`` and the macros for windows.

The functions take parts of DuckDB's syntax tree, and return a `Relation`: a node together with its fields, which are the user's
names for its columns. ``where`` is a list with the conjuncts of the query's ``WHERE``. A function removes from that list the
conditions that it applies, and the caller applies the rest. A lateral table is one that reads columns of the tables to its left,
and so is computed for each of their rows.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol

import duckdb

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.database import MACRO_PARAMETERS
from fluvial.stream_apps.plan.views.decorrelation import Decorrelated
from fluvial.stream_apps.plan.views.filters import plan_filter, split_condition
from fluvial.stream_apps.plan.views.join_order.greedy import order_joins
from fluvial.stream_apps.plan.views.joins import plan_join, plan_lateral
from fluvial.stream_apps.plan.views.names import Field, Namespace, Relation, find_fields, find_shadowed_tables
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.row_by_row import as_single_row, describe_lateral, multiply_rows, plan_row_by_row
from fluvial.stream_apps.plan.views.series_macros import NEIGHBOUR_MACROS
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.subquery_joins import join_subquery
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    find,
    function_of,
    is_subquery,
    parse_expression,
    parse_query,
    print_expression,
    walk,
)
from fluvial.stream_apps.plan.views.windows import plan_neighbours, plan_sessions

WINDOW_BOUNDS = ("window_start", "window_end")


@dataclass(frozen=True, slots=True)
class Correlated:
    """A subquery that is run for each outer row.

    Attributes:
        node: the rows that it reads.
        query: the subquery with resolved names, over ``__input1``.
        conditions: what a row of ``node`` and the outer row must meet for the subquery to read that row.
        names: the name of each of its columns; an empty text for an expression without an alias.
        decorrelated: its rows for all outer rows, if a join can take its place.
    """

    node: Node
    query: Tree
    conditions: Sequence[Tree] = ()
    names: Sequence[str] = ()
    decorrelated: Decorrelated | None = None


class Subqueries(Protocol):
    """The methods of `SubqueryPlanner` that this module needs. That class imports this module to plan its own ``FROM``."""

    def plan_correlated(self, query: Tree, outer: Namespace) -> Correlated: ...

    def filter_early(self, relation: Relation, conditions: list[Tree]) -> Relation: ...


class Environment(Protocol):
    """The tables, views and common table expressions that a query can read."""

    @property
    def builder(self) -> Builder: ...

    @property
    def subqueries(self) -> Subqueries: ...

    def plan_table(self, name: str) -> Relation: ...

    def plan_query(self, query: Tree) -> Relation: ...


def macro_arguments(call: Tree) -> dict[str, Tree]:
    """Return the arguments of ``tumble``, ``hop`` or ``session`` by parameter; none for another function."""
    parameters = MACRO_PARAMETERS.get(function_of(call), ())
    pairs = zip(parameters, call.get("arguments", ()), strict=False)
    return {(argument.get("name") or parameter).lower(): argument["expression"] for parameter, argument in pairs}


def tables_in(tree: Tree) -> list[str]:
    """Return the names of the tables that a tree mentions, in lower case."""
    names = []
    for part in walk(tree):
        if part.get("type") == "BASE_TABLE":
            names.append(part["table_name"])
        elif "function_name" in part and (events := macro_arguments(part).get("events")):
            names.append(column_of(events) or events.get("literal", {}).get("text", ""))
    return list(dict.fromkeys(name.lower() for name in names))


def plan_from(environment: Environment, table: Tree, where: list[Tree]) -> Relation:
    """Return the rows of a ``FROM``. Joins take conditions out of ``where``, as in ``FROM a, b WHERE a.k = b.k``."""
    names = table.get("column_name_alias", ())
    if len(factors := _list_factors(table)) > 2 and all(map(tables_in, factors)):
        with suppress(NotDivisibleError):  # a lateral one
            return _plan_product(environment.builder, [plan_from(environment, one, []) for one in factors], where)
    if table["type"] == "JOIN":
        return _plan_join(environment, table, where)
    if table["type"] == "EMPTY":
        return Relation(environment.plan_query(parse_query("SELECT 1")).node, ())
    if table["type"] == "BASE_TABLE":
        return environment.plan_table(table["table_name"]).with_alias(table["alias"] or table["table_name"], names)
    if table["type"] == "SUBQUERY":
        return environment.plan_query(table["subquery"]["node"]).with_alias(table["alias"], names)
    if table.get("unpivot_names"):
        source = plan_from(environment, table["source"], [])
        query = _select_all(table | {"source": as_single_row(source.fields)})
        return plan_row_by_row(environment.builder, source.node, query).with_alias(table["alias"])
    if table["type"] != "TABLE_FUNCTION":
        raise NotDivisibleError(Obstacle.TABLE_TYPE, table["type"])
    alias = table["alias"] or function_of(table["function"])
    if function_of(table["function"]) == "tumble":
        return _plan_tumble(environment, table["function"], alias, [] if names else where).with_alias(alias, names)
    if macro_arguments(table["function"]):
        return _plan_macro(environment, table["function"]).with_alias(alias, names)
    if tables_in(table):
        raise NotDivisibleError(Obstacle.TABLE_FUNCTION)
    return environment.plan_query(_select_all(table)).with_alias(alias)


def _select_all(table: Tree) -> Tree:
    return parse_query("SELECT * FROM t") | {"from_table": table}


def _plan_tumble(environment: Environment, call: Tree, alias: str, where: list[Tree]) -> Relation:
    """Plan ``tumble()`` as a computed ``time_bucket``, after the conditions of ``where`` that do not read its bounds."""
    builder = environment.builder
    events = environment.plan_table(tables_in(call)[0])
    namespace = Namespace(events.fields)
    time, size = (namespace.resolve(macro_arguments(call)[name]) for name in ("time_column", "size"))
    fields = [replace(one, table=alias.lower()) for one in events.fields if one.name.lower() not in WINDOW_BOUNDS]
    node = plan_filter(builder, events.node, take_conditions(builder, fields, where))
    bucket = f"time_bucket({print_expression(size)}, {print_expression(time)})"
    bounds = [parse_expression(bucket), parse_expression(f"{bucket} + {print_expression(size)}")]
    node, (start, end) = builder.compute(node, bounds)
    if not columns_of(size):
        builder.window_ends[end] = parse_expression(f"{start} + {print_expression(size)}")
    return Relation(node, (*fields, *map(Field, WINDOW_BOUNDS, (start, end), strict=True)))


def _plan_macro(environment: Environment, call: Tree) -> Relation:
    """Plan ``hop()``, ``session()``, or a macro of time series that pairs each reading with its neighbours."""
    builder = environment.builder
    events = environment.plan_table(tables_in(call)[0])
    namespace = Namespace(events.fields)
    arguments = {name: namespace.resolve(tree) for name, tree in macro_arguments(call).items() if name != "events"}
    if macro := NEIGHBOUR_MACROS.get(function_of(call)):
        key = _list_parts(arguments["series_key"])
        paired = plan_neighbours(builder, events.node, function_of(call), key, arguments)
        return Relation(paired, (*events.fields, *map(Field, macro.columns, paired.columns[-2:], strict=True)))
    if function_of(call) == "session":
        node = plan_sessions(
            builder, events.node, _list_parts(arguments["session_key"]), arguments["time_column"], arguments["gap"]
        )
    else:
        source = (
            f"hop(__input0, {', '.join(print_expression(arguments[name]) for name in MACRO_PARAMETERS['hop'][1:])})"
        )
        bounds = builder.new_columns([events.node], ["window_start", "window_end"], f"FROM {source}")
        node = multiply_rows(events.node, source, bounds)
        node = replace(node, traits=replace(node.traits, not_null=node.traits.not_null | set(bounds)))
    return Relation(node, (*events.fields, *map(Field, WINDOW_BOUNDS, node.columns[-2:], strict=True)))


def _list_parts(key: Tree) -> list[Tree]:
    return arguments_of(key) if function_of(key) == "row" else [key]


def take_conditions(builder: Builder, fields: Sequence[Field], conditions: list[Tree]) -> list[Tree]:
    """Remove from ``conditions`` those that name only ``fields``, and return them with their names resolved."""
    namespace = Namespace(tuple(fields))
    taken = []
    for condition in list(conditions):
        # Without its table, ``auction.id`` is taken for a member of a column ``auction``, which the binder refuses.
        with suppress(NotDivisibleError, duckdb.Error):
            resolved = namespace.resolve(condition)
            builder.check_condition(print_expression(resolved))
            taken.append(resolved)
            conditions.remove(condition)
    return taken


def _list_factors(table: Tree) -> list[Tree]:
    """Return the parts of ``a, b, c``."""
    if table["type"] == "JOIN" and table["ref_type"] == "CROSS" and not table["alias"]:
        return [*_list_factors(table["left"]), *_list_factors(table["right"])]
    return [table]


def _plan_product(builder: Builder, factors: Sequence[Relation], where: list[Tree]) -> Relation:
    """Join ``a, b, c`` in an order in which each has an equality with those before it, if there is one."""
    fields = tuple(one for factor in factors for one in factor.fields)
    conditions = take_conditions(builder, fields, where)
    node, *remaining = (factor.node for factor in factors)
    while remaining:
        linked = (other for other in remaining for condition in conditions if _links(condition, node, other))
        partner = next(linked, remaining[0])
        remaining.remove(partner)
        applicable = [one for one in conditions if columns_of(one) <= {*node.columns, *partner.columns}]
        conditions = [one for one in conditions if one not in applicable]
        node = plan_join(builder, node, partner, "INNER", applicable)
    return Relation(node, fields)


def _links(condition: Tree, left: Node, right: Node) -> bool:
    """Return whether a condition is an equality that reads both nodes, and no other."""
    columns = columns_of(condition)
    from_left = columns & set(left.columns)
    from_right = columns & set(right.columns)
    links_both = bool(from_left and from_right)
    return condition["type"] == "COMPARE_EQUAL" and links_both and columns == from_left | from_right


def _plan_join(environment: Environment, join: Tree, where: list[Tree]) -> Relation:
    """Plan both sides of a ``JOIN`` and then the join itself. The columns of ``USING`` appear once in the result."""
    builder = environment.builder
    if join["ref_type"] not in ("REGULAR", "CROSS", "NATURAL", "ASOF") or join["alias"]:
        raise NotDivisibleError(Obstacle.JOIN_TYPE)
    kind = ("ASOF " if join["ref_type"] == "ASOF" else "") + join["join_type"].replace("OUTER", "FULL")
    where = [] if kind.endswith(("RIGHT", "FULL")) else where
    left = _plan_left_side(environment, join, where)
    where = where if kind == "INNER" else []
    on = split_condition(join["condition"])
    with_subqueries = [condition for condition in on if find(condition, is_subquery)]
    on = [condition for condition in on if condition not in with_subqueries]
    right, row_source, lateral = _plan_right_side(environment, left, join["right"], kind)
    if kind != "INNER" or row_source:  # inner joins are only ordered together, when no further one follows
        left = order_joins(builder, left)
        right = right if row_source else order_joins(builder, right)
    if kind in ("LEFT", "SEMI", "ANTI") and not row_source:
        ambiguous = _find_ambiguous(builder, with_subqueries, right, join["left"])
        if ambiguous and builder.handles(SpecialCase.TABLE_OR_COLUMN):
            raise NotDivisibleError(Obstacle.SUBQUERY_IN_OUTER_JOIN)
        right = environment.subqueries.filter_early(right, with_subqueries)
    pairs = _pair_common_fields(join, left, right)
    paired = {one for pair in pairs for one in pair}
    fields = [replace(one, is_hidden=True) if one in paired else one for one in (*left.fields, *right.fields)]
    namespace = Namespace(tuple(fields))
    conditions = [namespace.resolve(condition) for condition in on]
    for number, (first, second) in enumerate(pairs, 1):
        operator = ">=" if join["ref_type"] == "ASOF" and number == len(pairs) else "="
        conditions.append(parse_expression(f"{first.column} {operator} {second.column}"))
    if row_source:
        source = f"__input0 {kind} JOIN {row_source} ON {' AND '.join(map(print_expression, conditions)) or 'true'}"
        builder.describe([left.node, right.node], f"SELECT 1 FROM {source}")
        items = {column: f"items.{column}" for column in right.columns}
        if lateral is None:
            node = multiply_rows(left.node, source, items)
        elif lateral.decorrelated:
            conditions += take_conditions(builder, fields, where)
            node = join_subquery(builder, left.node, lateral.decorrelated, right.columns, kind, conditions)
        else:
            node = plan_lateral(builder, (left.node, lateral.node), items, f"FROM {source}", lateral.conditions)
    else:
        node = plan_join(builder, left.node, right.node, kind, conditions + take_conditions(builder, fields, where))
    if kind == "INNER":
        node = environment.subqueries.filter_early(Relation(node, tuple(fields)), with_subqueries).node
    if with_subqueries:
        raise NotDivisibleError(Obstacle.SUBQUERY_IN_OUTER_JOIN)
    if kind.endswith(("SEMI", "ANTI")):
        return Relation(node, left.fields)
    for first, second in pairs:
        value = {"RIGHT": second.column, "FULL": f"coalesce({first.column}, {second.column})"}.get(
            kind.split()[-1], first.column
        )
        node, (column,) = builder.compute(node, [parse_expression(value)])
        fields.insert(fields.index(replace(first, is_hidden=True)), Field(first.name, column))
    return Relation(node, tuple(fields))


def _plan_left_side(environment: Environment, join: Tree, where: list[Tree]) -> Relation:
    """Return the left side of a join after the conditions that name only its columns, and remove these from ``where``."""
    builder = environment.builder
    conditions = list(where)
    left = plan_from(environment, join["left"], where)
    ambiguous = _find_ambiguous(builder, conditions, left, join["right"])
    postponed = ambiguous if ambiguous and builder.handles(SpecialCase.TABLE_OR_COLUMN) else []
    if postponed:  # the joins inside of the left side must not apply them either
        where[:] = [condition for condition in conditions if condition not in postponed]
        left = plan_from(environment, join["left"], where)
    node = plan_filter(builder, left.node, take_conditions(builder, left.fields, where))
    if builder.is_compacting:  # a subquery may need single events, which only this side of the join can have
        node = environment.subqueries.filter_early(Relation(node, left.fields), where).node
    where += postponed
    return Relation(node, left.fields)


def _find_ambiguous(builder: Builder, conditions: Sequence[Tree], side: Relation, other_side: Tree) -> list[Tree]:
    """Return the conditions that name a table of the other side of a join, which is also a column of this side."""
    tables = _list_aliases(other_side)
    return [one for one in conditions if tables & find_shadowed_tables(one, side.fields, builder.types)]


def _list_aliases(table: Tree) -> set[str]:
    if table["type"] == "JOIN":
        return _list_aliases(table["left"]) | _list_aliases(table["right"])
    return {(table["alias"] or table.get("table_name") or function_of(table.get("function", {}))).lower()}


def _pair_common_fields(join: Tree, left: Relation, right: Relation) -> list[tuple[Field, Field]]:
    """Return the left and the right field of each column that ``USING`` or ``NATURAL`` equates."""
    names = join["using_columns"]
    if join["ref_type"] == "NATURAL":
        names = [one.name for one in left.fields if not one.is_hidden and find_fields(right.fields, one.name)]
    matches = [(*find_fields(left.fields, name), *find_fields(right.fields, name)) for name in names]
    if any(len(pair) != 2 for pair in matches):
        raise NotDivisibleError(Obstacle.REPEATED_USING_COLUMN)
    return [(pair[0], pair[1]) for pair in matches]


def _plan_right_side(
    environment: Environment, left: Relation, table: Tree, kind: str
) -> tuple[Relation, str, Correlated | None]:
    """Return the right side of a join, its SQL if it is lateral, and its plan if it is lateral and reads a table."""
    if kind not in ("INNER", "LEFT") or table["type"] not in ("SUBQUERY", "TABLE_FUNCTION"):
        return plan_from(environment, table, []), "", None
    builder = environment.builder
    namespace = Namespace(left.fields)
    alias = table["alias"] or function_of(table.get("function", {}))
    lateral = None
    if tables_in(table):
        try:
            return plan_from(environment, table, []), "", None
        except NotDivisibleError:
            if table["type"] != "SUBQUERY":
                raise
        lateral = environment.subqueries.plan_correlated(table["subquery"]["node"], namespace)
        query = lateral.query
    elif table["type"] == "SUBQUERY":
        query = namespace.bind_query(table["subquery"]["node"])
    else:
        query = _select_all(table | {"function": namespace.resolve(table["function"])})
    node = left.node if lateral is None else lateral.node
    fields, rows = describe_lateral(builder, [left.node, node], query)
    right = Relation(node, fields).with_alias(alias, lateral.names if lateral else ())
    return right.with_alias(alias, table.get("column_name_alias", ())), rows, lateral
