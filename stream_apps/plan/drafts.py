"""The unfinished plan, which the passes of `fluvial.stream_apps.plan.planner` read and complete."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fluvial.errors import PipelineError
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.declare.joins import Join
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.plan.checks import check_rekey
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.record_keys import IsDeployed
from fluvial.pipelines.plan.row_schemas import rekeyed_schema
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.defaults import is_default
from fluvial.stream_apps.declare.sql.definitions import Macro, SavedQuery, SqlTable
from fluvial.stream_apps.declare.sql.functions import Function
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS, Topic
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.plan.views.planned import PlannedView


@dataclass(slots=True)
class GraphDraft:
    """The arguments of a `Catalog`, and what the passes have derived so far. Topics have their full names.

    Attributes:
        declared: all pipelines by result topic, in the order of their declaration.
        directories: the directory of each one's Avro files, by result topic.
        rekeys: the declared writers of rekeyed topics, by topic.
        order: the result topics, each after the one that its pipeline reads.
        schemas: the Avro schema of each topic.
        planned: the finished pipelines by result topic.
        notices: each warning, with the names of the tables, views or pipelines that it is about.
    """

    declarations: Sequence[Declaration]
    kafka: KafkaSettings
    retention_days: int
    is_deployed: IsDeployed
    declared: dict[str, Pipeline] = field(default_factory=dict)
    directories: dict[str, Path] = field(default_factory=dict)
    rekeys: dict[str, Rekey] = field(default_factory=dict)
    order: list[str] = field(default_factory=list)
    event_topics: dict[str, Topic] = field(default_factory=dict)
    schemas: dict[str, dict[str, Any]] = field(default_factory=dict)
    planned: dict[str, PlannedPipeline] = field(default_factory=dict)
    lookups: dict[str, Lookup] = field(default_factory=dict)
    alerts: dict[str, AlertRule] = field(default_factory=dict)
    notices: dict[str, set[str]] = field(default_factory=dict)
    tables: dict[str, SqlTable] = field(default_factory=dict)
    functions: dict[str, Function[..., Any]] = field(default_factory=dict)
    views: dict[str, PlannedView] = field(default_factory=dict)
    saved_views: dict[str, SavedQuery] = field(default_factory=dict)
    macros: dict[str, Macro] = field(default_factory=dict)

    def add_notices(self, names: Sequence[str], notices: Iterable[str]) -> None:
        """Warn about some tables, views or pipelines."""
        for notice in notices:
            self.notices.setdefault(notice, set()).update(names)

    @property
    def pipelines(self) -> tuple[PlannedPipeline, ...]:
        """All pipelines in the order of their declaration, once they are planned."""
        return tuple(self.planned[topic] for topic in self.declared)

    def find_input(self, pipeline: Pipeline) -> str:
        """Return the event or result topic that a pipeline reads, directly or through a declared `Rekey`."""
        source = self.kafka.topic(pipeline.source)
        return self.kafka.topic(self.rekeys[source].source) if source in self.rekeys else source

    def add_rekeyed_topic(self, rekey: PlannedRekey) -> None:
        """Derive and check the schema of the topic that ``rekey`` writes."""
        if rekey.topic in self.declared:
            raise PipelineError(f"{rekey.topic} is a rekeyed topic and a result topic", hint="rename one")
        self.schemas[rekey.topic] = rekeyed_schema(rekey, self.schemas[rekey.source])
        check_rekey(rekey, self.schemas[rekey.topic])


@dataclass(slots=True)
class PipelineDraft:
    """One pipeline on its way through the passes.

    Attributes:
        declared: what the user wrote.
        pipeline: what the passes have made of it so far.
        source: the topic or pipeline that it reads; None for the copies of a declared `Rekey`.
    """

    declared: Pipeline
    pipeline: PlannedPipeline
    source: Topic | PlannedPipeline | None = None

    @property
    def is_in_place(self) -> bool:
        """Whether its source has all events of a key in one partition."""
        if isinstance(self.source, Topic):
            return self.source.key in self.declared.key and self.declared.explode is None
        return self.source is None


@dataclass(frozen=True, slots=True)
class Workload:
    """The part of a catalog that a worker runs: the input of the passes that place steps."""

    pipelines: tuple[PlannedPipeline, ...]
    rules: tuple[AlertRule, ...]
    views: tuple[PlannedView, ...] = ()
    # Each with the time field of its topic.
    tables: tuple[tuple[SqlTable, str], ...] = ()

    @property
    def rekeys(self) -> tuple[PlannedRekey, ...]:
        """What writes the sources of its pipelines, each once."""
        return tuple({pipeline.source: pipeline.rekey for pipeline in self.pipelines if pipeline.rekey}.values())


@dataclass(frozen=True, slots=True)
class Placement:
    """A step, the topic on whose partitions it runs, and the field with the time of that topic's events."""

    topic: str
    event_time: str
    step: Step


def sources_of(pipeline: Pipeline) -> Iterator[Topic | Pipeline]:
    """Yield the declarations that a pipeline reads, directly or through a `Rekey`."""
    for origin in (pipeline.origin, *(rekey.origin for rekey in pipeline.upstream)):
        if isinstance(origin, Join):
            yield from (origin.left, origin.right)
        elif origin is not None:
            yield origin


def names_its_event(pipeline: Pipeline) -> bool:
    """Return whether a pipeline describes its source itself, with ``event=``. It then inherits nothing from a `Topic`."""
    # Declarations may be copies of a shipped pipeline, made with `dataclasses.replace`.
    has_own_topic = pipeline.origin is not None and not any(pipeline.origin is topic for topic in SHIPPED_TOPICS)
    return bool(pipeline.event) and not is_default(pipeline.event) and not has_own_topic
