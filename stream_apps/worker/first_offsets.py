"""Where tables begin that are added without `fluvial apply`, after Kafka has deleted records.

A step without a state needs the log from its first offset, which is 0 unless a rebuild or this module has recorded another.
The record is written before the step publishes or stores anything. So one that has lost its state is never taken for a new one.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import DeploymentRecord, open_worker_records
from fluvial.settings import Settings
from fluvial.stream_apps.plan.plans import TopicPlan

# By owner, topic and partition.
FirstOffsets = Mapping[str, Mapping[str, Sequence[int]]]


@dataclass(frozen=True, slots=True)
class TableLogs:
    """What a worker asks about the topic of a table without a state: a partition's first offset, and its schemas. Blocking."""

    read_start: Callable[[str, int], int] = lambda topic, partition: 0
    list_schema_ids: Callable[[str], tuple[int, ...] | None] = lambda topic: None


def settle_table_offsets(
    settings: Settings, plans: Mapping[str, TopicPlan], deployment: DeploymentRecord
) -> FirstOffsets:
    """Return the first offsets of the tables of some plans, after recording those of the new ones. Blocking.

    Raises:
        TransportError: Kafka does not answer, or does not accept the record.
    """
    first_offsets, unrecorded = read_table_offsets(settings, plans, deployment)
    if unrecorded:
        open_worker_records(settings).write(unrecorded)
    return first_offsets


def read_table_offsets(
    settings: Settings, plans: Mapping[str, TopicPlan], deployment: DeploymentRecord
) -> tuple[FirstOffsets, dict[str, list[int]]]:
    """Return what `settle_table_offsets` would return, and what it would record.

    A table publishes nothing that would show that it has run. So it is also recorded if its log is whole.
    """
    topics = {step.name: topic for topic, plan in plans.items() for step in plan.tables}
    if not topics:
        return {}, {}
    admin = KafkaAdmin.connect(settings.kafka)
    shapes = admin.topic_shapes(set(topics.values()))
    recorded = dict(open_worker_records(settings).read_all())
    first_offsets = {}
    unrecorded = {}
    for name, topic in topics.items():
        key = f"first-offsets|{name}|{deployment.raised_by(name)}|{topic}|{shapes[topic].id}"
        if key not in recorded:
            log_starts = admin.first_offsets(partitions_of({topic: shapes[topic].partitions}))
            recorded[key] = unrecorded[key] = [log_starts[place] for place in sorted(log_starts)]
        first_offsets[name] = {topic: recorded[key]}
    return first_offsets, unrecorded
