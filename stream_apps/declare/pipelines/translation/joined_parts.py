"""Writes the SQL of a pipeline's aggregates that need ``WITH`` queries of their own.

These are `Top`, which ranks items, and the aggregates of a series (the readings of a key in the order of time), which also need
the readings before their window. The view joins their queries by key and window to ``totals``, the result of its main ``GROUP
BY``. A `Call` is an aggregate in a pipeline, and a `Grouping` the pipeline's key and window.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import timedelta

from fluvial.stream_apps.declare.pipelines.aggregates import Increase, Surprise, TimeWeightedMean, Top
from fluvial.stream_apps.declare.pipelines.translation.formulas import Call, Formula
from fluvial.stream_apps.declare.pipelines.translation.grouping import Grouping
from fluvial.stream_apps.declare.pipelines.translation.relations import interval, quote, select_with_key

# Older counts have less than a trillionth of the weight of the newest.
SURPRISE_HALF_LIVES = 40
_MILLISECOND = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class JoinedPart:
    """Some ``WITH`` queries by their quoted names, the clauses that join them to ``totals``, and the resulting columns."""

    steps: Mapping[str, str]
    joins: tuple[str, ...]
    columns: Mapping[str, str]


def write_top(call: Call, rank: Formula, grouping: Grouping) -> JoinedPart:
    """Return the columns of `Top`. ``rank`` is the formula of its ``by``."""
    assert isinstance(call.aggregate, Top)
    items, ranks, leaders, lists = (
        quote(f"{call.function_name}__{part}") for part in ("items", "ranks", "leaders", "lists")
    )
    item, value, listed_items, listed_values = map(call.name_total, ("item", "value", "items", "values"))
    where = " AND ".join(filter(None, [call.condition, f"{call.field.column} IS NOT NULL"]))
    order = f"ORDER BY {value} DESC, {item}"
    window = (*grouping.key, "window_start")
    steps = {
        items: grouping.select(call.events.name, {item: call.field.plain_value, **rank.totals}, where),
        ranks: f"{select_with_key(window, item, f'({rank.result})::DOUBLE AS {value}')} FROM {items}",
        leaders: f"FROM {ranks} WHERE NOT isnan({value})\n"
        f"QUALIFY row_number() OVER ({grouping.partition('window_start')}{order}) <= {call.aggregate.k}",
        lists: select_with_key(
            window, f"list({item} {order}) AS {listed_items}", f"list({value} {order}) AS {listed_values}"
        )
        + f"\nFROM {leaders} GROUP BY ALL",
    }
    columns = {
        call.name: f"coalesce({listed_items}, [])",
        call.name + call.aggregate.values_suffix: f"coalesce({listed_values}, [])",
    }
    return JoinedPart(steps, (_join_window(lists, grouping),), columns)


def write_series(call: Call, grouping: Grouping) -> JoinedPart:
    """Return the column of an aggregate that continues from the readings before its window."""
    series = _Series(call, grouping)
    match call.aggregate:
        case Increase() as increase:
            return _write_increase(series, increase)
        case Surprise() as surprise:
            return _write_surprise(series, surprise)
        case TimeWeightedMean() as mean:
            return _write_held_mean(series, mean)
    raise AssertionError(call.aggregate)


def _join_window(name: str, grouping: Grouping) -> str:
    return f"LEFT JOIN {name} ON {grouping.match_key('totals', name, f'totals.window_start = {name}.window_start')}"


class _Series:
    """The readings of one aggregate, to which steps add columns."""

    def __init__(self, call: Call, grouping: Grouping) -> None:
        self.call = call
        self.grouping = grouping
        self.value = call.field.number
        self.time_ms = f"epoch_ms({call.events.instant})"
        self.order = ", ".join(call.events.list_order(call.field.column))
        self.in_order = f"OVER ({grouping.partition()}ORDER BY {self.order})"
        self._readings = replace(call.events, steps={})
        conditions = filter(None, [call.condition, f"{call.field.column} IS NOT NULL"])
        self._where = f" WHERE {' AND '.join(conditions)}"

    def add_column(self, suffix: str, expression: str) -> str:
        """Add a ``WITH`` query that gives each reading a further column, and return the name of that column."""
        column = self.call.name_total(suffix)
        select = f"SELECT *, {expression} AS {column}\nFROM {self._readings.name}{self._where}"
        self._readings = self._readings.add_step(f"{self.call.function_name}__{suffix}", select)
        self._where = ""
        return column

    @property
    def windows(self) -> str:
        """The name of the query that `group` adds."""
        return quote(f"{self.call.function_name}__windows")

    def group(self, totals: Mapping[str, str], result: str) -> JoinedPart:
        """Return a column that follows from totals of the readings in each window."""
        steps = {**self._readings.steps, self.windows: self.grouping.select(self._readings.name, totals)}
        return JoinedPart(steps, (_join_window(self.windows, self.grouping),), {self.call.name: result})


def _write_increase(series: _Series, increase: Increase) -> JoinedPart:
    value = series.value
    previous = series.add_column("previous", f"lag({value}) {series.in_order}")
    step = f"coalesce({value} - {previous}, 0)"
    if increase.reset_below:
        after_reset = value if increase.wraps_at is None else f"{value} - {previous} + {increase.wraps_at!r}::DOUBLE"
        step = f"if({previous} > 0 AND {value} < {increase.reset_below!r}::DOUBLE * {previous}, {after_reset}, {step})"
    total = series.call.name_total("sum")
    return series.group({total: f"sum({step})"}, total)


def _write_surprise(series: _Series, surprise: Surprise) -> JoinedPart:
    period = surprise.period // _MILLISECOND
    half_life = surprise.half_life // _MILLISECOND
    # Each count is at least one period after the previous one.
    previous_ms = f"lag({series.time_ms}) {series.in_order}"
    gap = series.add_column(
        "gap", f"if({previous_ms} IS NULL, 0, greatest({series.time_ms} - {previous_ms}, {period}))"
    )
    running = series.in_order.removesuffix(")") + " ROWS UNBOUNDED PRECEDING)"
    age = series.add_column("age", f"(sum({gap}) {running})::BIGINT")
    frame = f"RANGE BETWEEN {interval(SURPRISE_HALF_LIVES * half_life + period)} PRECEDING AND {interval(1)} PRECEDING"
    window = f"{series.grouping.partition()}ORDER BY epoch_ms({age}) {frame}"
    earlier = series.add_column("earlier", f"list({{'age': {age}, 'count': {series.value}}}) OVER ({window})")
    total = f"list_sum(list_transform({earlier}, lambda past: past.count * 0.5 ^ (({age} - past.age - {period}) / {half_life})))"
    weight = f"(1 - 0.5 ^ ({age} / {half_life})) / (1 - 0.5 ^ ({period} / {half_life}))"
    baseline = series.add_column("baseline", f"greatest({total} / ({weight}), 0)")
    greatest = series.call.name_total("max")
    return series.group(
        {greatest: f"max(({series.value} - {baseline}) / sqrt(1 + {baseline} + ({baseline} / 4) ^ 2))"}, greatest
    )


def _write_held_mean(series: _Series, mean: TimeWeightedMean) -> JoinedPart:
    """Return the column of a time-weighted mean: the sum of each value times how long it holds, divided by the covered time."""
    grouping = series.grouping
    area, covered, first_time, last_time, last_value = map(
        series.call.name_total, ("area", "covered", "first_time", "last_time", "last_value")
    )
    next_time = series.add_column("next_time", f"lead({series.time_ms}) {series.in_order}")

    def measure_hold(reading_time: str, start: str, *ends: str) -> str:
        expiry = [] if mean.hold is None else [f"{reading_time} + {mean.hold}"]
        return f"greatest(least({', '.join([*ends, *expiry])}) - {start}, 0)"

    own_ms = measure_hold(series.time_ms, series.time_ms, next_time, f"epoch_ms({grouping.find_end(grouping.start)})")
    totals = {
        area: f"sum({series.value} * {own_ms})",
        covered: f"sum({own_ms})",
        first_time: f"min({series.time_ms})",
        last_time: f"max({series.time_ms})",
        last_value: f"last({series.value} ORDER BY {series.order})",
    }
    # The last reading of an earlier window holds until the first one of this window.
    own = series.windows
    before = quote(f"{series.call.function_name}__before")
    ends = (f"{own}.{first_time}", f"epoch_ms({grouping.find_end('totals.window_start')})")
    held_ms = measure_hold(f"{before}.{last_time}", "epoch_ms(totals.window_start)", *ends)
    held_ms = f"if({before}.{last_time} IS NULL, 0, {held_ms})"
    result = f"(coalesce({own}.{area}, 0) + coalesce({before}.{last_value} * {held_ms}, 0))"
    part = series.group(totals, f"{result} / nullif(coalesce({own}.{covered}, 0) + {held_ms}, 0)")
    select = select_with_key(grouping.key, f"{grouping.find_end('window_start')} AS window_end", last_time, last_value)
    join = f"ASOF LEFT JOIN {before} ON {grouping.match_key('totals', before, f'totals.window_start >= {before}.window_end')}"
    return replace(part, steps={**part.steps, before: f"{select} FROM {own}"}, joins=(*part.joins, join))
