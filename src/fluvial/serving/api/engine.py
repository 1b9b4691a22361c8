"""What the engine of pipelines adds to the API's description of the declarations."""

from collections.abc import Collection, Sequence

from fluvial.base.facets import Facet
from fluvial.serving.api.declared_tables import DeclaredTable
from fluvial.serving.api.graph_nodes import GraphNode
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline


class ApiFacet(Facet):
    """See `Facet`."""

    layer = "api"

    def describe_tables(
        self, pipelines: Sequence[PipelineOutline], device_tables: Collection[str]
    ) -> list[DeclaredTable]:
        """Return the tables of some pipelines, in their order."""
        return []

    def list_nodes(self, catalog: Catalog, pipelines: Sequence[PipelineOutline]) -> list[GraphNode]:
        """Return the nodes of some pipelines, each after those of its inputs that are no pipelines."""
        return []

    def list_rule_nodes(self, catalog: Catalog, pipelines: Sequence[PipelineOutline]) -> list[GraphNode]:
        """Return the nodes of their alert rules."""
        return []
