"""Places a step on the topic of each table, and on each topic that a view reads.

Input:  a join of readings and meters
Output: steps on readings, on meters, and on fluvial.VIEW.shuffle
"""

from collections.abc import Iterator

from fluvial.stream_apps.plan.drafts import Placement, Workload
from fluvial.stream_apps.plan.views.step import TableStep, ViewStep


def place_views(workload: Workload) -> Iterator[Placement]:
    """Yield the steps of all tables, and then those of all views."""
    for table, event_time in workload.tables:
        yield Placement(table.task_topic, event_time, TableStep(table))
    for view in workload.views:
        for place, topic in view.topics.items():
            yield Placement(topic, view.event_times.get(place, "event_time"), ViewStep(view, place))
