"""Notices a Kafka that was set back, as by a restore of its disks, while the storage has kept the later rows.

A list is written after its checkpoint, and its version has the offset of that manifest. Compaction only removes the manifest in
favour of a later record. So if the state has no record from that offset on, the topic has lost its end.
"""

from collections.abc import Collection, Iterator
from contextlib import suppress

from fluvial.errors import LostFileError, StorageError
from fluvial.formats.division import read_division_number
from fluvial.settings import Settings
from fluvial.storage.log.bounds import read_logs
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, ListedTable, read_list
from fluvial.transport.deployment import DeploymentRecord


def find_set_back_topics(settings: Settings, storage: FileStorage | None, deployment: DeploymentRecord) -> list[str]:
    """Return the topics of the tables whose newest rows only the storage has. A rebuild ends that. Blocking."""
    tables = list(_read_current_lists(storage, deployment)) if storage else []
    if not tables:
        return []
    topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    logs = read_logs(settings, sorted({topic, *(table.topic for table in tables)}))
    first_offsets = logs[topic].first_offsets if topic in logs else ()
    # By partition of the checkpoint topic: the offsets that states have yet to show.
    awaited: dict[int, dict[StateId, int]] = {}
    for table in tables:
        generation, partitions, offset = map(int, table.version.split("."))
        generation -= read_division_number(table.topic)  # the version of a list also counts divisions
        is_of_same_log = table.topic in logs and table.topic_id == logs[table.topic].topic_id
        if is_of_same_log and partitions == len(first_offsets) > 0:
            number = table.partition % partitions
            if offset >= first_offsets[number]:
                awaited.setdefault(number, {})[StateId(table.topic, table.partition, generation)] = offset
    starts = {number: min(offsets.values()) for number, offsets in awaited.items()}
    spans = {number: (start, None) for number, start in starts.items() if start < logs[topic].end_offsets[number]}
    for record in read_topic(settings.kafka, topic, spans) if spans else ():
        for place, offset in list(awaited[record.partition].items()):
            if record.offset >= offset and record.key.startswith(place.prefix.encode()):
                del awaited[record.partition][place]
        if not any(awaited.values()):
            break
    return sorted({place.topic for offsets in awaited.values() for place in offsets})


def refuse_set_back_kafka(
    settings: Settings, storage: FileStorage | None, deployment: DeploymentRecord, own_topics: Collection[str]
) -> None:
    """Raise `StorageError` if the checkpoints of some topics are older than the storage. Blocking."""
    if topics := [topic for topic in find_set_back_topics(settings, storage, deployment) if topic in own_topics]:
        raise StorageError(
            f"Kafka was set back: storage.url has later rows of {', '.join(topics)} than the checkpoints",
            hint="run `fluvial storage restore`, which keeps these rows",
        )


def _read_current_lists(storage: FileStorage, deployment: DeploymentRecord) -> Iterator[ListedTable]:
    for folder in storage.list_table_folders():
        with suppress(LostFileError):  # that says nothing about Kafka
            table = read_list(storage, folder)
            if table is None or deployment.is_removed(TABLE_PREFIX + table.name):
                continue
            if table.component["generation"] >= deployment.generation(TABLE_PREFIX + table.name):
                yield table
