"""The part of a catalog that the engine of pipelines has planned."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from fluvial.base.facets import Facet
from fluvial.stream_apps.plan.outlines import LookupOutline, PipelineOutline, RekeyOutline, RuleOutline, UnitOutline
from fluvial.stream_apps.plan.results import ResultTable

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.drafts import Placement
    from fluvial.stream_apps.plan.plans import TopicPlan


@dataclass(frozen=True)
class EngineGraph:
    """The engine's part of a catalog. This class is the empty one, of an application that has only SQL.

    Attributes:
        pipelines: in the order of their declaration.
        rekeys: what writes each rekeyed topic.
        lookups: by name.
        alerts: the alert rules.
    """

    pipelines: tuple[PipelineOutline, ...] = ()
    rekeys: tuple[RekeyOutline, ...] = ()
    lookups: Mapping[str, LookupOutline] = field(default_factory=dict)
    alerts: tuple[RuleOutline, ...] = ()

    def load_facet[FacetT: Facet](self, kind: type[FacetT]) -> FacetT:
        """See `Catalog.load_facet`."""
        return kind()

    def list_results(self, schemas: Mapping[str, Mapping[str, Any]]) -> Sequence[ResultTable]:
        """Return the table of each pipeline. ``schemas`` are by topic."""
        return ()

    def place_steps(self, pipelines: Sequence[PipelineOutline]) -> Iterable["Placement"]:
        """Return the steps that compute some of its pipelines, in the order in which they run."""
        return ()

    def list_units(self, pipelines: Sequence[PipelineOutline]) -> Mapping[str, UnitOutline]:
        """Return the units of some of its pipelines by name, each after those that it reads."""
        return {}

    def list_digests(
        self, plans: Mapping[str, "TopicPlan"], partitions: Mapping[str, int]
    ) -> Iterable[tuple[str, str]]:
        """Return the name of each unit with each digest that workers may write for it."""
        return ()

    def corrects_alerts(self, plan: "TopicPlan", pipeline: PipelineOutline) -> bool:
        """Return whether workers correct a pipeline's alerts from its table, by records in its source."""
        return False

    def closes_silent_keys(self, plan: "TopicPlan", pipeline: PipelineOutline) -> bool:
        """Return whether workers publish ticks to a pipeline's source."""
        return False
