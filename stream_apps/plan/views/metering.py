"""Rewrites a statement so that it asks the `memory_meter` before it builds a large value.

list_sum(range(n))      becomes, in short,      list_sum(CASE WHEN __reserve(8 * n) THEN range(n) END)

Workers and the audit do this when they run a statement, so plans and their digests do not change. Most statements have no such
call, and stay as they are.

To "meter" an expression means to wrap it in such a check. A formula, from `value_sizes`, gives the size of a function's result in
bytes as SQL over its arguments ``__a0``, ``__a1`` and so on. A "loop" is a call such as ``list_transform``, which runs a lambda
function for each item. A "vector" is the batch of rows that DuckDB evaluates at once.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import duckdb

from fluvial.stream_apps.plan.views.from_clause import macro_arguments
from fluvial.stream_apps.plan.views.memory_meter import BYTES_FORMULA, MAX_VALUE_BYTES, VECTOR_ROWS, Allocation
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    find,
    function_of,
    is_aggregate,
    is_unnesting,
    move_receiver,
    parse_expression,
    parse_query,
    print_deep,
    print_expression,
    reference,
    rewrite,
    walk,
)
from fluvial.stream_apps.plan.views.value_sizes import (
    COPY_FORMULAS,
    ITEM_BYTES,
    SCALAR_FORMULAS,
    SMALL_BYTES,
    TABLE_FORMULAS,
    Formula,
    text_of,
)

_KEYWORDS = re.compile(rf"\b({'|'.join([*SCALAR_FORMULAS, *TABLE_FORMULAS])}|lambda|for|recursive)\b", re.I)
_COPY_KEYWORDS = re.compile("|".join(map(re.escape, [*COPY_FORMULAS, "["])), re.I)
_LIST_LOOP = re.compile(r"(list_|array_)?(transform|apply|filter|reduce)")
# These look at a value, or take a part of it, without copying all of it.
_READER = re.compile(
    r"(list_|array_|map_|struct_|json_|regexp_)?"
    r"(contains|has|has_any|has_all|position|indexof|extract\w*|element\w*|matches|len|length|strlen|cardinality"
    r"|instr|strpos|starts_with|ends_with|!?~~"
    r"|aggr|aggregate|sum|avg|min|max|count|first|last|median|stddev_\w+|var_\w+|\w+_product|compare_\w+)"
)
# These copy a part of a value, which is usually small. It is measured after each vector, so only the first needs an estimate.
_SLICER = re.compile(r"(list|array)_slice|substr|substring|left|right|split_part")
_SLICE_COPIES = VECTOR_ROWS // 8
# These readers return an item of a list or map. It counts like a slice if one vector of its copies would exceed the limit.
_ITEM_READER = re.compile(r"(list|array|map)_(extract\w*|element|aggr|aggregate|min|max|first|last|median)|element_at")
_LARGE_ITEM_BYTES = MAX_VALUE_BYTES // VECTOR_ROWS


@lru_cache(4096)
def meter_query(query: str) -> str:
    """Return a valid query with the same result, which must run under `enforce_limits` unless it is the same text."""
    return _meter(query, SCALAR_FORMULAS) if _KEYWORDS.search(query) else query


@lru_cache(4096)
def meter_query_and_copies(query: str) -> str:
    """Return a metered query that also counts concatenations. `count_copies` tells whether these can matter."""
    return _meter(query, SCALAR_FORMULAS | COPY_FORMULAS)


@lru_cache(4096)
def count_copies(query: str) -> int:
    """Return about how often the concatenations of a query can copy one value: 3 for ``concat(a, a, b, a)``."""
    if not _COPY_KEYWORDS.search(query):
        return 1
    copies = 1
    for select in walk(parse_query(query)):
        if select.get("type") == "SELECT_NODE":
            calls = [part for part in walk(select | {"cte_map": None}) if function_of(part) in COPY_FORMULAS]
            mentions = Counter(part["column_names"][-1] for part in walk(calls) if part.get("class") == "COLUMN_REF")
            # One query may copy what another has copied.
            copies *= max(mentions.values(), default=1)
    return copies


def _meter(query: str, formulas: Mapping[str, Formula]) -> str:
    tree = _Rewriter(formulas).visit(parse_query(query))
    try:
        return print_deep(tree) if _is_metered(tree) else query
    except duckdb.SerializationException:  # its subqueries alone are at DuckDB's limit of nesting
        return query


def meter_result(query: str, columns: Sequence[str]) -> str:
    """Return a query that reports the size of some columns of its result, before they are copied into it."""
    # With the macro, DuckDB would plan the statement at each execution.
    size = " + ".join(BYTES_FORMULA.format(value=column) for column in columns)
    reserve = f"__reserve_each({size}, {Allocation.RESULT}, true)"
    # The limit keeps the optimizer from moving the filter to where rows are not multiplied yet.
    return (
        f"FROM (FROM ({query}) LIMIT {1 << 40}) WHERE CASE WHEN {size} > {2 * ITEM_BYTES} THEN {reserve} ELSE true END"
    )


def find_constant_calls(tree: Tree) -> Iterator[Tree]:
    """Yield the calls that may build a large value from constants alone, the inner ones first."""
    for part in reversed(list(walk(tree))):
        is_candidate = function_of(part) in SCALAR_FORMULAS or _is_list_loop(part)
        if is_candidate and _is_constant(part):
            yield part


@dataclass(frozen=True)
class _Rewriter:
    """Meters the expressions of one scope. ``item`` is the parameter of the surrounding lambda, if there is one."""

    formulas: Mapping[str, Formula]
    item: Tree | None = None

    def visit(self, tree: Any) -> Any:
        """Return a copy of a syntax tree in which each call that can build a large value is metered."""
        if isinstance(tree, list):
            return list(map(self.visit, tree))
        if not isinstance(tree, dict):
            return tree
        if tree.get("type") == "RECURSIVE_CTE_NODE":
            return _meter_iterations(replace(self, formulas=SCALAR_FORMULAS | COPY_FORMULAS)._visit_children(tree))
        if tree.get("type") == "SELECT_NODE":
            select = self._visit_children(tree)
            return select | {
                "select_list": list(map(_keep_name, tree["select_list"], select["select_list"], strict=False))
            }
        if tree.get("type") == "TABLE_FUNCTION":
            return tree | {"function": self._meter_table_function(self._visit_children(tree["function"]))}
        tree = _unchain(tree)
        if _is_list_loop(tree):
            return self._meter_loop(tree)
        formula = None if _has_unpacked_arguments(tree) else self.formulas.get(function_of(tree))
        # The parts of a constant are checked when the view is declared.
        if function_of(tree) not in SCALAR_FORMULAS or not _is_constant(tree):
            tree = self._visit_children(tree)
        if formula and (arguments := arguments_of(tree)) and (size := formula(arguments)):
            call = _with_arguments(tree, [reference(f"__a{number}") for number in range(len(arguments))])
            return self._reserve(size, call, arguments) | {"alias": tree["alias"]}
        return tree

    def _visit_children(self, tree: Tree) -> Tree:
        # Comprehensions would take a further stack frame for each level.
        return dict(zip(tree, map(self.visit, tree.values()), strict=True))

    def _meter_table_function(self, call: Tree) -> Tree:
        """Let the first argument that depends on a row ask for the memory, because the call itself cannot stand in a CASE."""
        formula = TABLE_FORMULAS.get(function_of(call))
        arguments = arguments_of(call)
        if function_of(call) == "hop":
            arguments = [macro_arguments(call)[name] for name in ("time_column", "size", "step")]
        number = next((number for number, argument in enumerate(arguments) if not _is_constant(argument)), None)
        if formula is None or number is None or not (size := formula(arguments)):
            return call
        metered = self._reserve(size, reference(f"__a{number}"), arguments)
        return dict(rewrite(call, lambda part: metered if part is arguments[number] else None))

    def _meter_loop(self, call: Tree) -> Tree:
        """Count what a lambda returns, and a copy for each item of what it reads from outside."""
        items, function, *others = arguments_of(call)
        is_reduction = function_of(call).endswith("reduce")
        inner = replace(self, item=_parameters_of(function)[0])
        items = self.visit(items)
        body = inner.visit(function["expr"])
        has_long_text = any(len(text_of(part) or "") > SMALL_BYTES for part in walk(body))
        if is_reduction or has_long_text or not _is_constant(function) or _is_metered([items, body]):
            columns = []
            size = f"len(__a0) * {ITEM_BYTES}"
            for column, reader in _find_free_columns(function):
                if not _READER.fullmatch(reader):
                    columns.append(column)
                    copies = f"least(len(__a0), {_SLICE_COPIES})" if _SLICER.fullmatch(reader) else "len(__a0)"
                    size += f" + {copies} * __bytes(__a{len(columns)})"
                elif _ITEM_READER.fullmatch(reader) and self._is_own_column(column):
                    columns.append(column)
                    size += f" + {_measure_item_copies(function, f'__a{len(columns)}')}"
            # Even a short list is reported: that tells the meter that the previous vector is freed.
            items = self._reserve(size, reference("__a0"), [items, *columns], free_bytes=0)
            if not function_of(call).endswith("filter"):
                body = inner._reserve("__bytes(__a0)", reference("__a0"), [body])
        return _with_arguments(call, [items, function | {"expr": body}, *self.visit(others)])

    def _is_own_column(self, column: Tree) -> bool:
        """Return whether no surrounding loop has measured a column already, which is cheaper there."""
        return self.item is None or _root_name_of(column) == _root_name_of(self.item)

    def _reserve(self, size: str, value: Tree, arguments: Sequence[Tree], free_bytes: int = SMALL_BYTES) -> Tree:
        """Return an expression that reserves ``size``, and then computes ``value``. In both, ``__a0`` is the first argument."""
        by_name = {f"__a{number}": argument for number, argument in enumerate(arguments)}
        varying = [name for name, argument in by_name.items() if not _is_constant(argument)]
        allocation = Allocation.ROW if varying else Allocation.CONSTANT
        if self.item is not None:
            by_name["__loop_item"] = self.item
            varying.append("__loop_item")
            allocation = Allocation.LAMBDA
            free_bytes = 2 * ITEM_BYTES
        has_null = " OR ".join(f"{name} IS NULL" for name in varying) or "false"
        fits = f"CASE WHEN {size} > {free_bytes} THEN __reserve({size}, {allocation}, {has_null}) ELSE true END"
        guarded = _fill(parse_expression(f"CASE WHEN {fits} THEN __value END"), {"__value": value})
        # Literals stay in place, where they decide types. Other arguments become parameters, so that each is computed once.
        parameters = {name: argument for name, argument in by_name.items() if not _can_repeat(argument)}
        guarded = _fill(guarded, {name: argument for name, argument in by_name.items() if name not in parameters})
        if not parameters:
            return guarded
        names = ", ".join(parameters)
        call = parse_expression(f"invoke(lambda {names}: NULL, {names})")
        return _with_arguments(call, [arguments_of(call)[0] | {"expr": guarded}, *parameters.values()])


def _measure_item_copies(function: Tree, collection: str) -> str:
    """Return the formula for the copies that a lambda over ``__a0`` can make of the largest item of another list or map."""
    copies = _SLICE_COPIES if find(function, _is_list_loop) else f"least(len(__a0), {_SLICE_COPIES})"
    return f"{copies} * greatest(__item_bytes({collection}) - {_LARGE_ITEM_BYTES}, 0)"


def _meter_iterations(recursion: Tree) -> Tree:
    """Return a recursive query that reports each of its iterations to the meter."""
    # As a subquery, it is called once for each iteration instead of each row.
    step = parse_query("FROM (SELECT 1) WHERE (SELECT __count_iteration())")
    source = step["from_table"]
    subquery = source["subquery"] | {"node": recursion["right"]}
    return recursion | {"right": step | {"from_table": source | {"subquery": subquery}}}


def _keep_name(original: Tree, metered: Tree) -> Tree:
    """Give a metered column without an alias its original name, which other queries may use."""
    if original["alias"] or not _is_metered(metered) or find(original, lambda part: part["class"] == "STAR"):
        return metered
    return metered | {"alias": print_expression(original)}


def _has_unpacked_arguments(call: Tree) -> bool:
    """Return whether a call has ``*COLUMNS(…)``, for which only the binder knows the arguments."""
    return bool(function_of(call)) and any(argument["type"] == "OPERATOR_UNPACK" for argument in arguments_of(call))


def _fill(template: Tree, values: Mapping[str, Tree]) -> Tree:
    return dict(rewrite(template, lambda part: values.get(column_of(part) or "")))


def _with_arguments(call: Tree, expressions: Sequence[Tree]) -> Tree:
    pairs = zip(call["arguments"], expressions, strict=True)
    return call | {"arguments": [argument | {"expression": expression} for argument, expression in pairs]}


def _unchain(tree: Tree) -> Tree:
    """Return ``f(a, b)`` for the chained call ``a.f(b)``, and any other tree as it is."""
    return move_receiver(tree) if function_of(tree) else tree


def _is_lambda(tree: Tree) -> bool:
    """Return whether a tree is written with the keyword ``lambda``. The parser also takes JSON's ``->`` for a lambda."""
    return tree.get("syntax_type") == "LAMBDA_KEYWORD"


def _is_list_loop(tree: Tree) -> bool:
    return bool(_LIST_LOOP.fullmatch(function_of(tree))) and any(map(_is_lambda, arguments_of(tree)[1:2]))


def _parameters_of(function: Tree) -> list[Tree]:
    return arguments_of(function["lhs"]) or [function["lhs"]]


def _is_metered(tree: Any) -> bool:
    return any(function_of(part) in ("__reserve", "__count_iteration") for part in walk(tree))


def _reads_rows(expression: Tree) -> bool:
    is_special = expression["class"] in ("SUBQUERY", "WINDOW", "STAR", "POSITIONAL_REFERENCE")
    return is_special or is_aggregate(expression) or is_unnesting(expression)


def _is_constant(expression: Tree) -> bool:
    return not any(_find_free_columns(expression)) and not find(expression, _reads_rows)


def _can_repeat(expression: Tree) -> bool:
    return expression["class"] == "COLUMN_REF" or (_is_constant(expression) and not find(expression, _is_lambda))


def _root_name_of(expression: Tree) -> str | None:
    """Return the name of the column that an expression is, or of which it is a field."""
    if expression.get("type") == "STRUCT_EXTRACT":
        return _root_name_of(expression["children"][0])
    if function_of(expression) == "struct_extract":
        return _root_name_of(arguments_of(expression)[0])
    return expression["column_names"][0].lower() if expression.get("class") == "COLUMN_REF" else None


def _find_free_columns(tree: Any, bound: frozenset[str] = frozenset(), reader: str = "") -> Iterator[tuple[Tree, str]]:
    """Yield the columns that are no parameters of lambdas in a tree, each with the function or operator that reads it."""
    if isinstance(tree, list):
        for child in reversed(tree):  # the arguments of ``invoke`` before its long lambda
            yield from _find_free_columns(child, bound, reader)
    if not isinstance(tree, dict) or ("class" in tree and _reads_rows(tree)):
        return
    if (name := _root_name_of(tree)) and name not in bound:
        yield tree, reader
        return
    if _is_lambda(tree):
        bound |= {(column_of(parameter) or "").lower() for parameter in _parameters_of(tree)}
    if "class" in tree:
        reader = function_of(tree) or tree["type"].lower()
    for child in _unchain(tree).values():
        yield from _find_free_columns(child, bound, reader)
