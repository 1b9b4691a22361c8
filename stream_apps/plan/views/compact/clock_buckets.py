"""Lets a comparison with the clock run over totals of events.

t >= date_trunc('month', now())     becomes     the day of t >= date_trunc('month', now())

If the clock's side moves in steps, such as whole days, all times within a step compare alike. So a compact plan can total the
events of each such time bucket, and its `ClockFilter` node stores one row for each bucket instead of each event.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.compact.event_values import EventValues, is_bucket
from fluvial.stream_apps.plan.views.nodes import Access, ClockFilter, Map, replace_columns
from fluvial.stream_apps.plan.views.rounded_clocks import measure_step
from fluvial.stream_apps.plan.views.syntax import column_of, parse_expression

_START = "time_bucket({step}, {time})"
_END = "time_bucket({step}, {time} - INTERVAL '1 microsecond') + {step}"
# The rounding that keeps the result of a comparison, if the time is on its left and on its right.
_ROUNDINGS = {
    "COMPARE_GREATERTHANOREQUALTO": (_START, _END),
    "COMPARE_LESSTHAN": (_START, _END),
    "COMPARE_GREATERTHAN": (_END, _START),
    "COMPARE_LESSTHANOREQUALTO": (_END, _START),
}


def compare_buckets(values: EventValues, node: ClockFilter) -> ClockFilter:
    """Return a filter with the same output that compares a time bucket; the filter itself if no bucket fits.

    ``values`` tracks which columns are computed from the events, and learns the definition of the bucket.
    """
    [rows] = node.inputs
    time = node.accesses[0].position or ""
    sql_type = values.builder.types[time]
    if not sql_type.startswith("TIMESTAMP") or not values.reads_events(time) or is_bucket(rows, time):
        return node
    comparison = parse_expression(node.condition)
    if comparison["type"] not in _ROUNDINGS or (step_us := measure_step(node)) is None:
        return node
    on_left, on_right = _ROUNDINGS[comparison["type"]]
    rounding = on_left if column_of(comparison["left"]) == time else on_right
    definition = rounding.format(step=f"to_microseconds({step_us})", time=time)
    bucket = values.builder.new_column(sql_type, f"the bucket of {time}")
    values.define(bucket, definition)
    return replace(
        node,
        inputs=(
            Map(inputs=(rows,), columns=(*rows.columns, bucket), traits=rows.traits, computed={bucket: definition}),
        ),
        clauses=replace_columns(node.clauses, {time: bucket}),
        accesses=(Access(position=bucket),),
    )
