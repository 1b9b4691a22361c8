"""What pipelines add to the API's description of the declarations."""

from collections.abc import Collection, Sequence

from fluvial.pipelines.plan.planned import as_planned
from fluvial.pipelines.serving.declared_graph import list_nodes, list_rule_nodes
from fluvial.pipelines.serving.declared_tables import describe_declared_tables
from fluvial.serving.api.declared_tables import DeclaredTable
from fluvial.serving.api.engine import ApiFacet
from fluvial.serving.api.graph_nodes import GraphNode
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline


class PipelineDescriptions(ApiFacet):
    """See `ApiFacet`."""

    def describe_tables(
        self, pipelines: Sequence[PipelineOutline], device_tables: Collection[str]
    ) -> list[DeclaredTable]:
        return describe_declared_tables([as_planned(pipeline) for pipeline in pipelines], device_tables)

    def list_nodes(self, catalog: Catalog, pipelines: Sequence[PipelineOutline]) -> list[GraphNode]:
        return [node for pipeline in pipelines for node in list_nodes(as_planned(pipeline), catalog)]

    def list_rule_nodes(self, catalog: Catalog, pipelines: Sequence[PipelineOutline]) -> list[GraphNode]:
        return list_rule_nodes(catalog, pipelines)


FACET = PipelineDescriptions()
