"""Combine all that is declared about each event topic, load its schema, and settle its record key.

Input:  Pipeline("iot.readings", …), with the topic prefix "team-"
Output: graph.event_topics == {"team-iot.readings": Topic("team-iot.readings", "fluvial.iot.SensorReading", key="sensor_id", …)}
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fluvial.base.formats.avro.fields import RecordSchema, field_type
from fluvial.base.formats.avro.schema import SCHEMA_DIR, has_schema, load_schema
from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.declare.joins import Join
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.plan.drafts import PipelineGraphDraft, names_its_event, sources_of
from fluvial.pipelines.plan.record_keys import choose_record_key
from fluvial.stream_apps.declare.event_schemas import declared_schemas
from fluvial.stream_apps.declare.external import METRIC, UNIT, VALUE, External
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS, Topic
from fluvial.stream_apps.plan.checks import KEYS, SCALARS, check_kind, check_time


def resolve_topics(graph: PipelineGraphDraft) -> None:
    """Fill ``event_topics``, and add their schemas."""
    inline_schemas = declared_schemas(graph.declarations)
    for name in dict.fromkeys(_find_event_topics(graph)):
        if name not in graph.event_topics:  # else it is that of a table
            graph.event_topics[name] = _resolve_topic(graph, name, inline_schemas)


def _find_event_topics(graph: PipelineGraphDraft) -> Iterator[str]:
    for result_topic in graph.order:
        pipeline = graph.declared[result_topic]
        if isinstance(pipeline.origin, Join):
            yield graph.kafka.topic(pipeline.origin.left.name)
            yield graph.kafka.topic(pipeline.origin.right.name)
        elif (topic := graph.find_input(pipeline)) not in graph.declared:
            yield topic


def _resolve_topic(graph: PipelineGraphDraft, name: str, inline_schemas: Mapping[str, dict[str, Any]]) -> Topic:
    readers = [p for p in graph.declared.values() if graph.kafka.topic(p.source) == name]
    without_topic = [p for p in readers if names_its_event(p)]
    statements = _find_statements(graph, name, without_topic)
    if not statements and not without_topic:
        known = ", ".join(sorted({*graph.event_topics, *(topic.name for topic in SHIPPED_TOPICS)}))
        raise SchemaError(
            f"no Topic declares the events of {name}",
            hint=f'use source=Topic("{name}", event=…, key=…), another Pipeline, or one of {known}',
        )
    if statements:
        topic, directory = statements[0]
    else:
        first = without_topic[0]
        topic = Topic(name, first.event, None, first.event_time)
        directory = graph.directories[graph.kafka.topic(first.result_topic)]
    schema = inline_schemas.get(topic.event) or _load_event(graph, topic.event, directory)
    graph.schemas[name] = schema
    for statement in [statement for statement, _ in statements] or [topic]:
        _check_topic(statement, schema)
    key = topic.key
    # A Topic of the user's own settles the key.
    if without_topic and all(statement in SHIPPED_TOPICS for statement, _ in statements):
        deciding = [p for p in readers if names_its_event(p) or key in p.key]
        fields = [field["name"] for field in schema["fields"]]
        choice = choose_record_key(name, key, deciding, fields, graph.is_deployed)
        key = choice.field
        if choice.notice:
            graph.add_notices([reader.name for reader in readers], [choice.notice])
    source = next((statement.source for statement, _ in statements if statement.source), None)
    if source is not None:
        _check_source(name, source, schema)
    return replace(topic, name=name, key=key, source=source)


def _find_statements(
    graph: PipelineGraphDraft, name: str, without_topic: Sequence[Pipeline]
) -> list[tuple[Topic, Path]]:
    """Return the declarations of a topic, each with the directory of its schemas.

    Raises:
        PipelineError: they contradict each other.
    """
    statements = [
        (origin, graph.directories[result_topic])
        for result_topic, pipeline in graph.declared.items()
        for origin in sources_of(pipeline)
        if isinstance(origin, Topic) and graph.kafka.topic(origin.name) == name
    ]
    if not statements:
        statements = [
            (topic, SCHEMA_DIR)
            for topic in SHIPPED_TOPICS
            if graph.kafka.topic(topic.name) == name and all(p.event == topic.event for p in without_topic)
        ]
    for part in ("event", "key", "event_time", "source"):
        values = list(dict.fromkeys(getattr(topic, part) for topic, _ in statements))
        if part == "source" and None in values:  # so the shipped pipelines can read an external topic
            values.remove(None)
        if part == "key" and None in values:
            # One declaration can say that producers do not keep to the key.
            statements.sort(key=lambda statement: statement[0].key is not None)
            values.remove(None)
        if len(values) > 1:
            raise PipelineError(
                f"topic {name} is declared with {part}={values[0]!r} and {part}={values[1]!r}",
                hint="declare one Topic, and use it in all pipelines; worker.shipped = false removes the shipped ones",
            )
    return statements


def _load_event(graph: PipelineGraphDraft, event: str, directory: Path) -> dict[str, Any]:
    """Return an event's schema from the directory of its declaration, or else of another one."""
    directories = (directory, *graph.directories.values(), SCHEMA_DIR)
    return load_schema(event, next((d for d in directories if has_schema(event, d)), directory))


def _check_topic(topic: Topic, schema: RecordSchema) -> None:
    """Check the fields that a topic names."""
    where = f"topic {topic.name}"
    check_time(schema, topic.event_time, where)
    if topic.key is not None:
        check_kind(schema, topic.key, KEYS, where, "a record key is a string or an integer")
    for name in (*topic.identity_scope, *topic.identity_choices):
        check_kind(schema, name, SCALARS, where, "identity fields are single values")


def _check_source(topic: str, source: External, schema: RecordSchema) -> None:
    """Check the fields that the external source of a topic sets; ``topic`` is its full name."""
    where = f"the source of topic {topic}"
    if source.topic == topic:
        raise PipelineError(
            f"topic {topic} is its own source", hint=f'name the Topic for the copy, such as "app.{topic}"'
        )
    for name in (*source.fields, *source.constants):
        field_type(schema, name, where)
    if source.values is not None:
        hint = f"values= needs an event with the string {METRIC} and the double {VALUE}, and units= the string {UNIT}"
        check_kind(schema, METRIC, ("text",), where, hint)
        check_kind(schema, VALUE, ("number",), where, hint)
        if source.units:
            check_kind(schema, UNIT, ("text",), where, hint)
