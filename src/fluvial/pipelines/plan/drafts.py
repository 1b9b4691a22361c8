"""The unfinished plan of pipelines, which the passes of `fluvial.pipelines.plan.planner` read and complete."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from fluvial.errors import PipelineError
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.declare.joins import Join
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.declare.pipelines import Pipeline, Rekey
from fluvial.pipelines.plan.checks import check_rekey
from fluvial.pipelines.plan.graph import PipelineGraph
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.row_schemas import rekeyed_schema
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.defaults import is_default
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS, Topic
from fluvial.stream_apps.plan.drafts import GraphDraft, IsDeployed, PipelineQuery

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.views.references import Reference


@dataclass(slots=True, kw_only=True)
class PipelineGraphDraft(GraphDraft):
    """A `GraphDraft` with pipelines.

    Attributes:
        declared: all pipelines by result topic, in the order of their declaration.
        directories: the directory of each one's Avro files, by result topic.
        rekeys: the declared writers of rekeyed topics, by topic.
        order: the result topics, each after the one that its pipeline reads.
        planned: the finished pipelines by result topic.
    """

    is_deployed: IsDeployed
    declared: dict[str, Pipeline] = field(default_factory=dict)
    directories: dict[str, Path] = field(default_factory=dict)
    rekeys: dict[str, Rekey] = field(default_factory=dict)
    order: list[str] = field(default_factory=list)
    planned: dict[str, PlannedPipeline] = field(default_factory=dict)
    lookups: dict[str, Lookup] = field(default_factory=dict)
    alerts: dict[str, AlertRule] = field(default_factory=dict)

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

    @property
    def engine(self) -> PipelineGraph:
        return PipelineGraph.of(self.pipelines, self.lookups, self.alerts.values())

    def describe_reserved_names(self) -> dict[str, str]:
        owners = {pipeline.name.lower(): "a pipeline" for pipeline in self.declared.values()}
        owners |= {lookup.name.lower(): "a lookup" for pipeline in self.declared.values() for lookup in pipeline.join}
        return owners | {lookup.name.lower(): "a lookup" for one in self.declarations for lookup in one.lookups}

    def translate_name(self, reference: "Reference", add_topic: Callable[[str], SqlTable]) -> PipelineQuery | None:
        from fluvial.pipelines.bridge import translate_name  # loads DuckDB

        return translate_name(self, reference, add_topic)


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


def pipelines_of(declaration: Declaration) -> list[Pipeline]:
    """Return the pipelines of a declaration, which only knows their base class."""
    return [pipeline for pipeline in declaration.pipelines if isinstance(pipeline, Pipeline)]
