"""The passes for declarations with pipelines, in their order; see `fluvial.stream_apps.plan.planner`."""

from collections.abc import Callable

from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.passes.bind_fields import bind_fields
from fluvial.pipelines.plan.passes.check_series import check_series
from fluvial.pipelines.plan.passes.check_table_readers import check_table_readers
from fluvial.pipelines.plan.passes.collect_alerts import collect_alerts
from fluvial.pipelines.plan.passes.collect_lookups import collect_lookups
from fluvial.pipelines.plan.passes.collect_pipelines import collect_pipelines
from fluvial.pipelines.plan.passes.derive_rows import derive_rows
from fluvial.pipelines.plan.passes.inherit_identity import inherit_identity
from fluvial.pipelines.plan.passes.join_streams import join_streams
from fluvial.pipelines.plan.passes.order_pipelines import order_pipelines
from fluvial.pipelines.plan.passes.repartition import repartition
from fluvial.pipelines.plan.passes.resolve_source import resolve_source
from fluvial.pipelines.plan.passes.resolve_topics import resolve_topics
from fluvial.pipelines.plan.passes.roll_up import roll_up
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.plan.collect_tables import collect_tables
from fluvial.stream_apps.plan.views.passes.collect_functions import collect_functions
from fluvial.stream_apps.plan.views.passes.derive_view_rows import derive_view_rows
from fluvial.stream_apps.plan.views.passes.plan_views import plan_views

PIPELINE_PASSES = (
    resolve_source,
    inherit_identity,
    roll_up,
    bind_fields,
    check_series,
    repartition,
    join_streams,
    derive_rows,
)


def plan_pipelines(graph: PipelineGraphDraft) -> None:
    """Fill ``planned``. A pipeline goes through all `PIPELINE_PASSES` before those that read its rows."""
    for result_topic in graph.order:
        declared = graph.declared[result_topic]
        draft = PipelineDraft(declared, PlannedPipeline.from_declaration(declared))
        for run_pass in PIPELINE_PASSES:
            run_pass(graph, draft)
        graph.planned[result_topic] = draft.pipeline


# A `Catalog` runs these once. They include those for SQL.
GRAPH_PASSES: tuple[Callable[[PipelineGraphDraft], None], ...] = (
    collect_pipelines,
    order_pipelines,
    collect_tables,
    check_table_readers,
    resolve_topics,
    plan_pipelines,
    collect_lookups,
    collect_functions,
    plan_views,
    derive_view_rows,
    collect_alerts,
)
