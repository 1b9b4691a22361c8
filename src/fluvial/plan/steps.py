"""Steps: what a worker runs on each partition of a topic. A step is data, and names the operator that executes it."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

from fluvial.declare.alert_rules import AlertRule
from fluvial.plan.planned import PlannedPipeline, PlannedRekey


def reader_of(rekey: PlannedRekey) -> str:
    """Return the name under which rebuilds of these copies are recorded."""
    return rekey.topic if rekey.selection is None else rekey.selection.name


@dataclass(frozen=True)
class Step(ABC):
    """One unit of work with a state of its own.

    Attributes:
        operator: the class that executes it, as ``module:Class`` below `fluvial.stream_apps.operators`. It is a name, so that
            planning loads no engine, and a worker only those that it runs.
        followers: the steps that read its rows in the same partition.
    """

    operator: ClassVar[str]
    followers: tuple["Step", ...] = field(default=(), kw_only=True)

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of its state in checkpoints. It is unique within the topic, and must not change between releases."""

    @property
    def owner(self) -> str:
        """The table or topic whose rebuild replaces its state. The ledger counts its records under this name."""
        return self.name

    @property
    def output_topics(self) -> tuple[str, ...]:
        """The topics to which it publishes, apart from those for late events, dead letters and alerts.

        Naming one here does not create it: it must be among the `Catalog.topics`.
        """
        return ()

    @property
    def can_skip_records(self) -> bool:
        """Whether its results after a gap in the topic are those of the remaining records."""
        return True

    @property
    def exclusive_names(self) -> tuple[str, ...]:
        """The names that its state would have if its owner were repartitioned differently. Such a state needs a rebuild."""
        return ()


@dataclass(frozen=True)
class WindowStep(Step):
    """Aggregates the events of a pipeline."""

    operator = "windows.operator:WindowOperator"
    pipeline: PlannedPipeline

    @property
    def name(self) -> str:
        return self.pipeline.name

    @property
    def output_topics(self) -> tuple[str, ...]:
        return (self.pipeline.result_topic,)

    @property
    def exclusive_names(self) -> tuple[str, ...]:
        return (f"rekey:{self.pipeline.repartition_topic}",)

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

    operator = "alerts.operator:AlertOperator"
    rule: AlertRule

    @property
    def name(self) -> str:
        return f"alert:{self.rule.name}"

    @property
    def owner(self) -> str:
        return self.rule.pipeline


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


class CopyRowsStep(CopyStep):
    """Copies the final rows of the `WindowStep` that it follows, for a rollup."""

    operator = "copy.repartition:RowRepartition"


class CopyEventsStep(CopyStep):
    """Copies events, for a pipeline whose key is not the record key."""

    operator = "copy.repartition:EventRepartition"

    @property
    def exclusive_names(self) -> tuple[str, ...]:
        return (self.owner,)


@dataclass(frozen=True)
class JoinInputStep(CopyEventsStep):
    """Copies one side of a join to the topic of both sides. ``joining`` is what reads that topic."""

    operator = "join.inputs:JoinInput"
    joining: PlannedRekey


@dataclass(frozen=True)
class JoinStep(CopyEventsStep):
    """Joins the copies of both sides, and publishes the joined events for ``pipeline``."""

    operator = "join.operator:JoinOperator"
    pipeline: PlannedPipeline
