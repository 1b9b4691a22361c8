"""Computes the digest of a plan: the hash that says whether a view can continue from a checkpoint.

`as_stored` turns nodes into plain values, and their text is hashed. Another digest for the same query forces a rebuild, so the
texts in this file never change, not even their faulty grammar. No user sees them. They exist so that classes and messages can be
renamed without changing a digest.

The names, order and defaults of the fields of `STORED_CLASSES` are hashed too. Fields that have their default are left out, so
adding a field changes no digest.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass

from fluvial.stream_apps.declare.digest_suffixes import SUFFIX, add_suffix, remove_suffixes
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, ViewAlert
from fluvial.stream_apps.plan.views import nodes
from fluvial.stream_apps.plan.views.obstacles import Obstacle

STORED_CLASSES: Mapping[type, str] = {
    nodes.Access: "Access",
    nodes.Accumulate: "Accumulate",
    nodes.ClockFilter: "ClockFilter",
    nodes.DeltaJoin: "DeltaJoin",
    nodes.Distinct: "Distinct",
    nodes.DynamicFilter: "DynamicFilter",
    nodes.Exchange: "Exchange",
    nodes.Fold: "Fold",
    nodes.Join: "Join",
    nodes.KeptEvents: "KeptEvents",
    nodes.KeyedFilter: "KeyedFilter",
    nodes.Leaders: "Leaders",
    nodes.Map: "Map",
    nodes.Merge: "Merge",
    nodes.OuterJoin: "OuterJoinWithNullKeys",
    nodes.Partial: "Partial",
    nodes.Pick: "Pick",
    nodes.Reach: "Reach",
    nodes.Recompute: "Recompute",
    nodes.Reduce: "Reduce",
    nodes.RunningWindow: "RunningWindow",
    nodes.Scan: "Scan",
    nodes.Spread: "Spread",
    nodes.TopN: "TopN",
    nodes.Total: "Total",
    nodes.Union: "Union",
    nodes.ViewScan: "ViewScan",
    SqlColumn: "SqlColumn",
    ViewAlert: "ViewAlert",
}
# The name and the default of each field that is part of a digest.
_STORED_FIELDS = {
    kind: [(field.name, field.default) for field in fields(kind) if field.repr] for kind in STORED_CLASSES
}
# An obstacle is the reason why a query runs as one node. Digests have these texts in that node's kind. New obstacles need no
# entry.
_STORED_OBSTACLES = {
    Obstacle.AMBIGUOUS_ALIAS: "of a name that is a column and an alias in a correlated subquery",
    Obstacle.ARGUMENT_NAME: "of a function that reads the name of its argument",
    Obstacle.COLLATION: "of COLLATE",
    Obstacle.COLUMNS_EXPRESSION: "of COLUMNS with an alias, with REPLACE or over repeated names",
    Obstacle.COMPOUND_SUBQUERY: "of WITH or a set operation in a correlated subquery",
    Obstacle.CONTEXT_TYPES: "of types that depend on the surrounding expression",
    Obstacle.DISTINCT_ORDER: "of DISTINCT with an order by other columns",
    Obstacle.EXPRESSION_AFTER_USING: "of this kind of expression after USING",
    Obstacle.GROUPING_CONSTANT: "of a constant in grouping sets",
    Obstacle.GROUP_BY_ALL: "of GROUP BY ALL with a subquery, or without columns",
    Obstacle.INVALID_PARTS: "its parts are not valid on their own",
    Obstacle.JOIN_TYPE: "of this kind of join",
    Obstacle.NESTED_STAR: "of * or #1 inside an expression",
    Obstacle.NESTED_SUBQUERY: "of a subquery in a correlated subquery, or in a table function",
    Obstacle.OPERAND_OF_IN: "of a subquery or window function before IN",
    Obstacle.OUTER_COLUMNS: "of a subquery that reads columns of the surrounding query",
    Obstacle.PERCENT_LIMIT: "of a LIMIT in percent",
    Obstacle.QUALIFIED_EXCLUDE: "of EXCLUDE with the name of a table",
    Obstacle.QUERY_TYPE: "of this kind of query",
    Obstacle.RECURSION: "of WITH RECURSIVE",
    Obstacle.REPEATED_MODIFIER: "of ORDER BY or LIMIT twice",
    Obstacle.REPEATED_USING_COLUMN: "of a column of USING that a side has twice",
    Obstacle.SEVERAL_COLUMNS: "of an expression gives several columns",
    Obstacle.STRUCT_STAR: "of * for the members of a struct",
    Obstacle.SUBQUERY_IN_LIMIT: "of a subquery in LIMIT",
    Obstacle.SUBQUERY_IN_OUTER_JOIN: "of a subquery in the condition of an outer join",
    Obstacle.TABLE_FUNCTION: "of a table function that reads a table",
    Obstacle.TABLE_TYPE: "of {} in FROM",
    Obstacle.UNRESOLVED_NAME: "of the name {}",
}


def digest_plan(parts: Sequence[object], column_types: Mapping[str, str]) -> str:
    """Return a digest of the parts of a plan. Columns count by their type and their order of appearance, not by name.

    The names of Python functions can end in a suffix for the definitions that they use. Such suffixes are hashed apart, into a
    suffix of the result.
    """
    numbers: dict[str, int] = {}

    def renumber(match: re.Match[str]) -> str:
        return f"{numbers.setdefault(match[0], len(numbers))}:{column_types.get(match[0])}"

    text = "".join(repr(as_stored(part)) for part in parts)
    digest = hashlib.sha256(re.sub(r"__c\d+", renumber, remove_suffixes(text)).encode()).hexdigest()[:16]
    return add_suffix(digest, SUFFIX.findall(text))


def digest_nodes(plan: Sequence[nodes.Node], column_types: Mapping[str, str]) -> str:
    """Return a digest that is equal for plans which only differ in the names of their columns."""
    edges = [[plan.index(source) for source in node.inputs] for node in plan]
    return digest_plan([plan, edges], column_types)


def as_stored(value: object) -> object:
    """Return a part of a plan as plain values."""
    if isinstance(value, str | int | None):
        return value
    if (stored_class := type(value)) in STORED_CLASSES:
        values = ((name, getattr(value, name), default) for name, default in _STORED_FIELDS[stored_class])
        attributes = {name: as_stored(item) for name, item, default in values if item != default}
        if isinstance(value, nodes.Recompute):
            attributes["kind"] = _format_kind(value)
        return STORED_CLASSES[stored_class], attributes
    assert not is_dataclass(value), f"{stored_class.__name__} needs an entry in STORED_CLASSES"
    if isinstance(value, Mapping):
        return {key: as_stored(item) for key, item in value.items()}
    return [as_stored(item) for item in value] if isinstance(value, tuple | list) else value


def _format_kind(node: nodes.Recompute) -> str:
    if node.fallback is None or node.fallback.obstacle not in _STORED_OBSTACLES:
        return node.kind
    return "whole query, because " + _STORED_OBSTACLES[node.fallback.obstacle].format(node.fallback.subject)
