"""The planner: the passes that turn declarations into a plan, in their order.

Each pass adds to a `GraphDraft`, the unfinished catalog, and may rely on all passes before it. In order, they add the tables with
their topics, the Python functions, the plans of the views, and the Avro schemas of the views' result topics. A pass never changes
a declaration. It raises a `PipelineError` if a declaration is invalid or would give wrong rows, and a `SchemaError` if a
declaration does not match the Avro schemas.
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
