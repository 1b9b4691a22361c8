"""The planner: the passes that turn declarations into a plan, in their order.

A pass completes a draft, and may rely on all passes before it. It never changes a declaration. If that is invalid or would give
wrong rows, it raises a `PipelineError`, or a `SchemaError` if it does not match the Avro schemas.
"""

from fluvial.stream_apps.plan.collect_tables import collect_tables
from fluvial.stream_apps.plan.views.passes.collect_functions import collect_functions
from fluvial.stream_apps.plan.views.passes.derive_view_rows import derive_view_rows
from fluvial.stream_apps.plan.views.passes.plan_views import plan_views

# A `Catalog` runs these once.
GRAPH_PASSES = (
    collect_tables,
    collect_functions,
    plan_views,
    derive_view_rows,
)
