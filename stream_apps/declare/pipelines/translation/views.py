"""Writes the ``CREATE MATERIALIZED VIEW`` statement of a pipeline, from the parts that the other modules here provide.

"Steps" are its ``WITH`` queries. A "rollup" is a pipeline that reads the rows of another, its "upstream". To combine columns such
as means, a rollup merges their "states": hidden columns such as a count and a sum.

Input:  Pipeline(ORDERS, key="store", window=Tumbling(HOUR), aggregates={"revenue": Sum("amount")}, table="store_hour")
Output: CREATE MATERIALIZED VIEW store_hour WITH (key = 'store', …) AS
        SELECT totals.store, totals.window_start, … AS window_end, revenue, … AS final
        FROM (SELECT store, time_bucket(…) AS window_start, sum(amount) AS revenue FROM shop_orders GROUP BY ALL) AS totals
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from textwrap import indent

from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.pipelines.aggregate import Aggregate
from fluvial.stream_apps.declare.pipelines.aggregates import Mean, SeriesAggregate, TimeWeightedMean, Top
from fluvial.stream_apps.declare.pipelines.joins import Join
from fluvial.stream_apps.declare.pipelines.lookups import Lookup
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
from fluvial.stream_apps.declare.pipelines.tables import Table
from fluvial.stream_apps.declare.pipelines.translation.events import EventSelection, read_table
from fluvial.stream_apps.declare.pipelines.translation.formulas import Call, can_merge, write_formula
from fluvial.stream_apps.declare.pipelines.translation.generated_functions import GeneratedFunction
from fluvial.stream_apps.declare.pipelines.translation.grouping import Grouping, find_nesting_problem
from fluvial.stream_apps.declare.pipelines.translation.joined_parts import JoinedPart, write_series, write_top
from fluvial.stream_apps.declare.pipelines.translation.relations import INSTANT, Field, Relation, interval, quote
from fluvial.stream_apps.declare.pipelines.translation.series_notices import describe_series_risks
from fluvial.stream_apps.declare.pipelines.translation.sources import Sources
from fluvial.stream_apps.declare.pipelines.windows import Calendar, Hopping, Latest, Session

# A row says `final` so long after its end, so that alert rules do not judge a window whose last events are on their way.
FINAL_AFTER_MS = MINUTE_MS
# A month's partition is preferred up to this size, because long ranges then need fewer reads.
ROWS_PER_MONTH = 10_000


@dataclass(frozen=True, slots=True)
class Query:
    """The SQL of a pipeline.

    Attributes:
        select: its query, which reads the ``steps`` of ``rows``.
        rows: its result.
        events: what it aggregates.
        lookups: the lookups that it joins, with the types of their keys.
    """

    select: str
    rows: Relation
    events: Relation
    functions: tuple[GeneratedFunction, ...]
    lookups: tuple[Lookup, ...]
    notices: tuple[str, ...]


def write_statement(name: str, options: Mapping[str, str], steps: Mapping[str, str], select: str) -> str:
    """Return ``CREATE MATERIALIZED VIEW`` with some options and ``WITH`` queries."""
    listed = ", ".join(
        f"{option} = {'true' if option == 'alert' else quote_text(text)}" for option, text in options.items()
    )
    queries = ",\n".join(f"{step} AS (\n{indent(query, '    ')}\n)" for step, query in steps.items())
    return f"CREATE MATERIALIZED VIEW {quote(name)}\nWITH ({listed}) AS\n{queries and f'WITH {queries}\n'}{select};\n"


def list_layout_options(pipeline: Pipeline) -> dict[str, str]:
    """Return the options of a pipeline's view."""
    window = pipeline.window
    table = pipeline.table
    if isinstance(table, str):
        table = Table(table, pipeline.key, "month" if _is_monthly(pipeline) else "day")
    if sorted([*table.partition_key, *table.clustering]) != sorted(pipeline.key):
        pipeline.refuse("its table must have each key field once", "list each in partition_key or in clustering")
    options = {"key": ", ".join(table.partition_key)}
    if isinstance(window, Latest):
        options |= {"order": ", ".join(table.clustering)} if table.clustering else {}
        options |= {"time": "window_start", "bucket": "none"} if table.retention_days else {}
    else:
        options |= {"time": "window_start", "bucket": table.bucket or "none"}
        # The time descends anyway. A declared order would also replace the default of readers, and make SQL sort.
        if table.clustering:
            options["order"] = ", ".join(["window_start DESC", *table.clustering])
    if isinstance(window, Calendar):
        options["zone"] = window.zone
    if table.retention_days:
        # A view's retention counts from the start of a window.
        length_ms = 0 if isinstance(window, Latest | Session) else window.size_ms
        options["retention"] = f"{-(-(table.retention_days * DAY_MS + length_ms) // 1_000)} seconds"
    return options


def _is_monthly(pipeline: Pipeline) -> bool:
    window = pipeline.window
    if isinstance(window, Latest):
        return False
    step_ms = (
        window.gap_ms
        if isinstance(window, Session)
        else window.hop_ms
        if isinstance(window, Hopping)
        else window.size_ms
    )
    return 31 * (DAY_MS // step_ms) <= ROWS_PER_MONTH and "month" not in pipeline.key


def write_query(
    sources: Sources, pipeline: Pipeline, merged: Collection[str] = (), readers: tuple[str, ...] = ()
) -> Query:
    """Return the query of a pipeline.

    It includes the states of the ``merged`` columns. ``readers`` are the rollups whose queries are being written around it, by
    which a cycle is detected.

    Raises:
        PipelineError, SchemaError: it does not fit its source.
    """
    if pipeline.name in readers:
        pipeline.refuse("it reads its own rows", "give one pipeline of the cycle another source")
    upstream = sources.find_upstream(pipeline)
    if upstream is None:
        selection = _read_events(sources, pipeline)
    else:
        selection = _read_rows(sources, pipeline, upstream, (*readers, pipeline.name))
    grouping = selection.select()
    writer = _ColumnWriter(pipeline, selection, grouping, upstream.named_aggregates if upstream else {})
    for name, aggregate in pipeline.named_aggregates.items():
        writer.add(name, aggregate, merged)
    notices = tuple(describe_series_risks(pipeline, selection, upstream))
    return Query(
        writer.write(), writer.rows, selection.events, tuple(selection.functions), tuple(selection.lookups), notices
    )


def _read_events(sources: Sources, pipeline: Pipeline) -> EventSelection:
    source = pipeline.source
    assert not isinstance(source, Pipeline)
    table = sources.find_table(pipeline, source.left if isinstance(source, Join) else source)
    selection = EventSelection(pipeline, read_table(table))
    selection.use_identity(table)
    if isinstance(source, Join):
        selection.join_sides(source, read_table(sources.find_table(pipeline, source.right)))
    return selection


def _read_rows(sources: Sources, rollup: Pipeline, upstream: Pipeline, readers: tuple[str, ...]) -> EventSelection:
    _check_rollup(rollup, upstream)
    parts = [part for aggregate in rollup.named_aggregates.values() for part in aggregate.list_parts()]
    merged = {part.field for part in parts if can_merge(part, upstream.named_aggregates.get(part.field))}
    query = write_query(sources, upstream, merged, readers)
    # The upstream view has no columns with states, so a rollup that merges them includes the upstream's query in its own.
    rows = query.rows.add_step(f"{upstream.name}__rows", query.select) if merged else replace(query.rows, steps={})
    if isinstance(rollup.window, Latest):
        rows = rows.add_step(f"{rollup.name}__final", f"FROM {rows.name} WHERE final")
    selection = EventSelection(rollup, rows)
    selection.functions += query.functions if merged else ()
    return selection


def _check_rollup(rollup: Pipeline, upstream: Pipeline) -> None:
    if problem := find_nesting_problem(upstream.window, rollup.window):
        rollup.refuse(
            f"the windows of {upstream.name} {problem}", "read shorter tumbling windows, or the events themselves"
        )
    for name, aggregate in rollup.named_aggregates.items():
        is_held = isinstance(upstream.named_aggregates.get(aggregate.field), TimeWeightedMean)
        if isinstance(aggregate, Mean) and is_held and rollup.window != upstream.window:
            rollup.refuse(
                f"{name} is a mean of the time-weighted means of {upstream.name}, which would leave out the windows in "
                "which a value held without a new reading",
                "compute TimeWeightedMean from the events, in a pipeline with this window",
            )


class _ColumnWriter:
    """Collects the columns of a pipeline's query. ``upstream`` are the aggregates whose rows it reads."""

    def __init__(
        self, pipeline: Pipeline, selection: EventSelection, grouping: Grouping, upstream: Mapping[str, Aggregate]
    ) -> None:
        self._pipeline = pipeline
        self._selection = selection
        self._grouping = grouping
        self._upstream = upstream
        self._totals: dict[str, str] = {}
        self._steps = dict(selection.events.steps)
        self._joins: list[str] = []
        self._fields: dict[str, Field] = {}
        self._columns: list[str] = []
        self._states: list[str] = []
        for name in pipeline.key:
            field = selection.events.fields[name]
            self._add_column(name, f"totals.{field.column}", field)
        self._end = grouping.find_end("totals.window_start")
        self._add_column("window_start", "totals.window_start", Field("", INSTANT, is_nullable=False))
        self._add_column("window_end", self._end, Field("", INSTANT, is_nullable=False))

    @property
    def rows(self) -> Relation:
        """The result, under the name of the view."""
        pipeline = self._pipeline
        delay_ms = self._selection.events.delay_ms
        return Relation(quote(pipeline.name), self._fields, "window_start", self._grouping.key, self._steps, delay_ms)

    def add(self, name: str, aggregate: Aggregate, merged: Collection[str]) -> None:
        """Add the columns of an aggregate, with their states if it is among the ``merged``."""
        call = replace(self._new_call(name, aggregate), has_states=name in merged)
        if isinstance(aggregate, Top):
            rank = write_formula(self._new_call(f"{name}__by", aggregate.by))
            self._selection.functions += rank.functions
            self._add_part(write_top(call, rank, self._grouping), "VARCHAR[]", "DOUBLE[]")
        elif isinstance(aggregate, SeriesAggregate) and aggregate.is_built_in:
            self._add_part(write_series(call, self._grouping), "DOUBLE")
        else:
            formula = write_formula(call)
            self._selection.functions += formula.functions
            self._totals |= formula.totals
            self._add_column(name, formula.result, call.result_field)
            self._states += [
                f"{state} AS {call.name_total(part)}" for part, state in formula.states.items() if name in merged
            ]

    def write(self) -> str:
        """Return the query without its ``WITH`` queries."""
        delay = interval(self._selection.events.delay_ms + FINAL_AFTER_MS)
        final = "false" if isinstance(self._pipeline.window, Latest) else f"{self._end} + {delay} <= now()"
        columns = ",\n    ".join([*self._columns, f"{final} AS final", *self._states])
        totals = indent(self._grouping.select(self._selection.events.name, self._totals), "    ")
        return "\n".join([f"SELECT\n    {columns}\nFROM (\n{totals}\n) AS totals", *self._joins])

    def _new_call(self, name: str, aggregate: Aggregate) -> Call:
        condition = self._selection.conditions[aggregate.where] if aggregate.where else ""
        is_merging = can_merge(aggregate, self._upstream.get(aggregate.field))
        return Call(aggregate, name, f"{self._pipeline.name}__{name}", self._selection.events, condition, is_merging)

    def _add_part(self, part: JoinedPart, *types: str) -> None:
        self._steps |= part.steps
        self._joins += part.joins
        for (name, expression), sql_type in zip(part.columns.items(), types, strict=True):
            self._add_column(name, expression, Field("", sql_type))

    def _add_column(self, name: str, expression: str, field: Field) -> None:
        if name.lower() in ("final", *map(str.lower, self._fields)):
            self._pipeline.refuse(f"its rows would have two columns {name}", "rename one")
        column = quote(name)
        self._fields[name] = replace(field, column=column)
        self._columns.append(expression if expression in (column, f"totals.{column}") else f"{expression} AS {column}")
