"""Finds other worker groups that store the same table, but do not get the marks of this group's erasures and deletions.

In division 0, all groups read the table's own topic, and so the same marks. After a resize, a group reads its marks from the task
topic of its division instead.
"""

from contextlib import closing

from fluvial.base.formats.division import remove_division_number
from fluvial.base.transport.admin import ANSWER_SECONDS, KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic


def list_unmarked_groups(settings: Settings, table_topic: str) -> list[str]:
    """Return the groups that this one's erasures and deletions in a table do not reach, if the user may see them. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    kafka = settings.kafka
    admin = KafkaAdmin.connect(kafka)
    topics = admin.metadata().topics
    counts = {
        name: len(topic.partitions) for name, topic in topics.items() if remove_division_number(name) == table_topic
    }
    if len(counts) <= 1:
        return []
    counts.pop(read_deployment(settings).division.name_task_topic(table_topic), None)
    groups = []
    for group in sorted(admin.list_group_protocols().keys() - {settings.worker.group}):
        if kafka.topic(f"{checkpoint_topic(group)}.segments") not in topics:  # it stores no tables
            continue
        with closing(CommittedOffsets(kafka, group)) as committed:
            if committed.read(partitions_of(counts), ANSWER_SECONDS):
                groups.append(group)
    return groups
