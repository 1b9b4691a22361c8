"""Derives the result topics of views.

Input:  the view hours
Output: the schema of fluvial.hours
"""

from fluvial.plan.drafts import GraphDraft
from fluvial.stream_apps.views.plan.results import view_schema


def derive_view_rows(graph: GraphDraft) -> None:
    """Add the schema of each view's rows."""
    for view in graph.views.values():
        graph.schemas[view.result_topic] = view_schema(view.layout)
    if graph.views and graph.retention_days:
        graph.notices.append(
            f"sink.retention_days does not apply to views, which keep all rows of their SELECT: {', '.join(graph.views)}"
        )
