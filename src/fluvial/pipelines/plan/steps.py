"""The steps of pipelines."""

from dataclasses import dataclass
from functools import cached_property

from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.plan.descriptions import describe_pipeline
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.steps import Step


def reader_of(rekey: PlannedRekey) -> str:
    """Return the name under which rebuilds of these copies are recorded."""
    return rekey.topic if rekey.selection is None else rekey.selection.name


@dataclass(frozen=True)
class WindowStep(Step):
    """Aggregates the events of a pipeline."""

    operator = "fluvial.pipelines.operators.windows.operator:WindowOperator"
    pipeline: PlannedPipeline

    @property
    def name(self) -> str:
        return self.pipeline.name

    @property
    def output_topics(self) -> tuple[str, ...]:
        return (self.pipeline.result_topic,)

    @property
    def windowed_pipeline(self) -> PipelineOutline:
        return self.pipeline

    @property
    def exclusive_names(self) -> tuple[str, ...]:
        return (f"rekey:{self.pipeline.repartition_topic}",)

    def describe(self) -> dict[str, str]:
        return dict(self._description)

    @cached_property
    def _description(self) -> dict[str, str]:
        """Every checkpoint of every partition stores it."""
        return describe_pipeline(self.pipeline)

    @property
    def forwards(self) -> tuple[PlannedRekey, ...]:
        """What copies its final rows."""
        return tuple(step.rekey for step in self.followers if isinstance(step, CopyRowsStep))

    @property
    def rules(self) -> tuple[AlertRule, ...]:
        """The alert rules on its rows."""
        return tuple(step.rule for step in self.followers if isinstance(step, AlertStep))


@dataclass(frozen=True)
class AlertStep(Step):
    """Evaluates a rule over the rows of the `WindowStep` that it follows."""

    operator = "fluvial.pipelines.operators.alerts.operator:AlertOperator"
    rule: AlertRule

    @property
    def name(self) -> str:
        return f"alert:{self.rule.name}"

    @property
    def owner(self) -> str:
        return self.rule.pipeline

    @property
    def rule_names(self) -> tuple[str, ...]:
        return (self.rule.name,)


@dataclass(frozen=True)
class CopyStep(Step):
    """Publishes to a rekeyed topic."""

    rekey: PlannedRekey

    @property
    def name(self) -> str:
        return f"rekey:{self.rekey.topic}"

    @property
    def owner(self) -> str:
        return reader_of(self.rekey)

    @property
    def output_topics(self) -> tuple[str, ...]:
        return (self.rekey.topic,)

    @property
    def rekeyed_topics(self) -> tuple[str, ...]:
        return self.output_topics


class CopyRowsStep(CopyStep):
    """Copies the final rows of the `WindowStep` that it follows, for a rollup."""

    operator = "fluvial.pipelines.operators.copy.repartition:RowRepartition"


class CopyEventsStep(CopyStep):
    """Copies events, for a pipeline whose key is not the record key."""

    operator = "fluvial.pipelines.operators.copy.repartition:EventRepartition"

    @property
    def exclusive_names(self) -> tuple[str, ...]:
        return (self.owner,)


@dataclass(frozen=True)
class JoinInputStep(CopyEventsStep):
    """Copies one side of a join to the topic of both sides. ``joining`` is what reads that topic."""

    operator = "fluvial.pipelines.operators.join.inputs:JoinInput"
    joining: PlannedRekey


@dataclass(frozen=True)
class JoinStep(CopyEventsStep):
    """Joins the copies of both sides, and publishes the joined events for ``pipeline``."""

    operator = "fluvial.pipelines.operators.join.operator:JoinOperator"
    joins_sides = True
    pipeline: PlannedPipeline


@dataclass(frozen=True, slots=True)
class PipelineWorkload:
    """The pipelines that a worker runs, and all alert rules: the input of the passes that place steps."""

    pipelines: tuple[PlannedPipeline, ...]
    rules: tuple[AlertRule, ...]

    @property
    def rekeys(self) -> tuple[PlannedRekey, ...]:
        """What writes the sources of its pipelines, each once."""
        return tuple({pipeline.source: pipeline.rekey for pipeline in self.pipelines if pipeline.rekey}.values())
