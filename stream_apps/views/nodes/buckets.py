"""Computes time buckets of a fixed width by division. DuckDB uses a calendar for each row, and keeps no plan for that.

`Mapper` uses this for expressions such as ``date_trunc('hour', time)``, and leaves the other columns of the `Map` to DuckDB.
"""

from collections.abc import Mapping
from typing import NamedTuple

import pyarrow as pa

from fluvial.base.formats.durations import DAY_US
from fluvial.stream_apps.plan.views.nodes import Map, columns_in, is_number, is_time
from fluvial.stream_apps.plan.views.rules.folds import WIDEST_US, measure_bucket
from fluvial.stream_apps.views.storage.hashing import as_array, as_integers
from fluvial.stream_apps.views.tables.fold_input import floor_times

# The start of the year 10000. Only DuckDB knows what becomes of infinity, and at which times it fails.
_END_US = 253_402_300_800_000_000


class Bucket(NamedTuple):
    """``date_trunc``, ``time_bucket`` or the date of the column ``time``."""

    time: str
    width_us: int
    is_date: bool = False


def find_buckets(node: Map, types: Mapping[str, str]) -> dict[str, Bucket]:
    """Return the computed columns that are time buckets of a fixed width, which the node's statement can leave out."""
    # Otherwise, these columns would count in the ids of rows, or in where a large result is divided.
    has_fixed_size = all(
        is_time(types[one]) or is_number(types[one]) or types[one] == "BOOLEAN" for one in node.computed
    )
    if node.multiplies or node.source != "__input0" or not has_fixed_size:
        return {}
    buckets = {}
    for column, expression in node.computed.items():
        if not is_time(types[column]) or len(read_columns := columns_in(expression)) != 1:
            continue
        [time] = read_columns
        if time not in node.inputs[0].columns or types[time] == "DATE" or not is_time(types[time]):
            continue
        if expression == f"CAST({time} AS DATE)" and types[column] == "DATE":
            buckets[column] = Bucket(time, DAY_US, is_date=True)
        elif types[time] == types[column]:
            width_us = measure_bucket(expression, time, types[time])
            if width_us is not None and 0 < width_us <= WIDEST_US:
                buckets[column] = Bucket(time, width_us)
    return buckets


def compute_buckets(rows: pa.Table, buckets: Mapping[str, Bucket]) -> dict[str, pa.Array] | None:
    """Return the start of each row's buckets; None unless all times are between the years 1970 and 9999."""
    columns = {}
    for column, bucket in buckets.items():
        times = as_array(rows[bucket.time])
        times_us = as_integers(times)
        if times.null_count or times_us.min(initial=0) < 0 or times_us.max(initial=0) >= _END_US:
            return None
        if bucket.is_date:
            columns[column] = pa.array((times_us // DAY_US).astype("int32"), pa.date32())
        else:
            columns[column] = pa.array(floor_times(times_us, bucket.width_us), times.type)
    return columns
