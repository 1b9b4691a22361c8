"""Computes a `Map` without DuckDB if it only copies or divides columns, as the formulas after a total nearly always do.

`Mapper` tries this before it runs the node's statement, which remains the fallback for nulls and overflows.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import Map, is_number
from fluvial.stream_apps.views.storage.changes import numbers_of

_FORMULAS = (
    r"coalesce\((?P<value>__c\d+), 0\)",
    r"CASE WHEN (?P<counter>__c\d+) > 0 THEN (?P<value>__c\d+) END",
    r"CASE WHEN (?P<counter>__c\d+) > 0 THEN (?P<value>__c\d+)::DOUBLE / (?P<divisor>(?P=counter)) END",
    r"CAST\((?P<value>__c\d+) AS BIGINT\)",
)


class Copy(NamedTuple):
    """An expression that equals the column ``value``, if that is not null, fits its type, and any ``counter`` is positive."""

    value: str
    counter: str | None = None
    divisor: str | None = None  # a mean is divided by its counter


def find_copies(node: Map, computed: Mapping[str, str], types: Mapping[str, str]) -> dict[str, Copy]:
    """Return what each computed column copies; nothing if the statement does anything else."""
    copies = {}
    for column, expression in computed.items():
        for match in filter(None, (re.fullmatch(formula, expression) for formula in _FORMULAS)):
            copy = Copy(**match.groupdict())
            keeps_type = types[copy.value] == types[column] and not expression.startswith("CAST")
            is_exact = keeps_type or (types[column] == "BIGINT" and types[copy.value] in ("BIGINT", "HUGEINT"))
            is_exact &= copy.divisor is None or types[column] == "DOUBLE"
            if is_exact and is_number(types[column]) and (copy.counter is None or types[copy.counter] == "BIGINT"):
                copies[column] = copy
    keeps_rows = not node.where and not node.multiplies and node.source == "__input0"
    return copies if keeps_rows and len(copies) == len(computed) else {}


def copy_columns(rows: pa.Table, copies: Mapping[str, Copy], schema: pa.Schema) -> dict[str, pa.ChunkedArray]:
    """Return the computed columns; none if any row needs the statement."""
    columns = {}
    for column, (value, counter, divisor) in copies.items():
        values = rows[value]
        if values.null_count or (counter and not (numbers_of(rows, counter) > 0).all()):
            return {}
        if divisor:
            values = pa.array(values.to_numpy() / numbers_of(rows, divisor))
        target = schema.field(column).type
        try:
            columns[column] = values if values.type == target else values.cast(target)
        except pa.ArrowInvalid:  # an overflow
            return {}
    return columns
