"""Replaces the pipelines, lookups and alert rules of declarations by SQL, Python functions and topics.

A pipeline becomes a materialized view, a lookup (versioned master data) a table with a primary key, and an alert rule an alert
view. The other modules of this package write the SQL, which is then parsed like a user's.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.declaration import Declaration, SqlSource, add_functions, parse_sql
from fluvial.stream_apps.declare.pipelines.alert_rules import AlertRule, Silence
from fluvial.stream_apps.declare.pipelines.lookups import DELETED, VALID_FROM, Lookup
from fluvial.stream_apps.declare.pipelines.translation.events import NUMERIC_KINDS, read_table
from fluvial.stream_apps.declare.pipelines.translation.relations import SQL_TYPES, quote
from fluvial.stream_apps.declare.pipelines.translation.rules import Watched, write_rule
from fluvial.stream_apps.declare.pipelines.translation.sources import Sources
from fluvial.stream_apps.declare.pipelines.translation.views import (
    Query,
    list_layout_options,
    write_query,
    write_statement,
)
from fluvial.stream_apps.declare.pipelines.windows import Latest
from fluvial.stream_apps.declare.topics import POSTS, READINGS

# The topic behind each built-in view whose key consists of fields of its events. A `Silence` rule on the view reads that topic.
_SHIPPED_EVENTS = {
    **dict.fromkeys(("sensor_minute", "sensor_hour", "site_day", "sensor_latest"), READINGS),
    **dict.fromkeys(("network_minute", "author_sessions"), POSTS),
}


def translate(declarations: Sequence[Declaration]) -> tuple[list[Declaration], dict[str, tuple[str, ...]]]:
    """Return declarations without pipelines, and the warnings about each pipeline by its name.

    Raises:
        PipelineError, SchemaError: they contradict each other, or do not match their Avro schemas.
    """
    sources = Sources(declarations)
    queries = {name: write_query(sources, pipeline) for name, pipeline in sources.pipelines.items()}
    translated = []
    for name, query in queries.items():
        options = list_layout_options(sources.pipelines[name])
        statement = write_statement(name, options, query.rows.steps, query.select)
        translated.append(add_functions(_parse(f"pipeline {name}", statement), query.functions))
    joined = [lookup for query in queries.values() for lookup in query.lookups]
    listed = [lookup for declaration in declarations for lookup in declaration.lookups]
    translated += [_parse(f"lookup {lookup.name}", _write_table(lookup)) for lookup in _merge_lookups(joined, listed)]
    rules = [rule for declaration in declarations for rule in declaration.alerts]
    translated += [_parse(f"rule {one.name}", write_rule(one, _find_watched(one, sources, queries))) for one in rules]
    schemas = {sources.topics[name].event: schema for name, schema in sources.schemas.items()}
    translated.append(Declaration(topics=list(sources.topics.values()), schemas=list(schemas.values())))
    remaining = [
        replace(
            one,
            pipelines=(),
            alerts=(),
            lookups=(),
            topics=tuple(t for t in one.topics if t.name not in sources.topics),
        )
        for one in declarations
    ]
    return [*remaining, *translated], {name: query.notices for name, query in queries.items()}


def _parse(subject: str, statement: str) -> Declaration:
    return parse_sql(SqlSource(f"<{subject}>", statement, origin="translated"))


def _merge_lookups(joined: Iterable[Lookup], listed: Iterable[Lookup]) -> Iterable[Lookup]:
    """Return each lookup once, from those that pipelines have ``joined`` and those that declarations have ``listed``."""
    by_name: dict[str, Lookup] = {}
    for lookup in joined:
        if by_name.setdefault(lookup.name, lookup).key_type != lookup.key_type:
            raise PipelineError(
                f"lookup {lookup.name} is joined on a string and on an integer", hint="declare one for each"
            )
    for lookup in (*joined, *listed):
        first = by_name.setdefault(lookup.name, lookup)
        if (first.key, first.fields) != (lookup.key, lookup.fields):
            hint = "declare one Lookup, and use it in all pipelines"
            raise PipelineError(f"two different lookups are named {lookup.name}", hint=hint)
    return by_name.values()


def _write_table(lookup: Lookup) -> str:
    columns = [
        f"{quote(name)} {SQL_TYPES[kind]}" for name, kind in {lookup.key: lookup.key_type, **lookup.fields}.items()
    ]
    columns += [f"{VALID_FROM} TIMESTAMPTZ DEFAULT '1970-01-01 00:00:00Z'", f"{DELETED} BOOLEAN"]
    columns.append(f"PRIMARY KEY ({quote(lookup.key)}, {VALID_FROM})")
    return f"CREATE TABLE {quote(lookup.name)} ({', '.join(columns)}) WITH (key = '{lookup.key}');\n"


def _find_watched(rule: AlertRule, sources: Sources, queries: Mapping[str, Query]) -> Watched:
    """Return the key and the events of the pipeline or view that a rule watches. Refuse a rule that does not fit it."""
    if pipeline := sources.pipelines.get(rule.pipeline):
        query = queries[rule.pipeline]
        numbers = [name for name, field in query.rows.fields.items() if field.kind in NUMERIC_KINDS[:2]]
        if rule.column and rule.column not in numbers:
            rule.refuse(
                f"{rule.pipeline} has no numeric column {rule.column!r}", f"its numeric columns: {', '.join(numbers)}"
            )
        if rule.column and isinstance(pipeline.window, Latest):
            rule.refuse(f"the rows of {rule.pipeline} are never final", "use Silence, or another window than Latest()")
        return Watched(pipeline.key, query.events)
    view = sources.views.get(rule.pipeline)
    if view is None:
        rule.refuse(
            f"unknown pipeline {rule.pipeline!r}", f"use one of {', '.join(sorted([*queries, *sources.views]))}"
        )
    if view.key is None or (view.time != "window_start" and "window_start" not in view.select):
        rule.refuse(
            f"{rule.pipeline} is a view without windows", "select the rows in a view WITH (alert = true) instead"
        )
    key = (*view.key, *(name for name, _ in view.order if name != "window_start"))
    topic = _SHIPPED_EVENTS.get(view.name) if isinstance(rule.condition, Silence) else None
    return Watched(key, read_table(sources.find_topic_table(topic.name)) if topic else None)
