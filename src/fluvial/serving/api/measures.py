"""Finds what the columns of a view measure, in terms of its tables, so that views of other time buckets can be compared.

Each column is followed through subqueries and other views to the tables. Aggregates of aggregates are then reduced:

    sum(readings) of count(*) AS readings          count(*)
    min(low) of min(power) AS low                  min(power)
    sum(total) / sum(readings)                     avg(power)

`view_series` uses the result to let a chart switch between such views. To "trace" a column is to follow it in this way. The
"signature" of a `Tree` is a text by which trees are compared.

This comparison of syntax does not prove that values are equal. Constructs that it does not know count as different.
Importing this loads DuckDB.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    conjuncts_of,
    find,
    function_of,
    is_aggregate,
    parse_query,
    reference,
    rewrite,
    rewrite_children,
    signature,
    walk,
)

Role = Literal["count", "amount", "mean", "least", "greatest", "value", "other"]

_COUNTS = ("count", "count_star", "count_if")
_PICKS = ("arg_min", "arg_max", "min_by", "max_by", "first", "last", "any_value")
_ROLES: dict[str, Role] = {
    **dict.fromkeys((*_COUNTS, "approx_count_distinct", "sketch_count"), "count"),
    **dict.fromkeys(("sum", "fsum"), "amount"),
    **dict.fromkeys(("avg", "mean", "weighted_avg"), "mean"),
    **dict.fromkeys(
        (*_PICKS, "median", "quantile_cont", "quantile_disc", "approx_quantile", "sketch_quantile"), "value"
    ),
    "min": "least",
    "max": "greatest",
}
# For each outer aggregate, the inner aggregates that it combines. For example, a sum of counts is the count of a larger bucket.
_COMBINED = {
    **{name: (name,) for name in ("min", "max", "avg", "fsum", *_PICKS)},
    "sum": ("sum", "fsum", *_COUNTS),
    "weighted_avg": ("avg", "weighted_avg"),
    "merge_sketches": ("quantile_sketch", "distinct_sketch"),
}
# These only change how their first argument is shown.
_COSMETIC = ("round", "nullif")
# Table functions whose windows divide the time without overlap. Their constant arguments only set the windows, and are ignored.
_TILING_FUNCTIONS = ("tumble", "hold", "increase", "resample")


@dataclass(frozen=True, slots=True)
class Relation:
    """The rows of a query.

    Attributes:
        columns: by name in lower case, each as an expression of columns of tables, which are named ``table.column``.
        conditions: the signatures of the filters, join conditions and other clauses that select its rows.
        level: how often its rows have been aggregated. Only at level 0 does counting them count events.
    """

    columns: Mapping[str, Tree] = field(default_factory=dict)
    conditions: frozenset[str] = frozenset()
    level: int = 0


def trace_view(view: PlannedView) -> Relation:
    """Return the columns and conditions of a view."""
    relations = {
        name.lower(): Relation({one.name.lower(): reference(f"{name}.{one.name}") for one in table.columns})
        for name, table in view.tables.items()
    }
    for declared in (*view.upstream, view.declared):
        # As the user wrote them, the functions of time series are calls. But only the planner's text shows what macros do.
        query = parse_query(declared.select if declared.macros else declared.text)
        relations[declared.name.lower()] = _rename(_trace_query(query, relations), list(declared.column_names))
    return relations[view.name.lower()]


def find_role(expression: Tree) -> tuple[Role, str | None]:
    """Return the role of a traced column, such as "count" or "mean", and the first column of a table that it reads."""
    fields = (column_of(part) or "" for part in find(arguments_of(expression) or expression, _is_column))
    return _ROLES.get(function_of(expression), "other"), next((name.rpartition(".")[2] for name in fields), None)


def _is_column(expression: Tree) -> bool:
    return bool(expression["class"] == "COLUMN_REF")


def _rename(relation: Relation, names: list[str] | None) -> Relation:
    renamed = [*(name.lower() for name in names or ()), *list(relation.columns)[len(names or ()) :]]
    return replace(relation, columns=dict(zip(renamed, relation.columns.values(), strict=False)))


def _trace_query(query: Tree, relations: Mapping[str, Relation]) -> Relation:
    relations = dict(relations)
    for entry in query.get("cte_map", {}).get("map", ()):
        traced = _trace_query(entry["value"]["query_node"], relations)
        relations[entry["key"].lower()] = _rename(traced, entry["value"].get("aliases"))
    if query["type"] != "SELECT_NODE":
        return Relation(conditions=frozenset({signature(query)}))
    inputs = list(_trace_inputs(query["from_table"], relations))
    # The first input that has a name wins, as with USING. Qualified names are kept as "alias.column".
    names = {name: value for _, one in reversed(inputs) for name, value in one.columns.items()}
    names |= {f"{alias}.{name}": value for alias, one in inputs for name, value in one.columns.items()}
    level = max(one.level for _, one in inputs)
    columns: dict[str, Tree] = {}
    for item in query["select_list"]:
        if item["class"] == "STAR":
            columns |= _expand_star(item, inputs, names)
        else:
            name = item["alias"] or item.get("column_names", [signature(item)])[-1]
            columns[name.lower()] = _resolve(_mark_aggregates(item, level), columns | names)
    selecting = [query.get(clause) for clause in ("where_clause", "having", "qualify")]
    selecting += _list_join_conditions(query["from_table"])
    parts = (_resolve(part, columns | names) for one in selecting for part in conjuncts_of(one))
    conditions = {signature(part) for part in parts if not _is_formality(part)}
    conditions.update(signature(one) for one in query.get("modifiers", ()) if one["type"] != "ORDER_MODIFIER")
    level += bool(find(query["select_list"], is_aggregate))
    return Relation(columns, frozenset(conditions).union(*(one.conditions for _, one in inputs)), level)


def _is_formality(condition: Tree) -> bool:
    """Return whether a condition only leaves out values that no chart can show, or joins aggregates of the same groups."""
    if condition["type"] in ("COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM"):
        return signature(condition["left"]) == signature(condition["right"])
    if condition["type"] == "OPERATOR_IS_NOT_NULL":
        return bool(find(condition, is_aggregate))
    if condition["type"] == "COMPARE_DISTINCT_FROM":  # isfinite(x) IS NOT false
        is_false = any(
            part.get("literal", {}).get("text", "").lower() in ("f", "false") for part in walk(condition["right"])
        )
        return is_false and function_of(condition["left"].get("child") or condition["left"]) == "isfinite"
    return function_of(condition) == "isfinite"


def _mark_aggregates(expression: Tree, level: int) -> Tree:
    """Add the ``level`` of their input to aggregates, so that those of groups and of events get different signatures.

    `_reduce` finds the ones that are equal nevertheless.
    """
    marked: Tree = rewrite(expression, lambda part: part | {"level": level} if is_aggregate(part) else None)
    return marked


def _expand_star(star: Tree, inputs: list[tuple[str, Relation]], names: Mapping[str, Tree]) -> dict[str, Tree]:
    chosen = (one for alias, one in inputs if (star.get("relation_name") or alias).lower() == alias)
    excluded = {name.lower() for name in star.get("exclude_list", ())}
    columns = {name: value for one in chosen for name, value in one.columns.items() if name not in excluded}
    return columns | {entry["key"].lower(): _resolve(entry["value"], names) for entry in star.get("replace_list", ())}


def _trace_inputs(source: Tree, relations: Mapping[str, Relation]) -> Iterator[tuple[str, Relation]]:
    """Yield the name and the rows of each item of a ``FROM``."""
    if source["type"] == "JOIN":
        yield from _trace_inputs(source["left"], relations)
        yield from _trace_inputs(source["right"], relations)
        if source["join_type"] not in ("INNER", "LEFT"):
            yield "", Relation(conditions=frozenset({source["join_type"]}))
        return
    relation = Relation(conditions=frozenset({signature(source)}))
    if source["type"] == "SUBQUERY":
        relation = _trace_query(source["subquery"]["node"], relations)
    elif source["type"] == "BASE_TABLE":
        path = ".".join(filter(None, (source.get("schema_name"), source["table_name"]))).lower()
        relation = relations.get(path) or relations.get(path.replace(".", "_")) or relation
    elif function_of(source.get("function", {})) in _TILING_FUNCTIONS:
        relation = _trace_windows(source["function"], relations) or relation
    yield (
        (source.get("alias") or source.get("table_name", "")).lower(),
        _rename(relation, source.get("column_name_alias")),
    )


def _trace_windows(call: Tree, relations: Mapping[str, Relation]) -> Relation | None:
    table, *arguments = arguments_of(call)
    rows = relations.get("_".join(table.get("column_names", ())).lower())
    if rows is None or function_of(call) == "tumble":
        return rows
    columns = [signature(_resolve(argument, rows.columns)) for argument in arguments if _is_column(argument)]
    return replace(rows, conditions=rows.conditions | {str([function_of(call), columns])})


def _list_join_conditions(source: Tree) -> list[Tree | None]:
    if source["type"] != "JOIN":
        return []
    return [source.get("condition"), *_list_join_conditions(source["left"]), *_list_join_conditions(source["right"])]


def _resolve(expression: Tree, names: Mapping[str, Tree]) -> Tree:
    """Return an expression with the definitions of its columns, in its shortest form."""

    def resolve_part(part: Tree) -> Tree:
        if _is_column(part):
            return names.get(".".join(part["column_names"]).lower()) or reference(part["column_names"][-1].lower())
        return _reduce(rewrite_children(part, resolve_part)) | {"alias": ""}

    resolved: Tree = rewrite(expression, resolve_part)
    return resolved


def _reduce(expression: Tree) -> Tree:
    """Return the aggregate of events that an expression of aggregates stands for, or else the expression."""
    function = function_of(expression)
    first, *others = arguments_of(expression) or [expression.get("child") or expression]
    if (function in _COSMETIC or expression["class"] == "CAST") and find(first, is_aggregate):
        return first
    if function_of(first) in _COMBINED.get(function, ()):
        is_of_all_rows = not (expression.get("filter") or expression.get("distinct") or first.get("distinct"))
        return first if is_of_all_rows else expression
    if function == "/" and function_of(first) == "sum" and function_of(others[0]) in _COUNTS:
        return _divide(first, others[0]) or expression
    return expression


def _divide(total: Tree, count: Tree) -> Tree | None:
    """Return the mean that a sum divided by a count is, if both are of the same rows."""
    [summed] = arguments_of(total)
    if function_of(summed) == "*":  # the means of smaller buckets, weighted by their counts
        return next((factor for factor in arguments_of(summed) if function_of(factor) == "avg"), None)
    has_same_rows = signature(total.get("filter") or {}) == signature(count.get("filter") or {})
    if (
        not has_same_rows
        or count.get("distinct")
        or any(signature(one) != signature(summed) for one in arguments_of(count))
    ):
        return None
    return total | {"function_name": "avg", "qualified_name": total["qualified_name"] | {"path": ["avg"]}}
