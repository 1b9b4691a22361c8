"""Find in DuckDB's optimized plan which rows and columns of each table a statement needs.

The optimizer has folded constants and moved conditions through subqueries and joins to the scans, as far as that keeps the
result. So the result is the same if a table has only the rows that pass the conditions at one of its scans.

The answer for each table is a `Demand`, from which its scan decides what to read. Only conditions on the table's key and time are
translated. The "slack" is a margin by which a time range is widened if the statement compares local dates or times.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Any, Protocol
from uuid import UUID

from fluvial.base.formats.durations import DAY_MS
from fluvial.serving.sql.conditions import (
    ALWAYS,
    MAX_MS,
    Alternative,
    Condition,
    KeyTest,
    all_of,
    any_of,
    time_between,
    widen,
)
from fluvial.serving.sql.statements import TABLE_FUNCTIONS, Node, located_error, refused_function

# What SHOW TABLES, DESCRIBE and information_schema read.
_CATALOGUE_FUNCTIONS = frozenset(
    {"duckdb_tables", "duckdb_views", "duckdb_columns", "duckdb_schemas", "duckdb_databases", "duckdb_constraints"}
)
_OPERATORS = {
    "COMPARE_EQUAL": "=",
    "COMPARE_LESSTHAN": "<",
    "COMPARE_LESSTHANOREQUALTO": "<=",
    "COMPARE_GREATERTHAN": ">",
    "COMPARE_GREATERTHANOREQUALTO": ">=",
}
_MIRRORED = {"=": "=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
_TEXT_FUNCTIONS = {"prefix": "prefix", "starts_with": "prefix", "suffix": "suffix", "contains": "contains"}
_KEY_TYPES = frozenset(
    {"VARCHAR", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "UTINYINT", "USMALLINT", "UINTEGER", "BOOLEAN"}
)
_ORDERED_AGGREGATES = frozenset(
    {"first", "last", "any_value", "arbitrary", "list", "array_agg", "string_agg", "group_concat", "listagg"}
)
_EPOCH = date(1970, 1, 1)
_INSTANT = "TIMESTAMP WITH TIME ZONE"
# Microseconds per unit of a constant's value.
_TIME_UNITS = {_INSTANT: 1, "TIMESTAMP": 1, "DATE": DAY_MS * 1_000}
# A local date or time differs from its instant by less than this.
_LOCAL_SLACK_MS = 2 * DAY_MS
# DuckDB rewrites a comparison of date_trunc to one of its argument, which is wrong in an hour that repeats. `least` of one
# value changes nothing, but hides the call from that rule. UTC needs no such macros.
LOCAL_TIME_MACROS = "".join(
    f"CREATE TEMPORARY MACRO {name}(unit, moment) AS least(system.main.date_trunc(unit, moment));"
    for name in ("date_trunc", "datetrunc")
)
# By unit, the most days by which date_trunc moves a time back, beyond the slack.
_TRUNCATED_DAYS = {"second": 0, "minute": 0, "hour": 0, "day": 0, "week": 7, "month": 31, "quarter": 92, "year": 366}


class Indexed(Protocol):
    """The columns of a table on which conditions reduce what is read."""

    @property
    def key(self) -> tuple[str, ...]:
        """The columns of its key."""

    @property
    def time(self) -> str | None:
        """The column with the time of a row."""


@dataclass(frozen=True, slots=True)
class Demand:
    """What a statement needs of a table.

    Attributes:
        stops_early: a LIMIT ends each scan when it has enough rows.
        shows_order: the order in which the table has its rows can influence the result.
    """

    columns: frozenset[str]
    condition: Condition
    stops_early: bool = False
    shows_order: bool = False


def find_demands(statement: str, planned: Node, tables: Mapping[str, Indexed]) -> dict[str, Demand]:
    """Return the demand of each table that is scanned; ``planned`` is the result of DuckDB's ``json_serialize_plan``.

    Raises:
        StatementError: the statement is invalid, or a view in it reads more than tables.
    """
    if planned["error"]:
        raise located_error(statement, planned)
    scans: dict[str, list[Demand]] = {}
    for scan, parents in _scans(planned["plans"][0], ()):
        function = scan["qname"]["path"][-1]
        if function == "seq_scan":
            name = scan["function_data"]["table"]
            scans.setdefault(name, []).append(_demand(scan, parents, tables[name]))
        elif function not in TABLE_FUNCTIONS | _CATALOGUE_FUNCTIONS:
            raise refused_function(function)
    return {
        name: Demand(
            frozenset().union(*(demand.columns for demand in demands)),
            any_of(demand.condition for demand in demands),
            all(demand.stops_early for demand in demands),
            any(demand.shows_order for demand in demands),
        )
        for name, demands in scans.items()
    }


def _scans(operator: Node, parents: tuple[Node, ...]) -> Iterator[tuple[Node, tuple[Node, ...]]]:
    """Yield each scan with the operators above it, the nearest first."""
    if operator["type"] == "LOGICAL_GET":
        yield operator, parents
    for child in operator["children"]:
        yield from _scans(child, (operator, *parents))


def _demand(scan: Node, parents: Sequence[Node], table: Indexed) -> Demand:
    names = dict(enumerate(scan["names"]))
    # Row ids have an index beyond the columns.
    columns = [names.get(column["index"], "") for column in scan["column_indexes"]]
    filtered = dict(enumerate(columns)) if scan["table_filters_by_projection"] else names
    conditions = [
        _Translator(table, [filtered.get(entry["key"], "")]).table_filter(entry["value"])
        for entry in scan["table_filters"].get("filters", ())
    ]
    if parents and parents[0]["type"] == "LOGICAL_FILTER":
        output = [columns[i] for i in scan["projection_ids"]] or columns
        conditions += map(_Translator(table, output).expression, parents[0]["expressions"])
    above = next((p for p in parents if p["type"] not in ("LOGICAL_FILTER", "LOGICAL_PROJECTION")), {})
    stops_early = above.get("type") == "LOGICAL_LIMIT" and above["limit_val"]["type"] == "CONSTANT_VALUE"
    return Demand(frozenset(filter(None, columns)), all_of(conditions), stops_early, _shows_order(above))


def _shows_order(operator: Node) -> bool:
    """Return whether the order of an operator's input can affect the result.

    An empty ``operator`` means that the rows go straight into the result.
    """
    kind = operator.get("type", "")
    if kind == "LOGICAL_AGGREGATE_AND_GROUP_BY":
        return any(call["qname"]["path"][-1] in _ORDERED_AGGREGATES for call in operator["expressions"])
    return kind not in ("LOGICAL_ORDER_BY", "LOGICAL_TOP_N", "LOGICAL_DISTINCT") and not kind.endswith("_JOIN")


@dataclass(frozen=True, slots=True)
class _Translator:
    """Translates DuckDB's conditions, which refer to ``columns`` by number."""

    table: Indexed
    columns: Sequence[str]

    def table_filter(self, node: Node) -> Condition:
        """Translate the filter of a scan on one column."""
        match node["filter_type"].removeprefix("LEGACY_"):
            case "CONSTANT_COMPARISON" if node["comparison_type"] in _OPERATORS:
                return self._compare(self.columns[0], _OPERATORS[node["comparison_type"]], [node["constant"]])
            case "IN_FILTER":
                return self._compare(self.columns[0], "=", node["values"])
            case "CONJUNCTION_AND":
                return all_of(map(self.table_filter, node["child_filters"]))
            case "CONJUNCTION_OR":
                return any_of(map(self.table_filter, node["child_filters"]))
            case "OPTIONAL_FILTER" if node.get("child_filter"):
                # Only a hint: DuckDB derives it from a local date as if each day had 24 hours.
                return widen(self.table_filter(node["child_filter"]), _LOCAL_SLACK_MS)
            case "EXPRESSION_FILTER":
                return self.expression(node["expr"])
        return ALWAYS

    def expression(self, node: Node) -> Condition:
        """Translate a boolean expression."""
        kind, children = node["type"], node.get("children", [])
        if kind in ("CONJUNCTION_AND", "CONJUNCTION_OR"):
            return (all_of if kind == "CONJUNCTION_AND" else any_of)(map(self.expression, children))
        if kind == "COMPARE_IN":
            return self._test(children[0], "=", children[1:])
        if kind in _OPERATORS and len(children) == 2:
            left, right = children
            if left["type"] == "VALUE_CONSTANT":
                return self._test(right, _MIRRORED[_OPERATORS[kind]], [left])
            return self._test(left, _OPERATORS[kind], [right])
        if kind == "COMPARE_BETWEEN" and len(children) == 3:
            return all_of([self._test(children[0], ">=", children[1:2]), self._test(children[0], "<=", children[2:])])
        if kind == "BOUND_FUNCTION" and node["qname"]["path"][-1] in _TEXT_FUNCTIONS and len(children) == 2:
            return self._test(children[0], _TEXT_FUNCTIONS[node["qname"]["path"][-1]], children[1:])
        return ALWAYS

    def _test(self, operand: Node, operator: str, others: Sequence[Node]) -> Condition:
        if any(other["type"] != "VALUE_CONSTANT" for other in others):
            return ALWAYS
        constants = [other["value"] for other in others]
        if operand["type"] == "BOUND_REF":
            return self._compare(self.columns[operand["index"]], operator, constants)
        if (days := self._count_truncated_days(operand)) is None:
            return ALWAYS
        near = any_of(_compare_time(operator, constant, _LOCAL_SLACK_MS) for constant in constants)
        return tuple(Alternative(each.tests, each.begin, min(each.end + days * DAY_MS, MAX_MS)) for each in near)

    def _count_truncated_days(self, node: Node) -> int | None:
        """Return by how many days an expression may precede the table's time, besides the slack; None if it is unrelated."""
        children = node.get("children", [])
        function = node["qname"]["path"][-1] if node["type"] == "BOUND_FUNCTION" else ""
        if node["type"] == "BOUND_REF":
            return 0 if self.columns[node["index"]] == self.table.time else None
        is_local = node["type"] == "OPERATOR_CAST" and node["return_type"]["id"] in _TIME_UNITS
        if is_local or (function == "least" and len(children) == 1):
            return self._count_truncated_days(children[0])
        if function != "date_trunc" or children[0]["type"] != "VALUE_CONSTANT":
            return None
        unit = str(children[0]["value"].get("value")).lower().removesuffix("s")
        days = self._count_truncated_days(children[1])
        return days + _TRUNCATED_DAYS[unit] if days is not None and unit in _TRUNCATED_DAYS else None

    def _compare(self, column: str, operator: str, constants: Sequence[Node]) -> Condition:
        """Return the condition ``column operator constant``, which holds if it is true for one of the ``constants``."""
        if any(constant["is_null"] for constant in constants):
            return ALWAYS
        if column == self.table.time:
            return any_of(_compare_time(operator, constant, 0) for constant in constants)
        values = [_key_value(constant["type"], constant["value"]) for constant in constants]
        if column not in self.table.key or None in values:
            return ALWAYS
        test = KeyTest(column, "in", frozenset(values)) if operator == "=" else KeyTest(column, operator, values[0])
        return (Alternative((test,)),)


def _key_value(kind: Node, value: Any) -> Any:
    """Return a constant of the plan as the Python value of a key column; None if keys cannot be compared with it."""
    if kind["id"] == "UUID":
        # DuckDB flips the first bit, so that the order of the numbers is that of the texts.
        return str(UUID(int=(value["upper"] + (1 << 63)) << 64 | value["lower"]))
    if kind["id"] == "DATE":
        ordinal = _EPOCH.toordinal() + value
        return date.fromordinal(ordinal) if 1 <= ordinal <= date.max.toordinal() else None
    return value if kind["id"] in _KEY_TYPES and not (kind.get("type_info") or {}).get("collation") else None


def _compare_time(operator: str, constant: Node, slack_ms: int) -> Condition:
    if constant["is_null"] or constant["type"]["id"] not in _TIME_UNITS:
        return ALWAYS
    microseconds = constant["value"] * _TIME_UNITS[constant["type"]["id"]]
    # Ranges are in whole ms, but times can have µs: both ends are rounded outwards.
    begin = microseconds // 1_000 - slack_ms
    end = (-(-microseconds // 1_000) if operator == "<" else microseconds // 1_000 + 1) + slack_ms
    if operator == "=":
        return time_between(begin, end)
    return time_between(begin=begin) if operator in (">", ">=") else time_between(end=end)
