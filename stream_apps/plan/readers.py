"""Which tables and views depend directly on the records of a topic.

Monitoring and the commands that wait for workers use this to name what a paused or lagging topic holds up.
"""

from fluvial.base.formats.division import remove_division_number
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX
from fluvial.stream_apps.plan.graph import Catalog


def list_readers(catalog: Catalog, topic: str) -> list[str]:
    """Return the names of the worker's steps, which are tables and views, that read a topic.

    The topic may belong to any division. ``TOPIC.source`` names the external source of ``TOPIC``, and has the same readers.
    """
    origin = remove_division_number(topic.removesuffix(SOURCE_SUFFIX))
    plans = (plan for plan in catalog.plans().values() if remove_division_number(plan.origin_topic) == origin)
    return list(dict.fromkeys(step.name for plan in plans for step in plan.steps))


def list_waiting_readers(catalog: Catalog, topic: str) -> list[str]:
    """Return the names of the steps that read a topic. For a result topic, return the view whose rows it has."""
    writers = [name for name, result in catalog.results.items() if result.result_topic == topic]
    return [*list_readers(catalog, topic), *writers]
