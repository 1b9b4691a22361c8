"""Records the offsets at which a table begins if it is added without `fluvial apply`, possibly after Kafka has deleted records.

A table or view without a state needs the log from its first offset, which is 0 unless a rebuild or this module has recorded
another. A worker writes that offset to a control topic before the table publishes or stores anything. So a table that has lost
its state is never taken for a new one, which could begin wherever the log now starts.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import DeploymentRecord, open_worker_records
from fluvial.settings import Settings
from fluvial.stream_apps.plan.plans import TopicPlan

# By the name of the table or view, then by topic, and then by partition.
FirstOffsets = Mapping[str, Mapping[str, Sequence[int]]]


@dataclass(frozen=True, slots=True)
class TableLogs:
    """The blocking functions by which a worker examines the topic of a table that has no state.

    ``read_start`` returns the first offset of a partition, and ``list_schema_ids`` the ids of a topic's schemas.
    """

    read_start: Callable[[str, int], int] = lambda topic, partition: 0
    list_schema_ids: Callable[[str], tuple[int, ...] | None] = lambda topic: None


def settle_table_offsets(
    settings: Settings, plans: Mapping[str, TopicPlan], deployment: DeploymentRecord
) -> FirstOffsets:
    """Return the first offsets of the tables of some plans, after recording the offsets of new tables. Blocking.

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
    """Return the first offsets of the tables of some plans, and the control records that are still missing, by key.

    Nothing is written. A table publishes nothing that would show that it has run, so it needs a record even if its log starts at
    offset 0.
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
