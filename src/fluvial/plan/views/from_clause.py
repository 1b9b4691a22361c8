"""Plans the ``FROM`` of a query: tables, subqueries, joins, ``unnest`` and the macros for windows."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from fluvial.plan.views.builder import Builder
from fluvial.plan.views.database import MACRO_PARAMETERS
from fluvial.plan.views.joins import plan_join
from fluvial.plan.views.names import Field, Namespace, Relation, find_fields
from fluvial.plan.views.nodes import Map, Node
from fluvial.plan.views.syntax import (
    NotDivisibleError,
    Tree,
    arguments_of,
    column_of,
    conjuncts_of,
    function_of,
    parse_expression,
    parse_query,
    print_expression,
    print_query,
    walk,
)
from fluvial.plan.views.windows import plan_sessions


class Environment(Protocol):
    """The tables, views and common table expressions that a query can read."""

    @property
    def builder(self) -> Builder: ...

    def plan_table(self, name: str) -> Relation: ...

    def plan_query(self, query: Tree) -> Relation: ...


def macro_arguments(call: Tree) -> dict[str, Tree]:
    """Return the arguments of ``hop`` or ``session`` by parameter; none for another function."""
    parameters = MACRO_PARAMETERS.get(function_of(call), ())
    pairs = zip(parameters, call.get("arguments", ()), strict=False)
    return {(argument.get("name") or parameter).lower(): argument["expression"] for parameter, argument in pairs}


def tables_in(tree: Tree) -> list[str]:
    """Return the names of the tables that a tree mentions, in lower case."""
    names = []
    for part in walk(tree):
        if part.get("type") == "BASE_TABLE":
            names.append(part["table_name"])
        elif events := macro_arguments(part).get("events"):
            names.append(column_of(events) or events.get("literal", {}).get("text", ""))
    return list(dict.fromkeys(name.lower() for name in names))


def plan_from(environment: Environment, table: Tree, where: Sequence[Tree] = ()) -> Relation:
    """Return the rows of a ``FROM``. Inner joins also use the conditions of ``WHERE``, as in ``FROM a, b WHERE a.k = b.k``."""
    names = table.get("column_name_alias", ())
    if table["type"] == "JOIN":
        return _plan_join(environment, table, where)
    if table["type"] == "BASE_TABLE":
        return environment.plan_table(table["table_name"]).with_alias(table["alias"] or table["table_name"], names)
    if table["type"] == "SUBQUERY":
        return environment.plan_query(table["subquery"]["node"]).with_alias(table["alias"], names)
    if table["type"] != "TABLE_FUNCTION":
        raise NotDivisibleError(f"{table['type']} in FROM")
    alias = table["alias"] or function_of(table["function"])
    if macro_arguments(table["function"]):
        return _plan_macro(environment, table["function"]).with_alias(alias, names)
    if tables_in(table):
        raise NotDivisibleError("a table function that reads a table")
    return environment.plan_query(_select_all(table)).with_alias(alias)


def _select_all(table: Tree) -> Tree:
    return parse_query("SELECT * FROM t") | {"from_table": table}


def _plan_macro(environment: Environment, call: Tree) -> Relation:
    builder = environment.builder
    events = environment.plan_table(tables_in(call)[0])
    namespace = Namespace(events.fields)
    arguments = {name: namespace.resolve(tree) for name, tree in macro_arguments(call).items() if name != "events"}
    if function_of(call) == "session":
        key = arguments["session_key"]
        parts = arguments_of(key) if function_of(key) == "row" else [key]
        node = plan_sessions(builder, events.node, parts, arguments["time_column"], arguments["gap"])
    else:
        source = (
            f"hop(__input0, {', '.join(print_expression(arguments[name]) for name in MACRO_PARAMETERS['hop'][1:])})"
        )
        bounds = builder.new_columns([events.node], ["window_start", "window_end"], f"FROM {source}")
        node = _multiply(events.node, source, bounds)
        node = replace(node, traits=replace(node.traits, not_null=node.traits.not_null | set(bounds)))
    return Relation(
        node, (*events.fields, Field("window_start", node.columns[-2]), Field("window_end", node.columns[-1]))
    )


def _multiply(node: Node, source: str, computed: dict[str, str]) -> Node:
    traits = replace(node.traits, is_unique=False)
    return Map(
        inputs=(node,),
        columns=(*node.columns, *computed),
        traits=traits,
        computed=computed,
        source=source,
        multiplies=True,
    )


def _plan_join(environment: Environment, join: Tree, where: Sequence[Tree]) -> Relation:
    builder = environment.builder
    if join["ref_type"] not in ("REGULAR", "CROSS", "NATURAL", "ASOF") or join["alias"]:
        raise NotDivisibleError("this kind of join")
    kind = ("ASOF " if join["ref_type"] == "ASOF" else "") + join["join_type"].replace("OUTER", "FULL")
    where = where if kind == "INNER" else ()
    left = plan_from(environment, join["left"], where)
    row_source = ""
    if kind in ("INNER", "LEFT") and join["right"]["type"] != "JOIN" and not tables_in(join["right"]):
        right, row_source = _plan_row_source(builder, left, join["right"])
    else:
        right = plan_from(environment, join["right"], where)
    pairs = _pair_common_fields(join, left, right)
    paired = {one for pair in pairs for one in pair}
    fields = [replace(one, is_hidden=True) if one in paired else one for one in (*left.fields, *right.fields)]
    namespace = Namespace(tuple(fields))
    conditions = [namespace.resolve(condition) for condition in conjuncts_of(join["condition"])]
    for number, (first, second) in enumerate(pairs, 1):
        operator = ">=" if join["ref_type"] == "ASOF" and number == len(pairs) else "="
        conditions.append(parse_expression(f"{first.column} {operator} {second.column}"))
    if row_source:
        source = f"__input0 {kind} JOIN {row_source} ON {' AND '.join(map(print_expression, conditions)) or 'true'}"
        builder.describe([left.node], f"SELECT 1 FROM {source}")
        node = _multiply(left.node, source, {column: f"items.{column}" for column in right.columns})
    else:
        for condition in where:
            with suppress(NotDivisibleError):  # it names another table
                conditions.append(namespace.resolve(condition))
        node = plan_join(builder, left.node, right.node, kind, conditions)
    if kind.endswith(("SEMI", "ANTI")):
        return Relation(node, left.fields)
    for first, second in pairs:
        value = {"RIGHT": second.column, "FULL": f"coalesce({first.column}, {second.column})"}.get(
            kind.split()[-1], first.column
        )
        node, (column,) = builder.compute(node, [parse_expression(value)])
        fields.insert(fields.index(replace(first, is_hidden=True)), Field(first.name, column))
    return Relation(node, tuple(fields))


def _pair_common_fields(join: Tree, left: Relation, right: Relation) -> list[tuple[Field, Field]]:
    names = join["using_columns"]
    if join["ref_type"] == "NATURAL":
        names = [one.name for one in left.fields if not one.is_hidden and find_fields(right.fields, one.name)]
    matches = [(*find_fields(left.fields, name), *find_fields(right.fields, name)) for name in names]
    if any(len(pair) != 2 for pair in matches):
        raise NotDivisibleError("a column of USING that a side has twice")
    return [(pair[0], pair[1]) for pair in matches]


def _plan_row_source(builder: Builder, left: Relation, table: Tree) -> tuple[Relation, str]:
    """Return the fields and the SQL of rows that need no table, such as ``unnest(tags)`` or ``VALUES``."""
    namespace = Namespace(left.fields)
    alias = table["alias"]
    if table["type"] == "TABLE_FUNCTION":
        alias = alias or function_of(table["function"])
        table = table | {"function": namespace.resolve(table["function"])}
    elif table["type"] == "SUBQUERY" and table["subquery"]["node"].get("from_table", {}).get("type") == "EMPTY":
        query = table["subquery"]["node"]
        query = query | {"select_list": [namespace.resolve(item) for item in query["select_list"]]}
        table = table | {"subquery": table["subquery"] | {"node": query}}
    rows = f"LATERAL ({print_query(_select_all(table))}) AS items"
    described = builder.describe([left.node], f"SELECT items.* FROM __input0, {rows}")
    right = Relation(
        left.node, tuple(Field(name, builder.new_column(kind, name), alias.lower()) for name, kind in described)
    )
    return right, f"{rows}({', '.join(right.columns)})"
