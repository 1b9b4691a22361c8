"""Writes the SQL of a pipeline's aggregates that read only the events of their own window.

A "rollup" is a pipeline that reads the rows of another. Some results cannot be combined from those of smaller windows, such as
means. The source then also provides "states", such as a count and a sum, which the rollup merges. Aggregates that users define in
Python collect their events in a list, and pass it to generated functions.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from fluvial.stream_apps.declare.pipelines import aggregates as built_in
from fluvial.stream_apps.declare.pipelines.aggregate import Aggregate, FieldValue
from fluvial.stream_apps.declare.pipelines.translation.generated_functions import AggregateRunner, GeneratedFunction
from fluvial.stream_apps.declare.pipelines.translation.relations import Field, Relation, quote

_PLAIN_FUNCTIONS: Mapping[type, str] = {built_in.Sum: "sum", built_in.Min: "min", built_in.Max: "max"}
_RESULT_TYPES: Mapping[type, str] = {float: "DOUBLE", int: "BIGINT", bool: "BOOLEAN", str: "VARCHAR"}


@dataclass(frozen=True, slots=True)
class Formula:
    """How one column is computed.

    Attributes:
        totals: calls of aggregate functions for the ``GROUP BY``, by their quoted names.
        result: an expression of these names.
        states: further expressions of these names, from which a rollup can merge several rows, by their suffixes.
        functions: the Python code that it calls.
    """

    totals: Mapping[str, str]
    result: str
    states: Mapping[str, str] = field(default_factory=dict)
    functions: tuple[GeneratedFunction, ...] = ()


@dataclass(frozen=True, slots=True)
class Call:
    """An aggregate in a pipeline.

    Attributes:
        name: the name of its column.
        function_name: what the names of its Python functions begin with.
        condition: a boolean column that selects its events, or "".
        is_merging: whether it reads a column that an aggregate of the same class has computed, and merges that one's states.
        has_states: whether it must provide `Formula.states`, because a rollup merges them.
    """

    aggregate: Aggregate
    name: str
    function_name: str
    events: Relation
    condition: str = ""
    is_merging: bool = False
    has_states: bool = False

    @property
    def field(self) -> Field:
        """The field that it reads."""
        return self.events.fields[self.aggregate.field]

    @property
    def result_field(self) -> Field:
        """The column of its result, with the type."""
        if self.aggregate.result_type is FieldValue:
            return Field(quote(self.name), self.field.type, per_second=self.field.per_second)
        return Field(quote(self.name), _RESULT_TYPES[self.aggregate.result_type])

    def name_total(self, suffix: str) -> str:
        """Return the name of an intermediate column."""
        return quote(f"{self.name}__{suffix}")

    def read_state(self, suffix: str) -> str:
        """Return the name of the source's column that has one of the `Formula.states` of the merged field."""
        return quote(f"{self.aggregate.field}__{suffix}")

    def guard(self, value: str) -> str:
        """Return an expression that equals ``value``, but is null in the events that the aggregate's filter rejects."""
        return f"if({self.condition}, {value}, NULL)" if self.condition else value

    def filter(self, *conditions: str) -> str:
        """Return a ``FILTER`` clause with the aggregate's filter and ``conditions``. It also skips events with a null input."""
        fields = [self.events.fields[name] for name, _ in self.aggregate.list_input_fields()]
        parts = [self.condition, *(f"{one.column} IS NOT NULL" for one in fields if one.is_nullable), *conditions]
        return f" FILTER ({text})" if (text := " AND ".join(filter(None, dict.fromkeys(parts)))) else ""

    def as_formula(self, total: str) -> Formula:
        """Return a formula that is one call of an aggregate function."""
        return Formula({quote(self.name): total}, quote(self.name))


def can_merge(aggregate: Aggregate, column: Aggregate | None) -> bool:
    """Return whether an aggregate of a rollup merges the states of a column, instead of reading its values."""
    has_states = type(aggregate) in _MERGEABLE if aggregate.is_built_in else hasattr(aggregate, "merge")
    # A module that is both imported and loaded as a file has two objects for each class.
    return has_states and column is not None and type(column).__qualname__ == type(aggregate).__qualname__


def write_formula(call: Call) -> Formula:
    """Return the SQL of an aggregate, unless it is `Top` or an aggregate of a series."""
    aggregate = call.aggregate
    if not aggregate.is_built_in:
        return _write_custom(call)
    if isinstance(aggregate, built_in.Count):
        return call.as_formula(f"count(*){call.filter()}")
    if function := _PLAIN_FUNCTIONS.get(type(aggregate)):
        return call.as_formula(f"{function}({call.guard(call.field.number)})")
    return _MERGEABLE.get(type(aggregate), _write_selection)(call)


def _write_selection(call: Call) -> Formula:
    aggregate = call.aggregate
    order = call.events.list_order(call.field.column)
    if isinstance(aggregate, built_in.MaxBy | built_in.MinBy):
        direction = " DESC" if isinstance(aggregate, built_in.MaxBy) else ""
        order.insert(0, call.events.fields[aggregate.by].column + direction)
    function = "last" if isinstance(aggregate, built_in.Last) else "first"
    value = call.field.number if aggregate.result_type is float else call.field.column
    return call.as_formula(f"{function}({value} ORDER BY {', '.join(order)}){call.filter()}")


def _write_mean(call: Call) -> Formula:
    count = call.name_total("count")
    total = call.name_total("sum")
    if call.is_merging:
        totals = {call.name_total(part): f"sum({call.guard(call.read_state(part))})" for part in ("count", "sum")}
    elif call.has_states:
        totals = {count: f"count(*){call.filter()}", total: f"sum({call.guard(call.field.number)})"}
    else:
        return call.as_formula(f"avg({call.guard(call.field.number)})")
    return Formula(totals, f"{total} / nullif({count}, 0)", {"count": f"{count}::BIGINT", "sum": total})


def _write_deviation(call: Call) -> Formula:
    count, mean, variance, parts = map(call.name_total, ("count", "mean", "variance", "parts"))
    if call.is_merging:
        states = {part: call.read_state(part) for part in ("count", "mean", "variance")}
        members = ", ".join(f"'{part}': {column}" for part, column in states.items())
        totals = {
            count: f"sum({states['count']}){call.filter()}",
            mean: f"weighted_avg({call.guard(states['mean'])}, {states['count']})",
            parts: f"list({{{members}}}){call.filter()}",
        }
        # Deviations from the common mean lose no digits, unlike a difference of sums of squares.
        squares = f"list_transform({parts}, lambda part: part.count * (part.variance + (part.mean - {mean}) ^ 2))"
        variance = f"list_sum({squares}) / {count}"
    elif call.has_states:
        value = call.guard(call.field.number)
        totals = {count: f"count({value})", mean: f"avg({value})", variance: f"var_pop({value})"}
    else:
        return call.as_formula(f"stddev_pop({call.guard(call.field.number)})")
    return Formula(totals, f"sqrt({variance})", {"count": f"{count}::BIGINT", "mean": mean, "variance": variance})


def _write_quantile(call: Call) -> Formula:
    assert isinstance(call.aggregate, built_in.Quantile)
    functions = {"sketch": "merge_sketches" if call.is_merging else "quantile_sketch", "min": "min", "max": "max"}
    totals = {
        call.name_total(
            part
        ): f"{function}({call.guard(call.read_state(part) if call.is_merging else call.field.number)})"
        for part, function in functions.items()
    }
    sketch, least, greatest = totals
    # The value at the rank q · (n − 1), rounded down, covers the fractions around this one.
    fraction = f"(floor({call.aggregate.q!r}::DOUBLE * (sketch_count({sketch}) - 1)) + 0.5) / nullif(sketch_count({sketch}), 0)"
    result = f"least(greatest(sketch_quantile({sketch}, coalesce({fraction}, 0)), {least}), {greatest})"
    return Formula(totals, result, dict(zip(functions, totals, strict=True)))


def _write_distinct(call: Call) -> Formula:
    sketch = call.name_total("sketch")
    if call.is_merging:
        total = f"merge_sketches({call.guard(call.read_state('sketch'))})"
        return Formula({sketch: total}, f"sketch_count({sketch})", {"sketch": sketch})
    exact = call.as_formula(f"count(DISTINCT {call.guard(call.field.column)})")
    if not call.has_states:
        return exact
    totals = {**exact.totals, sketch: f"distinct_sketch({call.guard(call.field.plain_value)})"}
    return Formula(totals, exact.result, {"sketch": sketch})


def _write_custom(call: Call) -> Formula:
    runner = AggregateRunner(call.aggregate)
    items = call.name_total("items")
    order = call.events.list_order
    if call.is_merging:
        column = call.read_state("state")
        total = f"list({column} ORDER BY {', '.join(order(column))}){call.filter()}"
        combine = runner.wrap(f"{call.function_name}_merge", runner.merge, "VARCHAR[]", "VARCHAR")
    else:
        inputs = [(call.events.fields[name], kind) for name, kind in call.aggregate.list_input_fields()]
        members = [(f"epoch_ms({call.events.instant})", "BIGINT")]
        members += [
            (one.number, "DOUBLE") if kind is float else (one.plain_value, one.plain_type) for one, kind in inputs
        ]
        values = ", ".join(f"'input{number}': {value}" for number, (value, _) in enumerate(members))
        types = ", ".join(f"input{number} {sql}" for number, (_, sql) in enumerate(members))
        total = f"list({{{values}}} ORDER BY {', '.join(order(*(one.column for one, _ in inputs)))}){call.filter()}"
        combine = runner.wrap(f"{call.function_name}_add", runner.fold, f"STRUCT({types})[]", "VARCHAR")
    column_field = call.result_field
    is_field_value = call.aggregate.result_type is FieldValue
    result_type = column_field.plain_type if is_field_value else column_field.type
    finish = runner.wrap(f"{call.function_name}_result", runner.finish, "VARCHAR", result_type)
    state = f"{combine.name}({items})"
    result = f"{finish.name}({state})"
    return Formula(
        {items: total}, column_field.restore(result) if is_field_value else result, {"state": state}, (combine, finish)
    )


_MERGEABLE: Mapping[type, Callable[[Call], Formula]] = {
    built_in.Mean: _write_mean,
    built_in.StdDev: _write_deviation,
    built_in.Quantile: _write_quantile,
    built_in.Distinct: _write_distinct,
}
