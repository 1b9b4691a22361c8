"""Derives the result topics of views.

Input:  the view hours
Output: the schema of fluvial.hours
"""

from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.results import view_schema


def derive_view_rows(graph: GraphDraft) -> None:
    """Add the schema of each view's rows."""
    for view in graph.views.values():
        graph.schemas[view.result_topic] = view_schema(view.layout)
    unlimited_views = [name for name, view in graph.views.items() if not view.declared.retention_ms]
    if unlimited_views and graph.retention_days:
        notice = (
            f"sink.retention_days does not apply to views, which keep all rows unless they have the option retention: "
            f"{', '.join(unlimited_views)}"
        )
        graph.add_notices(unlimited_views, [notice])
