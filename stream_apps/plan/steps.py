"""Steps: what a worker runs on each partition of a topic. A step is data, and names the operator that executes it."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

from fluvial.stream_apps.plan.outlines import PipelineOutline


@dataclass(frozen=True)
class Step(ABC):
    """One unit of work with a state of its own.

    Attributes:
        operator: the class that executes it, as ``module:Class`` below `fluvial.stream_apps`. It is a name, so that
            planning loads no engine, and a worker only those that it runs.
        graph: likewise the `Graph` that computes it together with other steps, if there is one.
        needs_ticks: whether the time of an event topic must advance for it without events.
        flushes_rows: False if a flush of its operator takes hardly any time, so that it needs no thread.
        can_be_isolated: whether a worker may pause it, or run it apart from the other steps. It must have no followers.
        joins_sides: whether its topic has the copies of both sides of a join.
        followers: the steps that read its rows in the same partition.
    """

    operator: ClassVar[str]
    graph: ClassVar[str | None] = None
    needs_ticks: ClassVar[bool] = True
    flushes_rows: ClassVar[bool] = True
    can_be_isolated: ClassVar[bool] = False
    joins_sides: ClassVar[bool] = False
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
    def source(self) -> str | None:
        """The name of an earlier step of the topic whose work it repeats, unless both are at the same offset."""
        return None

    @property
    def upstream_names(self) -> tuple[str, ...]:
        """The steps whose results it reads, and computes itself if they are not at its offset."""
        return ()

    def choose_operator(self) -> str:
        """Return ``operator``, or a class that also continues the state of an earlier plan."""
        return self.operator

    @property
    def output_topics(self) -> tuple[str, ...]:
        """The topics to which it publishes, apart from those for late events, dead letters and alerts.

        Naming one here does not create it: it must be among the `Catalog.topics`.
        """
        return ()

    @property
    def rekeyed_topics(self) -> tuple[str, ...]:
        """The `output_topics` to which it copies events or rows with another record key."""
        return ()

    @property
    def windowed_pipeline(self) -> PipelineOutline | None:
        """The pipeline whose windows it computes."""
        return None

    @property
    def rule_names(self) -> tuple[str, ...]:
        """The alert rules that it evaluates over the rows of a pipeline."""
        return ()

    @property
    def can_skip_records(self) -> bool:
        """Whether its results after a gap in the topic are those of the remaining records."""
        return True

    @property
    def exclusive_names(self) -> tuple[str, ...]:
        """The names that its state would have if its owner were repartitioned differently. Such a state needs a rebuild."""
        return ()

    def describe(self) -> dict[str, str]:
        """Return a text for each part of its declaration. Checkpoints store these, so that a plan can name what has changed."""
        return {}
