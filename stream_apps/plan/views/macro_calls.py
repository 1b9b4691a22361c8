"""Replaces the calls of macros by their bodies, as DuckDB's binder does. The planner must see what is in them.

gross(price) with gross(net, rate := 0.19) AS net * (1 + rate)      becomes      price * (1 + 0.19) AS "gross(price)"
FROM large(orders) with large(t) AS TABLE FROM query_table(t) …     becomes      FROM (FROM orders …)

`MacroExpander` rewrites DuckDB's syntax tree. Besides the user's macros, it expands the table functions for time series, such as
``hold``, and a few of DuckDB's own macros. A "form" is one overload of a macro. A `Scope` here says which names are visible at
one place of the tree, and `Origins` remembers where each part was written, for error messages.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any, NoReturn

import duckdb

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import Macro, MacroForm, MacroParameter, View
from fluvial.stream_apps.declare.sql.grammar import list_built_ins
from fluvial.stream_apps.declare.sql.tokens import tokenize
from fluvial.stream_apps.plan.views.hidden_columns import find_hidden_column, has_own_names, qualify_columns
from fluvial.stream_apps.plan.views.origins import Origins, copy_tree, without_origins
from fluvial.stream_apps.plan.views.references import split_table_name
from fluvial.stream_apps.plan.views.scopes import (
    Scope,
    ScopedRewriter,
    list_lambda_parameters,
)
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    fetch_value,
    find,
    function_of,
    integer_of,
    is_aggregate,
    move_receiver,
    parse_expression,
    parse_query,
    print_expression,
    rewrite,
    walk,
)
from fluvial.stream_apps.plan.views.time_series import SERIES_FUNCTIONS, SeriesCall, print_series, read_call

MAX_EXPANDED_TERMS = 20_000
# DuckDB's own macros over an aggregate that needs an order. They accept no ORDER BY.
_UNORDERED_MACROS = ("json_group_array", "json_group_object", "json_group_structure", "variant_group_array")


def calls_macro(tree: Tree, macros: Mapping[str, Macro]) -> bool:
    """Return whether `MacroExpander` would change a tree."""
    return any(_name_call(part) in macros or _is_unordered_macro(part) or _is_series(part) for part in walk(tree))


def _name_call(part: Tree) -> str:
    return str(part.get("function_name", "")).lower()


def _is_series(part: Tree) -> bool:
    return part.get("type") == "TABLE_FUNCTION" and _name_call(part["function"]) in SERIES_FUNCTIONS


def _is_unordered_macro(part: Tree) -> bool:
    return _name_call(part) in _UNORDERED_MACROS and not part.get("orders") and not part.get("arg_orders")


@cache
def _describe_built_in(name: str) -> Macro:
    parameters, body = next((one.parameters, one.definition) for one in list_built_ins() if one.name == name)
    return Macro(name, (MacroForm(tuple(map(MacroParameter, parameters)), f"SELECT {body}", is_table=False),))


class MacroExpander(ScopedRewriter):
    """Expands the macros in one view. ``macros`` are by their names in lower case, and call each other in no cycle.

    The base class `ScopedRewriter` walks the tree, and calls `replace_part` for each part and `finish_query` for each query.
    """

    def __init__(self, view: View, macros: Mapping[str, Macro], origins: Origins) -> None:
        self._view = view
        self._macros = macros
        self._origins = origins
        self._expanded_terms = 0
        self.used_macros: dict[str, Macro] = {}

    def replace_part(self, part: Tree, scope: Scope) -> Tree | None:
        """Return the expansion of a part that calls a macro or a function for time series; None for any other part."""
        is_table = part.get("type") == "TABLE_FUNCTION"
        call = part["function"] if is_table else part
        if (macro := self._find_macro(call)) is None:
            return self._expand_series(part, scope) if _is_series(part) else None
        self.used_macros[macro.name] = macro
        if macro.is_table != is_table:
            hint = "call it in FROM" if macro.is_table else "call it in an expression, or declare it AS TABLE"
            self._refuse(part, f"macro {macro.name} returns a {'table' if macro.is_table else 'value'}", hint)
        body = self._expand_table(macro, part, scope) if is_table else self._expand_expression(macro, call, scope)
        self._expanded_terms += sum("class" in one for one in walk(body))
        if self._expanded_terms > MAX_EXPANDED_TERMS:
            problem = f"its macros expand to more than {MAX_EXPANDED_TERMS:,} terms"
            self._refuse(
                part, problem, "each mention of a parameter copies its argument: compute that as a column first"
            )
        expanded: Tree = self.rewrite(copy_tree(body), scope)
        return expanded

    def finish_query(self, written: Tree, query: Tree, scope: Scope) -> Tree:
        """Keep a macro that expands to a number from being read as a column's position in ``GROUP BY`` or ``ORDER BY``."""
        # A macro that is just a number does not mean the column with that number.
        groups = query.get("group_expressions", [])
        groups[:] = map(_keep_value, written.get("group_expressions", ()), groups, strict=False)
        for written_modifier, modifier in zip(written["modifiers"], query["modifiers"], strict=True):
            for old, new in zip(written_modifier.get("orders", ()), modifier.get("orders", ()), strict=True):
                new["expression"] = _keep_value(old["expression"], new["expression"])
        return query

    def _find_macro(self, call: Tree) -> Macro | None:
        return _describe_built_in(_name_call(call)) if _is_unordered_macro(call) else self._macros.get(_name_call(call))

    def _expand_series(self, table: Tree, scope: Scope) -> Tree:
        location = self._origins.locate(table, self._view.location)
        tokens = tokenize(print_expression(self.rewrite(table["function"], scope)), location)[:-1]
        call = read_call([replace(token, location=location) for token in tokens])
        self._require_valid_constants(call, table)
        subquery = without_origins(parse_query(f"FROM ({print_series(call)})"))["from_table"]
        for part in walk(subquery):
            if "query_location" in part:  # errors belong to the call
                part["query_location"] = table["function"]["query_location"]
        own_parts = {key: table[key] for key in ("sample", "column_name_alias")}
        return dict(subquery | own_parts | {"alias": table["alias"] or call.function})

    def _require_valid_constants(self, call: SeriesCall, table: Tree) -> None:
        """Refuse an invalid size, gap, rate or zone, with which each reading would become a dead letter."""
        checks = {
            "size": (
                "{0}::INTERVAL > INTERVAL 0 DAY AND time_bucket({0}::INTERVAL, now()) <= now()",
                "INTERVAL 1 HOUR",
            ),
            "max_gap": ("{}::INTERVAL > INTERVAL 0 DAY", "INTERVAL 2 DAY"),
            "max_rate": ("{}::DOUBLE > 0", "3000, for the greatest increase per hour"),
            "zone": ("timezone({}::VARCHAR, now()) IS NOT NULL", "'Europe/Madrid'"),
        }
        for name in (name for name in checks if name in call.arguments):
            condition, example = checks[name]
            with suppress(duckdb.Error):
                if fetch_value(condition.format(call.print(name))):
                    continue
            self._refuse(
                table,
                f"{call.function}() cannot have the {name} {call.print(name)}",
                f"give a constant such as {example}",
            )

    def _expand_table(self, macro: Macro, table: Tree, scope: Scope) -> Tree:
        """Return the call of a table macro as a subquery."""
        form, arguments = self._bind_arguments(macro, table["function"], table)
        query = _substitute(self._origins.parse(form.select, form.location), arguments, replace(scope, sources=()))
        subquery = without_origins(parse_query("FROM (SELECT 1)"))["from_table"]
        own_parts = {key: table[key] for key in ("alias", "sample", "query_location", "column_name_alias")}
        return dict(subquery | own_parts | {"subquery": {"node": query}})

    def _expand_expression(self, macro: Macro, call: Tree, scope: Scope) -> Tree:
        """Return the body of a scalar macro with the arguments of a call, and with the call's ``OVER`` if it has one."""
        form, arguments = self._bind_arguments(macro, call, call)
        if _is_unordered_macro(call):
            body = without_origins(parse_query(form.select))["select_list"][0]
            for part in walk(body):
                if "query_location" in part:  # errors belong to the call
                    part["query_location"] = call["query_location"]
        else:
            body = self._origins.parse(form.select, form.location)["select_list"][0]
        is_window = call["class"] == "WINDOW"
        if not is_window and (call["distinct"] or call["filter"] or call["order_bys"]["orders"]):
            problem = f"macro {macro.name} takes no DISTINCT, FILTER or ORDER BY"
            hint = "write to_json(list(value ORDER BY …))" if _is_unordered_macro(call) else "write that into its body"
            self._refuse(call, problem, hint)
        if has_own_names(body):
            if scope.is_select_list:
                arguments = {name: qualify_columns(argument, scope) for name, argument in arguments.items()}
            if column := find_hidden_column(body, arguments, scope):
                *_, name = column["column_names"]
                problem = (
                    f"DuckDB would take {'.'.join(column['column_names'])} for a name inside of macro {macro.name}"
                )
                self._refuse(
                    column, problem, f"give its table an alias that the macro does not use, as in outer_row.{name}"
                )
        expression: Tree = _substitute(body, arguments, replace(scope, sources=()))
        if is_window:
            expression = self._move_window(macro, call, expression)
        return expression | {"alias": call["alias"]}

    def _move_window(self, macro: Macro, call: Tree, body: Tree) -> Tree:
        """Return a body in which the only aggregate has the ``OVER`` of the call."""
        aggregates = find(body, is_aggregate)
        if len(aggregates) != 1:
            self._refuse(
                call, f"with OVER, macro {macro.name} must have exactly one aggregate", "write OVER into its body"
            )
        [aggregate] = aggregates
        window = call | {key: aggregate[key] for key in ("function_name", "schema", "qualified_name", "arguments")}
        window["distinct"] = call["distinct"] or aggregate["distinct"]
        window["filter_expr"] = aggregate["filter"] or call["filter_expr"]
        window["arg_orders"] = aggregate["order_bys"]["orders"] or call["arg_orders"]
        return dict(rewrite(body, lambda part: window if part is aggregate else None))

    def _bind_arguments(self, macro: Macro, call: Tree, culprit: Tree) -> tuple[MacroForm, dict[str, Tree]]:
        """Return the form that a call means, and the value of each of its parameters by their names in lower case."""
        given = move_receiver(call)["arguments"]
        positional = [argument["expression"] for argument in given if not argument["name"]]
        named = {argument["name"].lower(): argument["expression"] for argument in given if argument["name"]}
        form = next((form for form in macro.forms if len(given) in form.argument_counts), macro.forms[0])
        parameters = {parameter.name.lower(): parameter for parameter in form.parameters}
        values = dict(zip(parameters, positional, strict=False)) | named
        required = {name for name, parameter in parameters.items() if not parameter.default}
        if len(values) != len(given) or not required <= values.keys() <= parameters.keys():
            usage = " or ".join(macro.name + form.signature for form in macro.forms)
            self._refuse(culprit, f"macro {macro.name} has the wrong arguments", f"write {usage}")
        return form, {name: self._find_value(parameter, values.get(name)) for name, parameter in parameters.items()}

    def _find_value(self, parameter: MacroParameter, argument: Tree | None) -> Tree:
        value = argument or self._origins.parse(parameter.default, parameter.default_location)["select_list"][0]
        return _fill(f"CAST(value AS {parameter.type})", value) if parameter.type else value

    def _refuse(self, culprit: Tree, problem: str, hint: str) -> NoReturn:
        self._origins.locate(culprit, self._view.location).refuse(f"view {self._view.name}: {problem}", hint)


def _fill(template: str, value: Tree) -> Tree:
    """Return an expression in which the word ``value`` is replaced."""
    return dict(rewrite(without_origins(parse_expression(template)), lambda part: value if column_of(part) else None))


def _keep_value(written: Tree, expanded: Tree) -> Tree:
    is_new_number = integer_of(expanded) is not None and integer_of(written) is None
    return _fill("coalesce(value)", expanded) if is_new_number else expanded


def _substitute(tree: Any, arguments: Mapping[str, Tree], scope: Scope) -> Any:
    """Return a part of a body with arguments instead of parameters. In ``shop.name``, a table wins over a parameter."""
    if isinstance(tree, list):
        return [_substitute(child, arguments, scope) for child in tree]
    if not isinstance(tree, dict):
        return tree
    if "cte_map" in tree:
        scope = scope.with_common_tables(tree["cte_map"]["map"])
    if "from_table" in tree:
        scope = replace(scope, sources=(tree["from_table"], *scope.sources))
    name, *members = tree.get("column_names") or [""]
    if name.lower() in arguments and not scope.has_table_column(tree["column_names"]):
        return _select_members(arguments[name.lower()], members) | {"alias": tree["alias"]}
    if function_of(tree) and tree["qualified_name"]["path"][0].lower() in arguments:
        tree = move_receiver(tree)
    if hidden := list_lambda_parameters(tree):
        arguments = {name: value for name, value in arguments.items() if name not in hidden}
    tree = {key: _substitute(child, arguments, scope) for key, child in tree.items()}
    return _read_named_table(tree) if function_of(tree.get("function", {})) == "query_table" else tree


def _select_members(value: Tree, members: Sequence[str]) -> Tree:
    if "column_names" in value:
        return value | {"column_names": [*value["column_names"], *members]}
    return _fill(f"(value).{'.'.join(map(quote_name, members))}", value) if members else value


def _read_named_table(table: Tree) -> Tree:
    """Return the table that ``query_table`` reads, if its argument is a name."""
    arguments = arguments_of(table["function"])
    path = split_table_name(arguments[0]) if len(arguments) == 1 else ()
    if not path or not all(path):
        return table
    source = parse_query(f"FROM {'.'.join(map(quote_name, path))}")["from_table"]
    own_parts = {key: table[key] for key in ("alias", "sample", "column_name_alias")}
    return dict(source | own_parts | {"query_location": arguments[0]["query_location"]})
