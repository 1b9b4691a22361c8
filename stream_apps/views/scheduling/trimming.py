"""Deletes the old records in the topics of changing tables, once nobody needs them.

Kafka's own retention would also delete current rows that no worker has stored, so these topics have none. But each epoch adds a
mark to them. So workers apply ``kafka.retention_hours`` themselves, and never beyond a checkpoint or the offset of a group.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.formats.division import ROUTER_INFIX, is_task_topic
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.admin import ANSWER_SECONDS, KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.group_kinds import SHARE_PROTOCOL
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import StoredCheckpoints, read_all_checkpoints
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension

TRIM_SECONDS = 3_600.0
_CONSEQUENCE = "old records of changing tables stay (docs/reference/deployment.md#retention-of-topics)"


class TopicTrimmer(WorkerExtension):
    """The owner of a topic's first partition trims all its partitions."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        self._context.tasks.repeat("trimming", TRIM_SECONDS, self._trim, _CONSEQUENCE)

    async def _trim(self) -> None:
        plans = [stage.plan for stage in self._context.stages.values() if stage.partition == 0]
        now_ms = int(1000 * self._context.clients.wall_clock())
        for plan in (plan for plan in plans if any(step.table.primary_key for step in plan.tables)):
            topics = list(dict.fromkeys([plan.topic, plan.origin_topic]))
            with isolated(plan.origin_topic):
                await asyncio.to_thread(trim_topics, self._settings, topics, now_ms)


def trim_topics(settings: Settings, topics: Collection[str], now_ms: int) -> None:
    """Delete the records that are past the retention, and that no group would read again. Blocking.

    Raises:
        FluvialError: Kafka does not answer completely, or denies a request.
    """
    if not topics or settings.kafka.retention_hours < 0:
        return
    admin = KafkaAdmin.connect(settings.kafka)
    offsets = _find_old_records(admin, topics, now_ms - settings.kafka.retention_hours * HOUR_MS)
    if not offsets:
        return
    for place, needed_offset in _list_needed_offsets(settings, admin, list(offsets)):
        offsets[place] = min(offsets[place], needed_offset)
    admin.delete_records_before(offsets)


def _find_old_records(admin: KafkaAdmin, topics: Collection[str], horizon_ms: int) -> dict[PartitionId, int]:
    """Return the offset after the records before a time, for each partition that has some."""
    counts = admin.partition_counts(topics)
    places = partitions_of({topic: counts[topic] for topic in topics})
    firsts = admin.first_offsets(places)
    ends = admin.end_offsets(places)
    ends |= {place: offset for place, (offset, _) in admin.first_since(dict.fromkeys(places, horizon_ms)).items()}
    return {place: end for place, end in ends.items() if end > firsts[place]}


def _list_needed_offsets(
    settings: Settings, admin: KafkaAdmin, places: Sequence[PartitionId]
) -> Iterator[tuple[PartitionId, int]]:
    """Yield where each group would continue. Workers continue at their checkpoints, which may be before their commits."""
    protocols = admin.list_group_protocols()
    topic_ids = admin.topic_ids({topic for topic, _ in places})
    yield from _list_stored_offsets(settings, places, topic_ids)
    for group, protocol in protocols.items():
        if protocol == SHARE_PROTOCOL:
            yield from admin.read_share_offsets(group, places).items()
            continue
        # A router's commit does not mean that the records are stored. Those of former divisions never advance.
        workers = group.partition(ROUTER_INFIX)[0] if is_task_topic(group) else group
        if workers == settings.worker.group:
            continue
        with closing(CommittedOffsets(settings.kafka, group)) as committed:
            commits = committed.read(places, ANSWER_SECONDS)
        if commits and admin.find_partition_counts([settings.kafka.topic(checkpoint_topic(workers))]):
            read_topics = {topic for topic, _ in commits}
            other = settings.model_copy(update={"worker": settings.worker.model_copy(update={"group": workers})})
            yield from _list_stored_offsets(other, [place for place in places if place[0] in read_topics], topic_ids)
        else:
            yield from commits.items()


def _list_stored_offsets(
    settings: Settings, places: Sequence[PartitionId], topic_ids: Mapping[str, str]
) -> Iterator[tuple[PartitionId, int]]:
    # A rebuild begins at offsets that may be in no checkpoint yet.
    deployment = read_deployment(settings)
    is_rebuilding = any(rebuild.is_unfinished for rebuild in deployment.rebuilds.values())
    checkpoints = [] if is_rebuilding else read_all_checkpoints(settings)
    generation = max((stored.place.generation for stored in checkpoints), default=0)
    offsets = {
        (stored.place.topic, stored.place.partition): _find_stored_offset(stored, topic_ids.get(stored.place.topic, ""))
        for stored in checkpoints
        if stored.place.generation == generation
    }
    division = deployment.division
    for topic, topic_id in topic_ids.items() if division.is_routed else ():
        task_topic = division.name_task_topic(topic)
        tasks = [one for one in checkpoints if (one.place.topic, one.place.generation) == (task_topic, generation)]
        if len(tasks) == division.tasks:
            for partition, offset in enumerate(_find_origin_offsets(tasks, topic_id)):
                offsets[topic, partition] = min(offset, offsets.get((topic, partition), offset))
    return ((place, offsets.get(place, 0)) for place in places)


def _find_origin_offsets(tasks: Sequence[StoredCheckpoints], topic_id: str) -> list[int]:
    """Return the offsets of a table's own topic that all checkpoints of its tasks have passed, as far as they are known."""
    offsets = []
    for stored in tasks:
        for components in [listed.manifest.values["components"] for listed in stored.complete()] or [{}]:
            history: Mapping[str, Any] = next(
                (one["history"] for name, one in components.items() if name.startswith(TABLE_PREFIX)), {}
            )
            offsets.append(history.get("origin_offsets", ()) if history.get("origin_id", "") == topic_id else ())
    return list(map(min, zip(*offsets, strict=False)))


def _find_stored_offset(stored: StoredCheckpoints, topic_id: str) -> int:
    """Return the offset that the table and all its views have passed, also in the checkpoint that replaces a damaged one."""
    offsets = []
    for listed in stored.complete():
        components = listed.manifest.values["components"]
        has_table = any(name.startswith(TABLE_PREFIX) for name in components)
        if not has_table or (listed.manifest.values.get("topic_id") or "") != topic_id:
            return 0
        offsets += [int(component["next_offset"]) for component in components.values()]
    return min(offsets, default=0)
