"""The planner's last pass: derives the Avro schema of each view's result topic.

Input:  the view hours
Output: the schema of fluvial.hours
"""

from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.results import view_schema


def derive_view_rows(graph: GraphDraft) -> None:
    """Add the schema of each result topic to ``graph``, the unfinished catalog, whose views must be planned."""
    for view in graph.views.values():
        graph.schemas[view.result_topic] = view_schema(view.layout)
