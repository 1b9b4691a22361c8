"""Replaces a total by key and fixed time bucket with a `Fold`, if nothing else in the view reads its table.

Scan → Map(filter, time_bucket) → Total by (meter, bucket)        becomes        Scan → Fold

A `Total` is an aggregate node that runs SQL and stores its input. A `Fold` computes the same partial results, such as counts and
sums, in compiled loops, directly from the table's events, and stores only its results.
"""

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache

from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.builder import columns_of, measure_interval
from fluvial.stream_apps.plan.views.nodes import Fold, Map, Node, Partial, Scan, Total, can_be_scope, is_time
from fluvial.stream_apps.plan.views.syntax import (
    arguments_of,
    column_of,
    fetch_value,
    function_of,
    parse_expression,
    print_expression,
)
from fluvial.stream_apps.plan.views.totals import BASIC_FUNCTIONS
from fluvial.stream_apps.plan.views.traversal import list_nodes, rewrite_nodes

_UNIT_SECONDS = {"second": 1, "minute": 60, "hour": 3_600, "day": 86_400, "week": 604_800}
# Wider buckets could begin beyond the range of timestamps, which is an error in SQL.
WIDEST_US = 366 * 86_400_000_000
# Doubles, and the numbers whose digits fit an int64. No sum of them can fail.
_NUMBER = re.compile(r"TINYINT|SMALLINT|INTEGER|BIGINT|FLOAT|DOUBLE|DECIMAL\((\d|1[0-8]),\d+\)")


def fold_totals(root: Node, tables: Mapping[str, SqlTable], types: Mapping[str, str]) -> Node:
    """Return a pruned plan with a `Fold` for each total that fits."""
    inputs = [source for node in list_nodes(root) for source in node.inputs]
    scans = [source for source in inputs if isinstance(source, Scan)]
    mapped_scans = [one for source in inputs if isinstance(source, Map) and isinstance(one := source.inputs[0], Scan)]
    readers = Counter(scan.table for scan in scans) | Counter(scan.table for scan in mapped_scans)

    def fold_total(node: Node) -> Node:
        match node:
            case Total(inputs=(Map(inputs=(Scan() as scan,), multiplies=False) as mapping,)) if (
                readers[scan.table] == 1 and type(node) is Total
            ):
                return _plan_fold(node, mapping, scan, tables[scan.table], types) or node
        return node

    return rewrite_nodes(root, fold_total)


def _plan_fold(total: Total, mapping: Map, scan: Scan, table: SqlTable, types: Mapping[str, str]) -> Fold | None:
    """Return the `Fold` that replaces a total and the map before it; None if the total does not fit."""
    keys = {column: scan.fields[column] for column in total.groups if column in scan.fields}
    buckets = [column for column in total.groups if column not in keys]
    time = next((column for column, name in scan.fields.items() if name == table.time), None)
    if table.primary_key or len(buckets) != 1 or time is None or time in keys or time not in scan.traits.not_null:
        return None
    if types[time] == "DATE":
        return None
    [bucket] = buckets
    # An event must be in the same group as its repetitions. Without the table's key, erasing one key would read all others.
    if table.identity and not {*keys.values(), table.time} <= set(table.identity):
        return None
    if table.key is not None and table.key not in keys.values():
        return None
    if not all(can_be_scope(types[column]) and not re.search(r"FLOAT|DOUBLE|\[", types[column]) for column in keys):
        return None
    if not all(can_fold(partial, set(mapping.columns) - {bucket}, types) for partial in total.partials.values()):
        return None
    width_us = measure_bucket(mapping.computed[bucket], time, types[time])
    if width_us is None or types[bucket] != types[time] or not 0 < width_us <= WIDEST_US:
        return None
    computed = {column: text for column, text in mapping.computed.items() if column != bucket}
    mapping = replace(mapping, computed=computed, columns=tuple(one for one in mapping.columns if one != bucket))
    return Fold(
        **{**vars(total), "inputs": (scan,)},
        fields=scan.fields,
        bucket=bucket,
        width_us=width_us,
        mapping=mapping if computed or mapping.where else None,
    )


def can_fold(partial: Partial, columns: set[str], types: Mapping[str, str]) -> bool:
    """Return whether compiled loops can compute a partial result from some columns. It cannot fail then."""
    if partial.function not in BASIC_FUNCTIONS:
        return False
    if partial.condition is not None and (partial.condition not in columns or types[partial.condition] != "BOOLEAN"):
        return False
    if partial.argument not in columns:
        return partial.function == "count" and partial.argument == "1"
    sql_type = types[partial.argument]
    return partial.function == "count" or is_time(sql_type) or bool(_NUMBER.fullmatch(sql_type))


@lru_cache(1024)
def measure_bucket(expression: str, time: str, time_type: str) -> int | None:
    """Return the microseconds of a bucket of a time, if it has no zone, origin or offset, and always the same length."""
    call = parse_expression(expression)
    arguments = arguments_of(call)
    if function_of(call) not in ("time_bucket", "date_trunc") or len(arguments) != 2:
        return None
    if columns_of(arguments[0]) or column_of(arguments[1]) != time or not is_time(time_type) or time_type == "DATE":
        return None
    if fetch_value(f"try({expression}) IS NULL FROM (SELECT '2026-01-01'::{time_type} AS {time})"):
        return None
    width = print_expression(arguments[0])
    if function_of(call) == "date_trunc":
        seconds = _UNIT_SECONDS.get(fetch_value(f"lower({width})"))
        return None if seconds is None else seconds * 1_000_000
    return measure_interval(parse_expression(f"CAST({width} AS INTERVAL)"))
