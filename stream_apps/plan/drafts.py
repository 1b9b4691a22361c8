"""The unfinished plan, which the passes of `fluvial.stream_apps.plan.planner` read and complete."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.opaque import Pipeline
from fluvial.stream_apps.declare.sql.definitions import Macro, SavedQuery, SqlTable, View
from fluvial.stream_apps.declare.sql.functions import Function
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.engine_graph import EngineGraph
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.plan.views.planned import PlannedView

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.views.references import Reference  # loads DuckDB


# Returns whether `fluvial init` has created a pipeline without a repartition; None if that cannot be found out.
IsDeployed = Callable[[Pipeline], bool | None]
# What becomes of late events in all pipelines.
Late = Literal["declared", "drop"]


@dataclass(slots=True)
class GraphDraft:
    """The arguments of a `Catalog`, and what the passes have derived so far. Topics have their full names.

    The engine of pipelines extends it, and overrides the members from `engine` on.

    Attributes:
        schemas: the Avro schema of each topic.
        notices: each warning, with the names of the tables, views or pipelines that it is about.
    """

    declarations: Sequence[Declaration]
    kafka: KafkaSettings
    retention_days: int
    event_topics: dict[str, Topic] = field(default_factory=dict)
    schemas: dict[str, dict[str, Any]] = field(default_factory=dict)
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
    def engine(self) -> EngineGraph:
        """The engine's part of the catalog. It is complete before views are planned, apart from the alert rules."""
        return EngineGraph()

    def describe_reserved_names(self) -> dict[str, str]:
        """Return the names that tables and views cannot have, in lower case, each with words for what has it."""
        return {}

    def translate_name(self, reference: "Reference", add_topic: Callable[[str], SqlTable]) -> "PipelineQuery | None":
        """Return the query of a pipeline that a view reads; None if the engine does not know the name.

        ``add_topic`` returns the table of an event topic.

        Raises:
            PipelineError: views cannot read what it names.
        """
        return None


class PipelineQuery(NamedTuple):
    """A pipeline as a view, and a hint for each column that this lacks, by its name in lower case."""

    view: View
    missing_hints: dict[str, str]


@dataclass(frozen=True, slots=True)
class Workload:
    """The part of a catalog that a worker runs: the input of the passes that place steps."""

    engine: EngineGraph = field(default_factory=EngineGraph)
    pipelines: Sequence[PipelineOutline] = ()
    views: Sequence[PlannedView] = ()
    # Each with the time field of its topic.
    tables: Sequence[tuple[SqlTable, str]] = ()


@dataclass(frozen=True, slots=True)
class Placement:
    """A step, the topic on whose partitions it runs, and the field with the time of that topic's events."""

    topic: str
    event_time: str
    step: Step
