"""The position of a router: the offsets of a table's topic up to which Kafka has acknowledged packs for all tasks.

They are the committed offsets of a consumer group without members, so all tools show its lag. An earlier position only causes
repetitions. All functions block, and raise `TransportError` if Kafka does not answer.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from itertools import zip_longest

from fluvial.base.formats.division import ROUTER_INFIX
from fluvial.base.transport.groups import CommittedOffsets, GroupProgress
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.reading import read_newest_manifests
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.tables.history import TableHistory


def router_group(settings: Settings, table: SqlTable) -> str:
    """Return the group of a table's router in its division."""
    return settings.worker.group + ROUTER_INFIX + table.task_topic


def set_router_start(settings: Settings, table: SqlTable, offsets: Sequence[int], generation: int = 0) -> None:
    """Make the routers of one generation begin at the given offsets, which are listed by partition."""
    with closing(CommittedOffsets(settings.kafka, router_group(settings, table))) as group:
        group.write(table.topic, offsets, generation)


def count_unrouted(
    progress: GroupProgress,
    settings: Settings,
    table: SqlTable,
    ends: Mapping[int, int],
    generations: Collection[int] | None = None,
) -> int:
    """Return how many offsets before some ends of a table's topic, by partition, are not yet in its task topic.

    During a rebuild of the table, only the commits of some ``generations`` count: its tasks ignore the packs of replaced routers.
    """
    if not table.division.is_routed:
        return 0
    positions = progress.positions(router_group(settings, table), [table.topic])
    offsets = {at.partition: at.next_offset for at in positions if generations is None or at.revision in generations}
    return sum(max(end - offsets.get(partition, 0), 0) for partition, end in ends.items())


def read_stored_offsets(settings: Settings, table: SqlTable, generation: int) -> list[int]:
    """Return the origin offsets that the newest checkpoints of all tasks have passed, or an empty list if a task has none."""
    return find_stored_offsets(read_newest_manifests(settings), table, generation)


def find_stored_offsets(manifests: Mapping[StateId, Manifest], table: SqlTable, generation: int) -> list[int]:
    """Return the origin offsets that the checkpoints of all tasks have passed; none if a task has no checkpoint."""
    by_task = []
    for place, manifest in manifests.items():
        component = manifest.values["components"].get(TABLE_PREFIX + table.name)
        if place.topic == table.task_topic and component is not None:
            history = TableHistory.from_json(component["history"])
            if history.origin_offsets and history.router_generation == generation:
                by_task.append(history.origin_offsets)
    return list(map(min, zip_longest(*by_task, fillvalue=0))) if len(by_task) == table.division.tasks else []
