"""What the engine of pipelines adds to planning."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fluvial.base.facets import Facet
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.drafts import GraphDraft, IsDeployed, Late
from fluvial.stream_apps.plan.planner import GRAPH_PASSES

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.graph import Catalog


class PlanFacet(Facet):
    """See `Facet`."""

    layer = "plan"

    def plan(
        self,
        declarations: Sequence[Declaration],
        kafka: KafkaSettings,
        retention_days: int,
        is_deployed: IsDeployed,
        late: Late,
    ) -> GraphDraft:
        """Run all passes over the arguments of a `Catalog`."""
        graph = GraphDraft(declarations, kafka, retention_days)
        for run_pass in GRAPH_PASSES:
            run_pass(graph)
        return graph

    def find_shipped(self) -> Declaration | None:
        """Return the declaration of the shipped pipelines."""
        return None

    def list_shipped_names(self, declarations: Sequence[Declaration]) -> set[str]:
        """Return the shipped pipelines that some declarations have unchanged."""
        return set()

    def have_same_pipelines(self, one: Declaration, other: Declaration) -> bool:
        """Return whether two declarations have the same pipelines, although their functions may be other objects."""
        return one.pipelines == other.pipelines

    def try_user_code(self, catalog: "Catalog") -> None:
        """Run the functions and aggregate classes of users' pipelines on generated events."""
