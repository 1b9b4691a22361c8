"""The bridge between the engines: the query of a pipeline, for views that read its table.

Such a view includes the pipeline, as it includes other views. The result topic would not do as its input: it has no record for
the rows that a rebuild removes, and its other consumers do not expect the marks of a view.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NoReturn

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.pipelines.aggregates import Aggregate, Count, Max, Mean, Min, StdDev, Sum
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.declare.windows import Calendar, Hopping, Session, Tumbling
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.drafts import PipelineQuery
from fluvial.stream_apps.plan.views.nodes import is_number
from fluvial.stream_apps.plan.views.references import Reference
from fluvial.stream_apps.plan.views.table_schemas import sql_name

if TYPE_CHECKING:
    from fluvial.pipelines.plan.drafts import PipelineGraphDraft


_LOOKUP_TYPES = {"string": "VARCHAR", "long": "BIGINT", "double": "DOUBLE", "boolean": "BOOLEAN"}
_FUNCTIONS: Mapping[type, str] = {Sum: "sum", Mean: "avg", Min: "min", Max: "max", StdDev: "stddev_pop"}


def translate_name(
    graph: "PipelineGraphDraft", reference: Reference, add_topic: Callable[[str], SqlTable]
) -> PipelineQuery | None:
    """See `GraphDraft.translate_name`."""
    name = reference.name.lower()
    pipeline = {one.name.lower(): one for one in graph.pipelines}.get(name)
    if pipeline is None:
        if lookup := {one.name.lower(): one for one in graph.lookups.values()}.get(name):
            refuse_lookup(lookup, reference)
        return None
    declared = graph.declared[pipeline.result_topic]
    topic = graph.kafka.topic(declared.source)
    if obstacle := find_obstacle(declared, pipeline, graph.event_topics.get(topic)):
        events = ", ".join(sql_name(one.removeprefix(graph.kafka.topic_prefix)) for one in graph.event_topics)
        reference.location.refuse(
            f"a view cannot read pipeline {pipeline.name}, which {obstacle}",
            f"write it as a view over its events ({events}), or read its table with `fluvial sql`",
        )
    table = add_topic(topic)
    select, missing = translate_pipeline(pipeline, table)
    hint = f"views only get the plain counts and statistics of pipeline {pipeline.name}: compute it from {table.name}"
    hints = {column.lower(): hint for column in (*missing, "duplicates")}
    hints["final"] = "remove it: for a view, no row is ever final"
    return PipelineQuery(View(pipeline.name, select, location=reference.location), hints)


def find_obstacle(declared: Pipeline, planned: PlannedPipeline, topic: Topic | None) -> str:
    """Return why a pipeline has no query, or "". ``topic`` is the event topic that it names as its source."""
    if topic is None or planned.stream_join:
        return "reads no event topic directly"
    window = planned.window
    has_same_identity = planned.identity == topic.identity_choices and (
        not planned.identity
        or (
            planned.identity_has_time == topic.identity_has_time
            and {*topic.identity_scope} <= {*planned.key, *planned.identity_scope, *planned.identity}
        )
    )
    obstacles = {
        "calls Python functions": declared.where or declared.computed,
        "joins a lookup": declared.join,
        "explodes a list": declared.explode,
        "drops late events": declared.late == "drop",
        "has an identity of its own": not has_same_identity,
        # The steps of hop() count from another day than 1970-01-01.
        f"has the window {window.describe()}": not isinstance(window, Tumbling | Hopping | Calendar | Session)
        or (isinstance(window, Hopping) and DAY_MS % window.hop_ms),
    }
    return next((text for text, applies in obstacles.items() if applies), "")


def translate_pipeline(pipeline: PlannedPipeline, table: SqlTable) -> tuple[str, list[str]]:
    """Return the query of a pipeline without an obstacle, and the columns that it lacks: estimates, for example."""
    types = {column.name: column.type for column in table.columns}
    aggregates = pipeline.named_aggregates
    calls = {name: _translate_aggregate(aggregate, types) for name, aggregate in aggregates.items()}
    source, start, end = _translate_window(pipeline, table)
    key = [quote_name(name) for name in pipeline.key]
    results = [f"{call} AS {quote_name(name)}" for name, call in calls.items() if call]
    # The other events are dead letters of the pipeline.
    conditions = [f"{quote_name(name)} IS NOT NULL" for name in (table.time, *pipeline.key, pipeline.value) if name]
    read_fields = {getattr(part, name) for part in aggregates.parts() for name in part.inputs}
    conditions += [
        f"isfinite({quote_name(name)}) IS NOT false"
        for name, sql_type in types.items()
        if sql_type in ("FLOAT", "DOUBLE") and name in (*read_fields, *pipeline.identity, pipeline.value)
    ]
    columns = ", ".join([*key, f"{start} AS window_start", f"{end} AS window_end", *results])
    query = f"SELECT {columns} FROM {source} WHERE {' AND '.join(conditions)} GROUP BY ALL"
    return query, [name for name, call in calls.items() if not call]


def _translate_aggregate(aggregate: Aggregate, types: Mapping[str, str]) -> str | None:
    if aggregate.where is not None or (aggregate.field and aggregate.field not in types):
        return None
    if type(aggregate) is Count:
        return f"count({quote_name(aggregate.field) if aggregate.field else '*'})"
    if type(aggregate) in _FUNCTIONS and is_number(types[aggregate.field]):
        return f"{_FUNCTIONS[type(aggregate)]}({quote_name(aggregate.field)}::DOUBLE)"
    return None


def _translate_window(pipeline: PlannedPipeline, table: SqlTable) -> tuple[str, str, str]:
    """Return what the query reads, and the start and end of a row's window."""
    window = pipeline.window
    events = quote_name(table.name)
    time = quote_name(pipeline.event_time)
    length = f"to_milliseconds({window.length_ms})"
    if isinstance(window, Tumbling):
        start = f"time_bucket({length}, {time}, epoch_ms({window.offset})::TIMESTAMPTZ)"
        return events, start, f"{start} + {length}"
    if isinstance(window, Calendar):
        zone = quote_text(window.zone)
        local = f"date_trunc('{window.unit}', timezone({zone}, {time}::TIMESTAMPTZ))"
        return events, f"timezone({zone}, {local})", f"timezone({zone}, {local} + INTERVAL 1 {window.unit})"
    if isinstance(window, Hopping):
        return f"hop({events}, {time}, {length}, to_milliseconds({window.hop_ms}))", "window_start", "window_end"
    key = ", ".join(map(quote_name, pipeline.key)) or "true"
    return f"session({events}, ({key}), {time}, {length})", "window_start", "window_end"


def refuse_lookup(lookup: Lookup, reference: Reference) -> NoReturn:
    """Tell the author of a view how to read the versions of a lookup instead."""
    # Its topic is compacted, so the marks at which a view is refreshed would not stay in it.
    fields = {lookup.key: lookup.key_type, **lookup.fields}
    columns = ", ".join(f"{name} {_LOOKUP_TYPES[kind]}" for name, kind in fields.items())
    reference.location.refuse(
        f"a view cannot read lookup {lookup.name}",
        f"import its versions into CREATE TABLE {lookup.name}_versions ({columns}, valid_from TIMESTAMPTZ, "
        f"PRIMARY KEY ({lookup.key}, valid_from)), and read that with ASOF LEFT JOIN",
    )
