"""The planning of pipelines."""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.pipelines.plan.drafts import PipelineGraphDraft, pipelines_of
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.planner import GRAPH_PASSES
from fluvial.pipelines.shipped import DECLARATION
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.topics import SHIPPED_TABLES
from fluvial.stream_apps.plan.drafts import GraphDraft, IsDeployed, Late
from fluvial.stream_apps.plan.engine import PlanFacet
from fluvial.stream_apps.plan.graph import Catalog


class PipelinePlanning(PlanFacet):
    """See `PlanFacet`."""

    def plan(
        self,
        declarations: Sequence[Declaration],
        kafka: KafkaSettings,
        retention_days: int,
        is_deployed: IsDeployed,
        late: Late,
    ) -> GraphDraft:
        graph = PipelineGraphDraft(declarations, kafka, retention_days, is_deployed=is_deployed)
        for run_pass in GRAPH_PASSES:
            run_pass(graph)
        if late == "drop":
            graph.planned = {topic: replace(pipeline, late="drop") for topic, pipeline in graph.planned.items()}
        return graph

    def find_shipped(self) -> Declaration:
        return DECLARATION

    def list_shipped_names(self, declarations: Sequence[Declaration]) -> set[str]:
        declared = [pipeline for declaration in declarations for pipeline in declaration.pipelines]
        return {pipeline.name for pipeline in DECLARATION.pipelines if pipeline in declared}

    def have_same_pipelines(self, one: Declaration, other: Declaration) -> bool:
        has_same_tables = [p.table for p in pipelines_of(one)] == [p.table for p in pipelines_of(other)]
        return has_same_tables and digest_of(one.pipelines) == digest_of(other.pipelines)

    def try_user_code(self, catalog: Catalog) -> None:
        if pipelines := [p for p in graph_of(catalog).pipelines if p.name not in SHIPPED_TABLES and _has_user_code(p)]:
            from fluvial.pipelines.tasks.warm_up import try_pipelines  # takes seconds to import

            try_pipelines(catalog, pipelines)


def _has_user_code(pipeline: PlannedPipeline) -> bool:
    selection = pipeline.rekey.selection if pipeline.rekey and pipeline.rekey.selection else pipeline
    has_functions = selection.where is not None or bool(selection.computed or selection.filters)
    return has_functions or not all(part.is_built_in for part in pipeline.named_aggregates.parts())


FACET = PipelinePlanning()
