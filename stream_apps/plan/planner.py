"""The planner: the passes that turn declarations into a plan, in their order.

A pass completes a draft, and may rely on all passes before it. It never changes a declaration. If that is invalid or would give
wrong rows, it raises a `PipelineError`, or a `SchemaError` if it does not match the Avro schemas.
"""

from collections.abc import Iterable

from fluvial.stream_apps.plan.collect_tables import collect_tables
from fluvial.stream_apps.plan.drafts import Placement, Workload
from fluvial.stream_apps.plan.views.passes.collect_functions import collect_functions
from fluvial.stream_apps.plan.views.passes.derive_view_rows import derive_view_rows
from fluvial.stream_apps.plan.views.passes.place_views import place_views
from fluvial.stream_apps.plan.views.passes.plan_views import plan_views

# A `Catalog` runs these once. If it has pipelines, their engine runs these among its own.
GRAPH_PASSES = (
    collect_tables,
    collect_functions,
    plan_views,
    derive_view_rows,
)


def place_pipelines(workload: Workload) -> Iterable[Placement]:
    """Return the steps of pipelines."""
    return workload.engine.place_steps(workload.pipelines)


# `plan_workload` runs these for a worker. The steps of a topic run in this order.
STEP_PASSES = (
    place_pipelines,
    place_views,
)
