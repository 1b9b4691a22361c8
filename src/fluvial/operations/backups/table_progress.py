"""Compares the stored state of each table with the log and with what workers have processed.

A backup uses it to wait for current checkpoints, and to report the partitions that it could only copy in an old state. Neither
table lists nor checkpoints show by themselves that they are stale: while the storage is full, workers go on without both.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import chain
from operator import itemgetter

from fluvial.base.formats.division import ROUTER_INFIX, remove_division_number
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.commit_notes import NO_CHECKPOINT
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.base.transport.ranges import read_range
from fluvial.deployment.snapshots.capture import changes_rows
from fluvial.deployment.snapshots.model import TablePartitionId
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower, read_all_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, ListedTable, read_list
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog
from fluvial.stream_apps.views.tables.history import TableHistory

log = logging.getLogger(__name__)

# How long running workers get for a checkpoint, beyond their interval. A sorted backlog postpones it by up to three minutes.
CHECKPOINT_WAIT_SECONDS = 300.0
POLL_SECONDS = 0.5
# At this interval, a wait says what it waits for, and asks whether the workers can write checkpoints.
REPORT_SECONDS = 10.0
# Under traffic, some records are always unprocessed. Older ones mean that the workers are down or far behind.
MAX_UNPROCESSED_SECONDS = 3_600.0


@dataclass(frozen=True, slots=True)
class Lag:
    """What a stored state lacks. It ``is_stale`` unless that is only the usual delay of workers."""

    description: str
    is_stale: bool = True


class TableProgress:
    """How far the tables were when it was created. Blocking; all methods raise `FluvialError`.

    Attributes:
        positions: the committed offsets of the workers, for all partitions of the tables that are declared or stored.
    """

    def __init__(self, settings: Settings, store: CheckpointStore, storage: FileStorage) -> None:
        self._settings = settings
        self._store = store
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._deployment = read_deployment(settings)
        places = self._find_checkpointed_tables()
        checkpointed_folders = {storage.table_folder(*partition) for partition in places}
        other_folders = sorted(set(storage.list_table_folders()) - checkpointed_folders)
        # After a restore or a loss of checkpoints, workers continue from these.
        listed_tables = [table for folder in other_folders if (table := read_list(storage, folder))]
        topics = _list_declared_topics(settings)
        topics |= {table.name: table.topic for table in listed_tables}
        topics |= {partition.name: place.topic for partition, place in places.items()}
        division = self._deployment.division
        origins = {name: remove_division_number(topic) for name, topic in topics.items()}
        # Before the tasks, whose logs then have all that the routers had passed.
        self._router_positions = {
            name: self._read_router(origin) for name, origin in origins.items() if division.is_routed
        }
        self.positions = self._read_positions(
            {name: division.name_task_topic(origin) for name, origin in origins.items()}
        )
        positions = chain(self.positions.values(), *self._router_positions.values())
        self._topic_ids = self._admin.topic_ids({position.topic for position in positions})

    def wait_for_checkpoints(self) -> None:
        """Give running workers the time to store what they had processed, unless they say that they cannot."""
        worker = self._settings.worker
        topic = self._store.topic
        places = {partition: self._locate(position) for partition, position in self.positions.items()}
        count = self._admin.partition_counts([topic])[topic]
        follower = CheckpointFollower(self._settings.kafka, topic, count, places.values())

        def are_checkpoints_behind() -> bool:
            manifests = follower.poll()
            for partition, place in places.items():
                components = manifests[place].values["components"] if place in manifests else {}
                next_offset = components.get(TABLE_PREFIX + partition.name, {}).get("next_offset", 0)
                if next_offset < self.positions[partition].committed:
                    return True
            return False

        deadline = self._settings.clients.clock() + worker.checkpoint_seconds + CHECKPOINT_WAIT_SECONDS
        report_at = self._settings.clients.clock() + REPORT_SECONDS
        while self._admin.describe_group(worker.group).members and are_checkpoints_behind():
            if self._settings.clients.clock() > deadline:
                return
            if self._settings.clients.clock() >= report_at:
                if error := self._find_checkpoint_error():
                    log.warning("the workers cannot store the newest records: %s", error)
                    return
                log.warning(
                    "waiting up to %.0f s for the workers' next checkpoints", deadline - self._settings.clients.clock()
                )
                report_at += REPORT_SECONDS
            self._settings.clients.sleep(POLL_SECONDS)

    def _find_checkpoint_error(self) -> str | None:
        group = self._settings.worker.group
        assignments = self._admin.describe_group(group).assignments.values()
        topics = {topic for places in assignments for topic, _ in places}
        positions = GroupProgress(self._settings.kafka).positions(group, topics)
        failures = (failure for position in positions for failure in position.notes.failures)
        return next((failure.error for failure in failures if failure.consequence == NO_CHECKPOINT), None)

    def find_lag(self, partition: TablePartitionId, table: ListedTable | None) -> Lag | None:
        """Return what the state of a partition lacks, if anything. ``table`` is None if nothing is stored."""
        history = TableHistory.from_json(table.component["history"]) if table else TableHistory()
        lags = [self._find_task_lag(partition, table)]
        lags += [self._find_router_lag(one, history) for one in self._router_positions.get(partition.name, ())]
        return max(filter(None, lags), key=lambda lag: lag.is_stale, default=None)

    def _read_router(self, origin: str) -> list[GroupPosition]:
        group = self._settings.worker.group + ROUTER_INFIX + self._deployment.division.name_task_topic(origin)
        return GroupProgress(self._settings.kafka).positions(group, [origin])

    def _find_router_lag(self, position: GroupPosition, history: TableHistory) -> Lag | None:
        """Return what a task lacks of the records that are not in the task topic yet."""
        if history.origin_id not in ("", self._topic_ids.get(position.topic)):
            return Lag("it was stored from a replaced topic, and needs `fluvial apply`")
        if position.revision != history.router_generation:
            position = replace(position, committed=-1)
        stored_offset = dict(enumerate(history.origin_offsets)).get(position.partition, position.begin)
        return self._compare_with_log(position, max(stored_offset, position.committed))

    def _find_task_lag(self, partition: TablePartitionId, table: ListedTable | None) -> Lag | None:
        position = self.positions.get(partition)
        if position is None and self._router_positions.get(partition.name):
            return Lag("its task topic is lost, so it needs `fluvial apply`")
        if position is None:  # its topic is gone, so there is nothing newer
            return None
        if table is None:
            # A table that no worker has read yet will begin at the start of the log.
            return self._compare_with_log(position, position.begin if position.committed < 0 else 0)
        if table.component["generation"] < self._deployment.generation(TABLE_PREFIX + table.name):
            return Lag("it is being rebuilt, and only its previous state is stored")
        if table.topic_id and table.topic_id != self._topic_ids.get(position.topic, table.topic_id):
            return Lag("it was stored from a replaced topic, and needs `fluvial apply`")
        return self._compare_with_log(position, table.component["next_offset"])

    def _compare_with_log(self, position: GroupPosition, next_offset: int) -> Lag | None:
        if next_offset < position.begin:
            return Lag(f"it lacks the offsets {next_offset:,} to {position.begin - 1:,}, which Kafka has deleted")
        [stable_end] = self._admin.last_stable_offsets([(position.topic, position.partition)]).values()
        if next_offset > stable_end:
            return Lag("its topic has lost records, so newer ones may be missing until `fluvial apply` has run")
        end = min(position.end, stable_end)
        if next_offset >= end:
            return None
        for _, record in read_range(self._settings.kafka, position.topic, {position.partition: (next_offset, end)}):
            if not changes_rows(position.topic, record):
                continue
            if record.offset < position.committed:
                return Lag(
                    f"it is stored up to offset {next_offset:,}, but workers have reached {position.committed:,}"
                )
            if bad_range := position.notes.bad_range:
                return Lag(f"it is paused, and its newer records wait in Kafka: {bad_range.problem}", is_stale=False)
            arrival = datetime.fromtimestamp(record.timestamp / 1_000, UTC)
            return Lag(
                f"workers have not processed the {end - record.offset:,} offsets since {arrival:%Y-%m-%dT%H:%M:%SZ}",
                is_stale=self._settings.clients.wall_clock() - arrival.timestamp() > MAX_UNPROCESSED_SECONDS,
            )
        return None

    def _find_checkpointed_tables(self) -> dict[TablePartitionId, StateId]:
        components = [
            (component["generation"], name.removeprefix(TABLE_PREFIX), stored.place)
            for stored in read_all_checkpoints(self._settings)
            if stored.place.generation == self._settings.worker.generation and not stored.place.is_seed
            for newest in stored.complete()[:1]
            for name, component in newest.manifest.values["components"].items()
            if name.startswith(TABLE_PREFIX)
        ]
        # A table that has got another topic is still in the checkpoints of the previous one, with a lower generation.
        components.sort(key=itemgetter(0))
        return {TablePartitionId(name, place.partition): place for _, name, place in components}

    def _read_positions(self, topics: Mapping[str, str]) -> dict[TablePartitionId, GroupPosition]:
        positions = GroupProgress(self._settings.kafka).positions(self._settings.worker.group, set(topics.values()))
        return {
            TablePartitionId(name, position.partition): position
            for name, topic in topics.items()
            for position in positions
            if position.topic == topic and not self._deployment.is_removed(TABLE_PREFIX + name)
        }

    def _locate(self, position: GroupPosition) -> StateId:
        return StateId(position.topic, position.partition, self._settings.worker.generation)


def _list_declared_topics(settings: Settings) -> dict[str, str]:
    """Return the topics by table. Only the declarations know a table of which nothing could be stored yet."""
    try:
        tables = load_applied_catalog(settings).select_tables(settings.worker.pipelines)
    except FluvialError as error:  # a mistake in them must not prevent a backup
        log.warning("cannot check for tables that were never stored: %s", error.message)
        return {}
    return {table.name: table.topic for table in tables}
