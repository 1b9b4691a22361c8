"""Notices a Kafka that was set back, as by a restore of its disks, while the storage has kept the later rows.

Plans, snapshots and restores check this. A table list is written after its checkpoint, and its version has the offset of the
manifest. Compaction only removes the manifest in favour of a later record. So if the state has no record from that offset on, the
topic has lost its end.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from fluvial.base.formats.division import read_division_number, remove_division_number
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.errors import LostFileError, StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, ListedTable, read_list
from fluvial.stream_apps.log.bounds import read_logs

_RESTORE_HINT = "run `fluvial storage restore`, which keeps these rows"


def find_set_back_topics(settings: Settings, storage: FileStorage | None, deployment: DeploymentRecord) -> list[str]:
    """Return the topics of the tables whose newest rows are in the storage, but in no checkpoint. Blocking.

    A table that has been rebuilt since its list is not reported.
    """
    tables = list(_read_current_lists(storage, deployment)) if storage else []
    if not tables:
        return []
    topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    logs = read_logs(settings, sorted({topic, *(table.topic for table in tables)}))
    first_offsets = logs[topic].first_offsets if topic in logs else ()
    # By partition of the checkpoint topic: for each state, the offset at or after which it must have a record.
    awaited: dict[int, dict[StateId, int]] = {}
    lost_topics = set()
    for table in tables:
        generation, partitions, offset = map(int, table.version.split("."))
        generation -= read_division_number(table.topic)  # the version of a list also counts divisions
        is_of_same_log = table.topic in logs and table.topic_id == logs[table.topic].topic_id
        if not is_of_same_log and _is_of_later_division(table.topic, deployment):
            lost_topics.add(table.topic)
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
    return sorted(lost_topics.union(place.topic for offsets in awaited.values() for place in offsets))


def refuse_set_back_kafka(
    settings: Settings, storage: FileStorage | None, deployment: DeploymentRecord, own_topics: Collection[str]
) -> None:
    """Raise `StorageError` if the checkpoints of some topics are older than the storage. Blocking."""
    topics = find_set_back_topics(settings, storage, deployment)
    refuse_lost_resize(topics, deployment)
    if topics := [topic for topic in topics if topic in own_topics]:
        raise StorageError(
            f"Kafka was set back: storage.url has later rows of {', '.join(topics)} than the checkpoints",
            hint=_RESTORE_HINT,
        )


def refuse_lost_resize(set_back_topics: Iterable[str], deployment: DeploymentRecord) -> None:
    """Raise `StorageError` if Kafka has forgotten a resize. The replaced tasks would publish versions that are too low."""
    if topics := [remove_division_number(one) for one in set_back_topics if _is_of_later_division(one, deployment)]:
        raise StorageError(
            f"Kafka was set back to before a resize: storage.url has later rows of {', '.join(topics)}",
            hint=_RESTORE_HINT,
        )


def _is_of_later_division(topic: str, deployment: DeploymentRecord) -> bool:
    return read_division_number(topic) > deployment.division.number


def _read_current_lists(storage: FileStorage, deployment: DeploymentRecord) -> Iterator[ListedTable]:
    for folder in storage.list_table_folders():
        with suppress(LostFileError):  # that says nothing about Kafka
            table = read_list(storage, folder)
            if table is None or deployment.is_removed(TABLE_PREFIX + table.name):
                continue
            if table.component["generation"] >= deployment.generation(TABLE_PREFIX + table.name):
                yield table
