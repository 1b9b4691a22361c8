"""Deletes the old records of tables and their old dead letters, once nobody needs them. All functions block.

Kafka's own retention would also delete acknowledged events that no worker has stored, and dead letters that are still open. So
these topics have none, and workers apply ``kafka.retention_hours`` themselves, in a background task. A record is still needed
until the checkpoints of all worker groups have passed it. A routed table has two topics to trim: its origin and its task topic.
The checkpoints of its tasks record how far they have got in the origin.
"""

import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.formats.division import ROUTER_INFIX, is_task_topic
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.admin import ANSWER_SECONDS, KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.group_kinds import SHARE_PROTOCOL
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.dead_letters.letters import DeadLetterLog
from fluvial.deployment.provision.topics import choose_retention_hours
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import StoredCheckpoints, read_all_checkpoints
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

_Offsets = dict[PartitionId, int]


def trim_topics(settings: Settings, plans: Collection[TopicPlan], now_ms: int) -> None:
    """Delete what is past its retention and no longer needed, in the topics of the tables and views of some plans.

    Raises:
        FluvialError: Kafka does not answer completely, or denies a request. In a background task, the other topics go on.
    """
    kafka = settings.kafka
    if kafka.retention_hours < 0:
        return
    admin = KafkaAdmin.connect(kafka)
    for plan in (plan for plan in plans if plan.tables):
        with isolated(plan.origin_topic):
            horizon_ms = now_ms - kafka.retention_hours * HOUR_MS
            if offsets := _find_old_records(admin, {plan.topic, plan.origin_topic}, horizon_ms):
                admin.delete_records_before(_limit_to_stored(settings, admin, plan, offsets))
    letter_topics = {topic for plan in plans for topic in plan.kept_dead_letter_topics}
    horizon_ms = now_ms - choose_retention_hours(kafka, "dead-letter") * HOUR_MS
    if offsets := _find_old_records(admin, letter_topics, horizon_ms):
        with open_registry(settings.registry) as registry:
            admin.delete_records_before(offsets | DeadLetterLog(kafka, registry).find_first_open(offsets))


def _find_old_records(admin: KafkaAdmin, topics: Collection[str], horizon_ms: int) -> _Offsets:
    """Return the offset after the records before a time, for each partition that has such records."""
    places = partitions_of(admin.find_partition_counts(topics))
    firsts = admin.first_offsets(places)
    ends = admin.end_offsets(places)
    ends |= {place: offset for place, (offset, _) in admin.first_since(dict.fromkeys(places, horizon_ms)).items()}
    return {place: end for place, end in ends.items() if end > firsts[place]}


def _limit_to_stored(settings: Settings, admin: KafkaAdmin, plan: TopicPlan, old_offsets: _Offsets) -> _Offsets:
    """Lower some offsets, so that no record is deleted which any group of workers needs for its recovery.

    A record of any age can be a current row of a changing table. So there, the groups of other applications count too.
    """
    places = list(old_offsets)
    protocols = admin.list_group_protocols()
    topic_ids = admin.topic_ids({topic for topic, _ in places})
    needed_offsets = list(_list_stored_offsets(settings, settings.worker.group, places, topic_ids))
    # A router's commit does not mean that the records are stored. The routers of replaced divisions never advance.
    owners = {group: group.partition(ROUTER_INFIX)[0] if is_task_topic(group) else group for group in protocols}
    checkpoints = {group: settings.kafka.topic(checkpoint_topic(owner)) for group, owner in owners.items()}
    existing_checkpoints = admin.find_partition_counts(set(checkpoints.values()))
    is_changing = any(step.table.primary_key for step in plan.tables)
    for group, owner in owners.items():
        is_of_workers = checkpoints[group] in existing_checkpoints
        if owner == settings.worker.group or not (is_of_workers or is_changing):
            continue
        if protocols[group] == SHARE_PROTOCOL:
            needed_offsets += admin.read_share_offsets(group, places).items()
            continue
        with closing(CommittedOffsets(settings.kafka, group)) as committed:
            commits = committed.read(places, ANSWER_SECONDS)
        if commits and is_of_workers:
            read_topics = {topic for topic, _ in commits}
            read_places = [place for place in places if place[0] in read_topics]
            needed_offsets += _list_stored_offsets(settings, owner, read_places, topic_ids)
        else:
            needed_offsets += commits.items()
    offsets = dict(old_offsets)
    for place, needed_offset in needed_offsets:
        offsets[place] = min(offsets[place], needed_offset)
    return offsets


def _list_stored_offsets(
    settings: Settings, group: str, places: Sequence[PartitionId], topic_ids: Mapping[str, str]
) -> Iterator[tuple[PartitionId, int]]:
    """Yield where a group of workers would continue: at its checkpoints, which may be before its commits."""
    is_own = group == settings.worker.group
    settings = settings.model_copy(update={"worker": settings.worker.model_copy(update={"group": group})})
    deployment = read_deployment(settings)
    # A rebuild begins at offsets that may be in no checkpoint yet.
    is_rebuilding = any(rebuild.is_unfinished for rebuild in deployment.rebuilds.values())
    checkpoints = [] if is_rebuilding else read_all_checkpoints(settings)
    generation = max((stored.place.generation for stored in checkpoints), default=0)
    current = [stored for stored in checkpoints if stored.place.generation == generation]
    division = deployment.division
    for topic, partition in places:
        topic_id = topic_ids.get(topic, "")
        task_topic = topic if is_task_topic(topic) else division.name_task_topic(topic)
        topics = {topic, task_topic}
        if not is_own and checkpoints and all(stored.place.topic not in topics for stored in checkpoints):
            continue  # it has dropped the table, but Kafka keeps its commits
        own = [stored for stored in current if (stored.place.topic, stored.place.partition) == (topic, partition)]
        # Beside a router, checkpoints in the table's own topic are of an earlier release, and wait for their conversion.
        offsets = [_find_stored_offset(stored, deployment, topic_id) for stored in own]
        tasks = [stored for stored in current if stored.place.topic == task_topic]
        if task_topic != topic and (tasks or is_own):
            origin_offsets = _find_origin_offsets(tasks, topic_id) if len(tasks) == division.tasks else []
            offsets.append(origin_offsets[partition] if partition < len(origin_offsets) else 0)
        elif is_own and not all(map(_has_table, own)):
            offsets.append(0)
        yield (topic, partition), min(offsets, default=0)


def _has_table(stored: StoredCheckpoints) -> bool:
    manifests = (listed.manifest for listed in stored.complete())
    return all(any(name.startswith(TABLE_PREFIX) for name in one.values["components"]) for one in manifests)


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


def _find_stored_offset(stored: StoredCheckpoints, deployment: DeploymentRecord, topic_id: str) -> int:
    """Return the offset that all readers of a partition have passed, also in the checkpoint that replaces a damaged one."""
    offsets = []
    for listed in stored.complete():
        if (listed.manifest.values.get("topic_id") or "") != topic_id:
            return 0
        components = listed.manifest.values["components"]
        # A removed view can keep its state for good.
        readers = (one for name, one in components.items() if not deployment.is_removed(name))
        offsets.append(min((int(one["next_offset"]) for one in readers), default=sys.maxsize))
    return min(offsets, default=0)
