"""The planner: builds and checks the graph of all declared topics and pipelines.

All events of a key must be in one partition. That is so if a pipeline's key contains the record key of its topic. Any other
pipeline gets a topic of its own, to which its events are copied with the right key. A planned pipeline names full topics, and
has what it inherits from its source.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from fluvial.aggregates.named import NamedAggregates
from fluvial.avro.schema import SCHEMA_DIR, has_schema, load_schema
from fluvial.declare.alert_rules import ALERT, ALERTS_TOPIC, check_rules
from fluvial.declare.defaults import is_default
from fluvial.declare.event_schemas import declared_schemas
from fluvial.declare.joins import JOIN_SUFFIX, Join
from fluvial.declare.pipelines import Declaration, Pipeline, Rekey
from fluvial.declare.topics import DEAD_LETTER_SUFFIX, LATE_SUFFIX, SHIPPED_TOPICS, SOURCE_SUFFIX, Topic
from fluvial.errors import PipelineError, SchemaError
from fluvial.plan.checks import (
    check_fields,
    check_readable,
    check_rekey,
    check_source,
    check_table,
    check_topic,
    describe_apparent_totals,
)
from fluvial.plan.fingerprints import digest_of
from fluvial.plan.join_schemas import copies_schema, joined_schema, plan_join
from fluvial.plan.lookup_plans import bind_lookups, collect_lookups, copied_fields, version_schema
from fluvial.plan.nesting import check_nesting, check_weights
from fluvial.plan.plans import TopicPlan, plan_topics, select_pipelines
from fluvial.plan.previews import preview_interval
from fluvial.plan.record_keys import IsDeployed, choose_record_key
from fluvial.plan.row_schemas import field_kind, field_type, rekeyed_schema, result_schema, selected_schema
from fluvial.plan.series_checks import check_series
from fluvial.settings import KafkaSettings

Role = Literal["events", "rekeyed", "results", "alerts", "late", "dead-letter", "lookup"]
LATE_EVENT = "fluvial.LateEvent"
DEAD_LETTER = "fluvial.DeadLetter"


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A topic of the graph, its role, and the Avro schema of its values."""

    name: str
    role: Role
    schema: Mapping[str, Any]

    @property
    def subject(self) -> str:
        """The registry's subject of its values (Confluent's TopicNameStrategy)."""
        return f"{self.name}-value"


class Catalog:
    """The checked graph of one deployment. Its topics have their full names: ``kafka`` may define a prefix.

    Attributes:
        pipelines: the planned pipelines. Tables that declare no retention have ``retention_days``.
        event_topics: the topics to which producers publish, by name.
        alerts: the alert rules.
        lookups: by name.
        notices: what services should say when they start.

    Raises:
        PipelineError: the declarations contradict each other, or would give wrong rows.
        SchemaError: they do not match their Avro files.
    """

    def __init__(
        self,
        declarations: Sequence[Declaration],
        kafka: KafkaSettings | None = None,
        retention_days: int = 0,
        is_deployed: IsDeployed = lambda _: False,
        *,
        late: Literal["declared", "drop"] = "declared",
    ) -> None:
        """Plan the declarations. See `fluvial.plan.record_keys` for ``is_deployed``; ``late`` applies to all pipelines."""
        self.declarations = tuple(declarations)
        self.kafka = kafka or KafkaSettings()
        planner = _Planner(self.declarations, self.kafka, retention_days, is_deployed)
        self.pipelines: tuple[Pipeline, ...] = planner.plan_all()
        if late == "drop":
            self.pipelines = tuple(replace(pipeline, late="drop") for pipeline in self.pipelines)
        self.event_topics: Mapping[str, Topic] = planner.event_topics
        self.notices = tuple(planner.notices)
        self.alerts = tuple(rule for declaration in declarations for rule in declaration.alerts)
        self._schemas = planner.schemas
        self.lookups = collect_lookups(self.declarations, self.pipelines)
        self._schemas |= {self.kafka.topic(lookup.topic): version_schema(lookup) for lookup in self.lookups.values()}
        check_rules(self.alerts, {p.name: (p.key, self._schemas[p.result_topic]) for p in self.pipelines})
        by_name = {p.name: p for p in self.pipelines}
        for rule in self.alerts:
            if rule.column:
                check_readable(by_name[rule.pipeline], f"alert rule {rule.name!r}")

    def select(self, names: str) -> tuple[Pipeline, ...]:
        """Return the named pipelines (comma separated; empty: all) and those that feed them.

        Raises:
            PipelineError: a name is unknown.
        """
        return select_pipelines(self.pipelines, names)

    def plans(self, names: str = "") -> dict[str, TopicPlan]:
        """Return how a worker that runs these pipelines (see `select`) processes each topic."""
        return plan_topics(self.select(names), self.alerts)

    def external_topics(self, names: str = "") -> tuple[Topic, ...]:
        """Return the event topics with a ``source`` that these pipelines (see `select`) read."""
        plans = self.plans(names)
        return tuple(topic for name, topic in self.event_topics.items() if topic.source and name in plans)

    @property
    def rekeys(self) -> tuple[Rekey, ...]:
        """What writes each rekeyed topic."""
        rekeys = {p.source: p.rekey for p in self.pipelines if p.rekey is not None}.values()
        return (*rekeys, *(rekey.join_input for rekey in rekeys if rekey.join))

    @cached_property
    def event_schemas(self) -> Mapping[str, dict[str, Any]]:
        """The Avro schema of every topic that a worker reads, by topic."""
        topics = dict.fromkeys([*self._windowed_topics, *self.event_topics])
        return {topic: self._schemas[topic] for topic in topics}

    @cached_property
    def result_schemas(self) -> Mapping[str, dict[str, Any]]:
        """The Avro schema of every result topic, by topic."""
        return {p.result_topic: self._schemas[p.result_topic] for p in self.pipelines}

    @cached_property
    def topics(self) -> tuple[KafkaTopic, ...]:
        """All topics: events, rekeyed, results, alerts if there are rules, late events, dead letters, and lookups."""
        topics = [
            KafkaTopic(name, "events" if name in self.event_topics else "rekeyed", schema)
            for name, schema in self.event_schemas.items()
        ]
        topics += [KafkaTopic(name, "results", schema) for name, schema in self.result_schemas.items()]
        topics += [KafkaTopic(self.kafka.topic(ALERTS_TOPIC), "alerts", load_schema(ALERT))] if self.alerts else []
        late = [KafkaTopic(name + LATE_SUFFIX, "late", load_schema(LATE_EVENT)) for name in self._windowed_topics]
        names = [topic.name for topic in topics]
        names += [name + SOURCE_SUFFIX for name, topic in self.event_topics.items() if topic.source]
        dead = [KafkaTopic(name + DEAD_LETTER_SUFFIX, "dead-letter", load_schema(DEAD_LETTER)) for name in names]
        lookups = [KafkaTopic(self.kafka.topic(t.topic), "lookup", version_schema(t)) for t in self.lookups.values()]
        return (*topics, *late, *dead, *lookups)

    @property
    def _windowed_topics(self) -> list[str]:
        """The topics in which events can be late: those of windows and of joins."""
        return list(dict.fromkeys(topic for p in self.pipelines for topic in p.copy_topics or (p.source,)))

    def schema_of(self, topic: str) -> dict[str, Any]:
        """Return the Avro schema of an event, rekeyed, result or lookup topic.

        Raises:
            SchemaError: the graph has no such topic.
        """
        topic = self.kafka.topic(topic)
        if topic not in self._schemas:
            raise SchemaError(f"no pipeline declares the events of {topic}", hint="declare a pipeline that reads it")
        return self._schemas[topic]


class _Planner:
    """Plans each pipeline after its source."""

    def __init__(
        self, declarations: Sequence[Declaration], kafka: KafkaSettings, retention_days: int, is_deployed: IsDeployed
    ) -> None:
        self.event_topics: dict[str, Topic] = {}
        self.schemas: dict[str, dict[str, Any]] = {}
        self.notices: list[str] = []
        self._kafka = kafka
        self._retention_days = retention_days
        self._is_deployed = is_deployed
        # By result topic.
        self._declared: dict[str, Pipeline] = {}
        self._directories: dict[str, Path] = {}
        self._planned: dict[str, Pipeline] = {}
        self._in_progress: list[str] = []
        self._declared_schemas = declared_schemas(declarations)
        for declaration in declarations:
            for pipeline in declaration.pipelines:
                self._add(pipeline, declaration.schema_dir)
        for declaration in declarations:
            for pipeline in declaration.pipelines:
                self._add_sources(pipeline, declaration.schema_dir)
        self._rekeys = self._declared_rekeys()

    def plan_all(self) -> tuple[Pipeline, ...]:
        """Return all pipelines, in the order of their declaration."""
        return tuple(self._plan(topic) for topic in self._declared)

    # --- what is declared

    def _add(self, pipeline: Pipeline, directory: Path) -> None:
        topic = self._kafka.topic(pipeline.result_topic)
        if topic != self._kafka.topic(f"fluvial.{pipeline.name}"):
            raise PipelineError(
                f"pipeline {pipeline.name}: topic_prefix is {pipeline.topic_prefix!r}",
                hint="remove it, and use the setting kafka.topic_prefix",
            )
        if topic in self._declared:
            raise PipelineError(
                f"two pipelines are named {pipeline.name}", hint="a pipeline's name is its table's: rename one"
            )
        self._declared[topic], self._directories[topic] = pipeline, directory

    def _add_sources(self, pipeline: Pipeline, directory: Path) -> None:
        """Add the pipelines that one reads, unless a declaration lists them."""
        for source in _origins(pipeline):
            if isinstance(source, Pipeline):
                listed = self._declared.get(self._kafka.topic(source.result_topic))
                # A module that is both imported and loaded as a file declares equal pipelines with other function objects.
                if listed is None or (listed != source and digest_of(listed) != digest_of(source)):
                    self._add(source, directory)
                    self._add_sources(source, directory)

    def _declared_rekeys(self) -> dict[str, Rekey]:
        """Return the rekeyings of all pipelines by topic, so that each reader of a topic knows who writes it."""
        rekeys: dict[str, Rekey] = {}
        for pipeline in self._declared.values():
            if pipeline.upstream and self._kafka.topic(pipeline.source) not in map(self._topic_of, pipeline.upstream):
                raise PipelineError(
                    f"pipeline {pipeline.name} reads {pipeline.source}, but its upstream writes {pipeline.upstream[0].topic}",
                    hint="make that topic its source, or remove upstream",
                )
            for rekey in pipeline.upstream:
                if rekeys.setdefault(self._topic_of(rekey), rekey) != rekey:
                    raise PipelineError(
                        f"two different Rekey declarations write {rekey.topic}", hint="give each a topic of its own"
                    )
        return rekeys

    def _topic_of(self, rekey: Rekey) -> str:
        return self._kafka.topic(rekey.topic)

    # --- pipelines

    def _plan(self, result_topic: str) -> Pipeline:
        if result_topic in self._in_progress:
            path = " ← ".join([*self._in_progress, result_topic])
            raise SchemaError(f"topic {result_topic} depends on itself: {path}", hint="correct the declarations")
        if result_topic not in self._planned:
            self._in_progress.append(result_topic)
            pipeline = self._connect(self._declared[result_topic])
            self._in_progress.pop()
            if self._retention_days and is_default(pipeline.table.retention_days):
                pipeline = replace(pipeline, table=replace(pipeline.table, retention_days=self._retention_days))
            self.schemas[result_topic] = result_schema(pipeline, self.schemas[pipeline.source])
            check_table(pipeline, self.schemas[result_topic])
            self.notices += describe_apparent_totals(pipeline)
            self._planned[result_topic] = pipeline
        return self._planned[result_topic]

    def _connect(self, declared: Pipeline) -> Pipeline:
        """Return a pipeline that reads a topic in which each of its keys has one partition."""
        if isinstance(declared.origin, Join):
            return self._read_join(declared, declared.origin)
        source = self._kafka.topic(declared.source)
        if source in self._rekeys:
            return self._read_copies(declared, self._plan_rekey(self._rekeys[source]))
        if source in self._declared:
            return self._read_rows(declared, self._plan(source))
        return self._read_events(declared, self._event_topic(source))

    def _read_events(self, declared: Pipeline, topic: Topic) -> Pipeline:
        if declared.event and declared.event != topic.event:
            raise SchemaError(
                f"topic {topic.name} is declared with {topic.event} and {declared.event}",
                hint="use one event type per topic",
            )
        if not is_default(declared.event_time) and declared.event_time != topic.event_time:
            raise PipelineError(
                f"pipeline {declared.name} has the event time {declared.event_time}, "
                f"but that of {topic.name} is {topic.event_time}",
                hint="a topic has one time field: state it in its Topic",
            )
        stated = declared.origin if isinstance(declared.origin, Topic) else topic
        pipeline = replace(declared, event=topic.event, event_time=topic.event_time)
        if is_default(declared.identity) and not _names_its_event(declared):
            has_time = (
                stated.identity_has_time if is_default(declared.identity_has_time) else declared.identity_has_time
            )
            pipeline = replace(pipeline, identity=stated.identity_choices, identity_has_time=has_time)
            scope = stated.identity_scope
        else:
            # Two devices can send the same sequence number at the same time.
            scope = stated.identity_scope if declared.identity_has_time else ()
        pipeline = self._bind(pipeline, topic.name, topic)
        is_in_place = topic.key in pipeline.key and pipeline.explode is None
        if pipeline.identity and not (is_in_place and _names_its_event(declared)):
            scope = tuple(name for name in scope if name not in (*pipeline.key, *pipeline.identity))
            pipeline = replace(pipeline, identity_scope=scope)
        if topic.key is not None and topic.key not in pipeline.key and (ordered := pipeline.named_aggregates.ordered()):
            self.notices.append(
                f"pipeline {pipeline.name}: {ordered[0]} treats all events of a key as one series of readings, but the key "
                f"lacks {topic.key}. If it covers several devices, compute {ordered[0]} for each, and combine them in a rollup"
            )
        return pipeline if is_in_place else self._repartition(pipeline, topic)

    def _read_rows(self, declared: Pipeline, source: Pipeline) -> Pipeline:
        pipeline = replace(declared, source=source.result_topic, origin=source)
        if pipeline.event_time != "window_start":
            raise PipelineError(
                f"pipeline {declared.name}: the time of the rows of {source.name} is window_start",
                hint="remove event_time",
            )
        check_readable(source, f"pipeline {declared.name}")
        check_nesting(pipeline, source)
        check_weights(pipeline, source)
        if isinstance(pipeline.aggregates, NamedAggregates):
            pipeline = replace(pipeline, aggregates=pipeline.aggregates.over_rows_of(source.named_aggregates))
        return self._repartition(self._bind(pipeline, source.result_topic, source), source)

    def _read_join(self, declared: Pipeline, join: Join) -> Pipeline:
        left, right = (self._event_topic(self._kafka.topic(side.name)).name for side in (join.left, join.right))
        # The pipeline is planned as if the joined events were in a topic, with the identity of the left ones.
        topic = replace(join.left, name=self._kafka.topic(declared.result_topic) + JOIN_SUFFIX)
        joined = self.schemas[topic.name] = joined_schema(join, self.schemas[left], self.schemas[right])
        pipeline = self._read_events(replace(declared, source=topic.name, origin=topic), replace(topic, key=None))
        copying = pipeline.upstream[0]
        assert copying.selection is not None
        planned = plan_join(join, (left, right), copying.selection, self.schemas[left], self.schemas[right])
        rekey = replace(copying, row_key=(), join=planned)
        self._add_rekeyed_topic(rekey)
        self.schemas[topic.name] = copies_schema(planned, joined, pipeline.name)
        check_rekey(rekey.join_input, self.schemas[topic.name])
        # The join has already waited for late events, and publishes the others in the order of their times.
        return replace(pipeline, upstream=(rekey,), lateness_ms=0)

    def _read_copies(self, declared: Pipeline, rekey: Rekey) -> Pipeline:
        where = f"pipeline {declared.name}"
        original = f"read {rekey.source} instead, without upstream: the planner repartitions it"
        if declared.explode is not None or not set(rekey.key) <= set(declared.key):
            problem = "explodes a list" if declared.explode else f"has a key without {', '.join(rekey.key)}"
            raise PipelineError(
                f"{where} {problem}, so its events are in several partitions of {rekey.topic}", hint=original
            )
        if declared.event and declared.event != rekey.event:
            raise SchemaError(
                f"topic {rekey.topic} is declared with {rekey.event} and {declared.event}",
                hint="use one event type per topic",
            )
        announced = rekey.event_time
        if not is_default(declared.event_time) and declared.event_time != announced:
            raise PipelineError(f"{where}: the time of {rekey.topic} is {announced}", hint="remove event_time")
        pipeline = replace(declared, source=rekey.topic, event=rekey.event, event_time=announced, upstream=(rekey,))
        return self._bind(pipeline, rekey.topic, None)

    def _bind(self, pipeline: Pipeline, source: str, origin: Topic | Pipeline | None) -> Pipeline:
        """Check a pipeline against the schema of a topic, and return it with the topic's full name."""
        pipeline = replace(pipeline, join=bind_lookups(pipeline, self.schemas[source]))
        check_fields(pipeline, self.schemas[source])
        self.notices += check_series(pipeline, self.schemas[source], origin)
        events = selected_schema(pipeline, self.schemas[source])
        integers = tuple(name for name in pipeline.key if field_kind(field_type(events, name, source)) == "integer")
        return replace(
            pipeline, source=source, origin=None, topic_prefix=self._kafka.topic_prefix, integer_keys=integers
        )

    def _repartition(self, selection: Pipeline, source: Topic | Pipeline) -> Pipeline:
        """Return a pipeline that reads copies of what it selects from its source."""
        origin = source if isinstance(source, Topic) else None
        rekey = Rekey(
            source=selection.source,
            topic=selection.repartition_topic,
            event=f"fluvial.repartition.{selection.name}",
            fields=copied_fields(selection, self.schemas[selection.source]) if selection.join else selection.fields,
            key=tuple(name for name in selection.key if name not in selection.fields_after_join),
            selection=selection,
            origin=origin,
            row_key=source.key if isinstance(source, Pipeline) else None,
            preview_ms=preview_interval(selection, source) if isinstance(source, Pipeline) else 0,
        )
        self._add_rekeyed_topic(rekey)
        # The items of one event are no repetitions of each other.
        items = ("upstream_index",) if selection.explode is not None and selection.identity and origin else ()
        return replace(
            selection,
            source=rekey.topic,
            event=rekey.event,
            upstream=(rekey,),
            # Functions follow the join, which happens where the windows are.
            where=selection.where if selection.join else None,
            computed=selection.computed if selection.join else (),
            explode=None,
            identity_scope=(*selection.identity_scope, *items),
        )

    # --- topics

    def _plan_rekey(self, declared: Rekey) -> Rekey:
        source = self._kafka.topic(declared.source)
        if source in self._rekeys:
            raise PipelineError(
                f"{declared.topic} is rekeyed from {declared.source}, which is rekeyed itself",
                hint=f"copy from {self._rekeys[source].source}",
            )
        origin = row_key = None
        if source in self._declared:
            check_readable(self._plan(source), f"the Rekey to {declared.topic}")
            row_key = self._plan(source).key
        else:
            origin = self._event_topic(source)
        rekey = replace(declared, source=source, topic=self._topic_of(declared), origin=origin, row_key=row_key)
        self._add_rekeyed_topic(rekey)
        return rekey

    def _add_rekeyed_topic(self, rekey: Rekey) -> None:
        if rekey.topic in self._declared:
            raise PipelineError(f"{rekey.topic} is a rekeyed topic and a result topic", hint="rename one")
        self.schemas[rekey.topic] = rekeyed_schema(rekey, self.schemas[rekey.source])
        check_rekey(rekey, self.schemas[rekey.topic])

    def _event_topic(self, name: str) -> Topic:
        if name not in self.event_topics:
            self.event_topics[name] = self._plan_event_topic(name)
        return self.event_topics[name]

    def _plan_event_topic(self, name: str) -> Topic:
        readers = [p for p in self._declared.values() if self._kafka.topic(p.source) == name]
        without_topic = [p for p in readers if _names_its_event(p)]
        statements = self._statements(name, without_topic)
        if not statements and not without_topic:
            known = ", ".join(sorted({*self.event_topics, *(topic.name for topic in SHIPPED_TOPICS)}))
            raise SchemaError(
                f"no Topic declares the events of {name}",
                hint=f'use source=Topic("{name}", event=…, key=…), another Pipeline, or one of {known}',
            )
        if statements:
            topic, directory = statements[0]
        else:
            first = without_topic[0]
            topic = Topic(name, first.event, None, first.event_time)
            directory = self._directories[self._kafka.topic(first.result_topic)]
        schema = self.schemas[name] = self._load_event(topic.event, directory)
        for statement in [statement for statement, _ in statements] or [topic]:
            check_topic(statement, schema)
        key = topic.key
        # A Topic of the user's own settles the key.
        if without_topic and all(statement in SHIPPED_TOPICS for statement, _ in statements):
            deciding = [p for p in readers if _names_its_event(p) or key in p.key]
            fields = [field["name"] for field in schema["fields"]]
            choice = choose_record_key(name, key, deciding, fields, self._is_deployed)
            key = choice.field
            self.notices += [choice.notice] if choice.notice else []
        source = next((statement.source for statement, _ in statements if statement.source), None)
        if source is not None:
            check_source(name, source, schema)
        return replace(topic, name=name, key=key, source=source)

    def _statements(self, name: str, without_topic: Sequence[Pipeline]) -> list[tuple[Topic, Path]]:
        """Return the declarations of a topic, each with the directory of its schemas.

        Raises:
            PipelineError: they contradict each other.
        """
        statements = [
            (origin, self._directories[result_topic])
            for result_topic, pipeline in self._declared.items()
            for origin in _origins(pipeline)
            if isinstance(origin, Topic) and self._kafka.topic(origin.name) == name
        ]
        if not statements:
            statements = [
                (topic, SCHEMA_DIR)
                for topic in SHIPPED_TOPICS
                if self._kafka.topic(topic.name) == name and all(p.event == topic.event for p in without_topic)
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

    def _load_event(self, event: str, directory: Path) -> dict[str, Any]:
        """Return an event's schema: a declared one, or from the directory of its declaration, or else of another one."""
        if event in self._declared_schemas:
            return self._declared_schemas[event]
        directories = (directory, *self._directories.values(), SCHEMA_DIR)
        return load_schema(event, next((d for d in directories if has_schema(event, d)), directory))


def _origins(pipeline: Pipeline) -> Iterator[Topic | Pipeline]:
    """Yield the declarations that a pipeline reads, directly or through a `Rekey`."""
    for origin in (pipeline.origin, *(rekey.origin for rekey in pipeline.upstream)):
        if isinstance(origin, Join):
            yield from (origin.left, origin.right)
        elif origin is not None:
            yield origin


def _names_its_event(pipeline: Pipeline) -> bool:
    """Return whether a pipeline describes its source itself, with ``event=``. It then inherits nothing from a `Topic`."""
    # Declarations of version 0.1 may be copies of a shipped pipeline, made with `dataclasses.replace`.
    has_own_topic = pipeline.origin is not None and not any(pipeline.origin is topic for topic in SHIPPED_TOPICS)
    return bool(pipeline.event) and not is_default(pipeline.event) and not has_own_topic
