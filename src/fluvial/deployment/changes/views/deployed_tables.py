"""Finds the stored rows of a table, from which `fluvial plan` and `fluvial apply` compute a change.

It also finds rows that a worker would refuse. They may be of another topic, declaration or ``worker.generation``. Or they may
only be in a seed, in a table list, or in private copies (rows that views with an old plan have stored for themselves).

The type `Snapshot` and the attribute ``snapshots`` mean the loaded content of one partition's checkpoint, while "a snapshot" in
prose is what users restore.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from typing import Any

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, TableRebuild
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.views.edits.declarations import (
    TableEdit,
    find_cleared_columns,
    find_edit,
)
from fluvial.deployment.changes.views.edits.undone_renames import UndoneRenames
from fluvial.deployment.changes.views.replayed_tables import Removals, ReplayedPartition
from fluvial.deployment.provision.table_subjects import read_table_schemas
from fluvial.deployment.snapshots.model import RestoredTable
from fluvial.errors import LostFileError, StorageUnavailableError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.components import select_component
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.checkpoints.reading import (
    StoredCheckpoints,
    StoredManifest,
    read_all_checkpoints,
    read_snapshots,
    read_topic,
)
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.deployment.first_state import TableSources, begin_table
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.table_updates import erase_rows, open_table
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.rebuilds import StageRebuilds, list_needed_seeds

Snapshot = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class DeployedPartition:
    """The stored state of one partition of a table: its ``number``, and the table's ``component`` of the checkpoint."""

    number: int
    component: Mapping[str, Any]

    @property
    def next_offset(self) -> int:
        """The offset after its records."""
        return int(self.component["next_offset"])

    @property
    def history(self) -> TableHistory:
        """Which records and columns it has."""
        return TableHistory.from_json(self.component["history"])


@dataclass(frozen=True, slots=True)
class OvertakenPartition(DeployedPartition):
    """A stored partition that a replay of later records has overtaken.

    ``removals`` are the expiries and erasures in between, with which the frozen states of its views can catch up.
    """

    removals: Removals


class DeployedCheckpoints:
    """The checkpoints, and the seeds of unfinished rebuilds, at one moment. Blocking."""

    def __init__(self, settings: Settings, deployment: DeploymentRecord) -> None:
        self.settings = settings
        self.deployment = deployment
        self._topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
        admin = KafkaAdmin.connect(settings.kafka)
        counts = admin.find_partition_counts([self._topic])
        self._partitions = counts.get(self._topic, 1)  # it may be lost, or not created yet
        self._checkpoints = read_all_checkpoints(settings)
        self.store = CheckpointStore(
            settings.kafka, self._topic, self._partitions, storage=open_storage(settings, admin)
        )
        if self._checkpoints:
            with suppress(StorageUnavailableError):  # most plans need no file
                self.store.refuse_outdated_storage()

    def list_manifests(self, topic: str) -> Iterator[tuple[StoredCheckpoints, StoredManifest]]:
        """Yield the manifests of a topic's checkpoints and seeds: higher generations first, and checkpoints before seeds."""
        names = {topic, *list_needed_seeds(self.deployment, topic)}
        own = [stored for stored in self._checkpoints if stored.place.topic in names]
        for stored in sorted(own, key=lambda one: (-one.place.generation, one.place.topic != topic)):
            complete = stored.complete()
            # Incomplete checkpoints come last. They may still help, because only the data of another component may be missing.
            for listed in (*complete, *(one for one in stored.manifests.values() if one not in complete)):
                yield stored, listed

    def load(self, candidates: Sequence[tuple[StoredCheckpoints, StoredManifest]]) -> dict[int, Snapshot]:
        """Return the content of the first undamaged checkpoint among the candidates of each partition, by partition."""
        read = partial(read_topic, self.settings.kafka, self._topic)
        snapshots: dict[int, Snapshot] = {}
        while candidates:
            first = {candidate[0].place.partition: candidate for candidate in reversed(candidates)}
            chosen = {
                stored.place: replace(stored, manifests={listed.key: listed}) for stored, listed in first.values()
            }
            at = {place: place.partition % self._partitions for place in chosen}
            for place, loaded in read_snapshots(read, at, chosen, self.store.segments).items():
                snapshots[place.partition] = loaded.snapshot
            candidates = [
                candidate
                for candidate in candidates
                if (number := candidate[0].place.partition) not in snapshots and candidate is not first[number]
            ]
        return snapshots

    def load_component(self, topic: str, name: str) -> dict[int, Snapshot]:
        """Return each partition's checkpoint with only the state of one table or view, unless a rebuild has replaced it."""
        candidates = [
            (stored, select_component(listed, name))
            for stored, listed in self.list_manifests(topic)
            if (component := listed.manifest.values["components"].get(name))
            and component["generation"] - stored.place.generation >= self.deployment.raised_by(name)
        ]
        return self.load(candidates)


class DeployedTable:
    """The stored state of one table, and how it relates to the table's present topics and declaration.

    Blocking. Raises a `FluvialError` if Kafka or the storage does not answer.

    Attributes:
        snapshots: the checkpoints with the table's own state, by partition.
        is_out_of_reach: whether workers would not find one of these, because it is not among the checkpoints and seeds of this
            ``worker.generation``.
        log: the id and offsets of the topic that workers read.
        origin_log: the same for the topic that producers write. It equals ``log`` unless the table is routed.
        restored: the rows from a backup or snapshot that take the place of the present ones, if any.
        is_undone: whether ``restored`` is for an undo.
        overtaken: the stored states that `prefer_replayed` has replaced, by partition.
    """

    def __init__(
        self,
        checkpoints: DeployedCheckpoints,
        plan: TopicPlan,
        step: TableStep,
        registry: Registry,
        restored: RestoredTable | None = None,
    ) -> None:
        settings = checkpoints.settings
        worker = settings.worker
        self.step = step
        self.workspace = open_workspace(worker.view_cache_dir, worker.view_memory_mb, worker.view_disk_mb)
        self._checkpoints = checkpoints
        self._plan = plan
        self._registry = registry
        self.restored = restored
        self.overtaken: dict[int, OvertakenPartition] = {}
        self.is_undone = restored is not None and restored.rebuild is not None
        self.snapshots = {} if restored else checkpoints.load_component(plan.topic, step.name)
        # After the checkpoints, so that none of them covers more than the log has.
        self.log = read_logs(settings, [plan.topic]).get(plan.topic, Log())
        self.origin_log = self.log
        if plan.is_routed:
            self.origin_log = read_logs(settings, [step.table.topic]).get(step.table.topic, Log())
        if restored is None:
            self._add_listed_partitions()
        else:
            keep = checkpoints.store.segments.keep
            self.snapshots = {one.partition: one.with_segments(keep).as_checkpoint() for one in restored.partitions}
        self.is_out_of_reach = any(one.get("generation") != worker.generation for one in self.snapshots.values())

    def prefer_newer_lists(self) -> None:
        """Use the table lists that are newer than the checkpoints, as after Kafka was set back. Call it before anything else."""
        for number, snapshot in self.snapshots.items() if self.restored is None else ():
            component = snapshot["components"][self.step.name]
            with suppress(LostFileError):
                listed = self._checkpoints.store.load_listed_table(self.step.table.name, number, self.log.topic_id)
                if listed is not None and listed.progress > (component["generation"], component["next_offset"]):
                    self.snapshots[number] = listed.as_checkpoint()

    def prefer_replayed(self, partitions: Sequence[ReplayedPartition]) -> None:
        """Use the partitions that result from replaying a snapshot's in-flight records, where these are ahead of the stored ones.

        Call it before anything but `prefer_newer_lists`.
        """
        components = dict(zip(self.snapshots, self.own_components, strict=True))
        logs = {(self.snapshots[number].get("topic_id"), one["generation"]) for number, one in components.items()}
        for replayed in partitions:
            table = replayed.table
            generation, next_offset = table.progress
            stored_offset = components.get(table.partition, {}).get("next_offset", -1)
            if logs == {(table.topic_id, generation)} and stored_offset < next_offset:
                self.snapshots[table.partition] = table.as_checkpoint()
                if stored_offset >= replayed.first_offset:
                    removals = [(update, offset) for update, offset in replayed.removals if offset >= stored_offset]
                    stored = components[table.partition]
                    self.overtaken[table.partition] = OvertakenPartition(table.partition, stored, removals)

    @property
    def last_rebuild(self) -> TableRebuild:
        """The table's last recorded rebuild. After an undo, it has the edits and the origin of the snapshot's rows."""
        last = self._checkpoints.deployment.table_rebuild(self.step.name)
        if self.restored is None or self.restored.rebuild is None:
            return last
        edits = (*self.restored.rebuild.edits, *self.undone_renames.edits)
        return replace(self.restored.rebuild, edits=edits)

    @cached_property
    def undone_renames(self) -> UndoneRenames:
        """The renames that this change takes back."""
        edits = self._checkpoints.deployment.table_rebuild(self.step.name).edits
        restored_edits = self.restored.rebuild.edits if self.restored and self.restored.rebuild else edits
        return UndoneRenames(self.step.table, restored_edits, edits, self.origin_log.end_offsets)

    @property
    def undone_statements(self) -> list[str]:
        """The statements and imports that this change takes back."""
        return [write.statement for write in self.restored.undone_writes] if self.restored else []

    @cached_property
    def _shapes(self) -> list[Snapshot]:
        """The values of the checkpoints or manifests, which have the id and the partition count of the topic that was read."""
        manifests = [listed.manifest.values for _, listed in self._checkpoints.list_manifests(self._plan.topic)]
        return list(self.snapshots.values()) or manifests

    @property
    def has_other_topic(self) -> bool:
        """Whether the topic from which the rows were stored was lost or created again."""
        ids = {values.get("topic_id") or self.log.topic_id for values in self._shapes}
        return bool(ids) and (ids != {self.log.topic_id} or not self.log.end_offsets)

    @property
    def has_other_origin(self) -> bool:
        """Whether the origin of a routed table was lost or created again since the rows were stored."""
        log = self.origin_log
        histories = [partition.history for partition in self.partitions]
        if not log.end_offsets:
            return any(history.origin_offsets for history in histories)
        return any(history.origin_id not in ("", log.topic_id) for history in histories)

    @property
    def was_unrouted(self) -> bool:
        """Whether a routed table gets rows that were stored in division 0."""
        histories = [TableHistory.from_json(component["history"]) for component in self.own_components]
        has_origin_offsets = any(history.origin_offsets for history in histories)
        has_rows = any(history.periods for history in histories)
        return self._plan.is_routed and self.has_other_topic and has_rows and not has_origin_offsets

    @property
    def has_split_keys(self) -> bool:
        """Whether a resize has found a key that was stored in several partitions."""
        return any(loss.kind == "split" for loss in self.last_rebuild.losses)

    @property
    def is_replaced(self) -> bool:
        """Whether restored rows are of an older generation than the table's, because it was rebuilt after they were stored."""
        generation = self._checkpoints.deployment.generation(self.step.name)
        return self.restored is not None and any(one["generation"] < generation for one in self.own_components)

    @property
    def keyed_table(self) -> SqlTable:
        """The previous declaration, with the record key by which its rows are divided."""
        table = self.edit.deployed
        if "record key" not in self.description:
            return table
        name = self.description["record key"][1:-1]
        return replace(table, key=next((column.name for column in table.columns if name in column.names), None))

    def discard_rows(self) -> None:
        """Let the table begin empty. Call it before anything else."""
        self.snapshots = {}

    @property
    def partition_count(self) -> int:
        """Among how many partitions its rows are distributed."""
        present = len(self.log.end_offsets)
        return min((values.get("partitions", present) for values in self._shapes), default=present)

    @property
    def own_components(self) -> list[Mapping[str, Any]]:
        """The states in ``snapshots``."""
        return [snapshot["components"][self.step.name] for snapshot in self.snapshots.values()]

    @property
    def description(self) -> Mapping[str, str]:
        """The options of the declaration with which the rows were stored, as texts by name; empty if they are unknown."""
        descriptions = (snapshot.get("declared", {}).get(self.step.name) for snapshot in self.snapshots.values())
        return next(filter(None, descriptions), {})

    @cached_property
    def edit(self) -> TableEdit:
        """How its declaration has changed, if at all."""
        read_schemas = partial(read_table_schemas, self._registry, f"{self.step.table.topic}-value")
        schemas = read_schemas()
        if self.restored is not None and self.restored.schema is not None:
            schemas = chain([self.restored.schema], schemas)
        elif self.is_undone:  # its declaration was set back, and the newest schemas are those of the mistake
            schemas = iter(())
        edit = find_edit(self.step.table, schemas, self.own_components, self.description)
        generations = [component["generation"] for component in self.own_components]
        edits = self.last_rebuild.edits
        missed_edits = [one for one in edits if generations and one.generation > max(generations)]
        return find_cleared_columns(edit, () if self.is_undone else read_schemas(), missed_edits, edits)

    @property
    def record_key(self) -> str:
        """The record key in `description`, with the present names of its columns; empty if it is not known."""
        return self.edit.describe_key(self.description.get("record key", ""))

    @cached_property
    def partitions(self) -> list[DeployedPartition]:
        """The stored state of each partition.

        This converts the private copies of views, if no worker has done so. A partition without any state is empty, at offset 0.
        """
        count = max(self.partition_count, 0 if self.has_other_topic else len(self.log.end_offsets))
        partitions = []
        for number in range(count):
            own = self.snapshots[number]["components"][self.step.name] if number in self.snapshots else None
            if own is None or not self.has_other_topic:
                own = begin_table(self._list_sources(number), own)
            partitions.append(DeployedPartition(number, own))
        return self._add_origin_offsets(partitions) if self.was_unrouted else partitions

    def _add_origin_offsets(self, partitions: Sequence[DeployedPartition]) -> list[DeployedPartition]:
        """Return the partitions of division 0 as tasks of a routed table, which also record how far they have read the origin."""
        origin_offsets = tuple(one.next_offset if one.number in self.snapshots else 0 for one in partitions)
        tasks = []
        for partition in partitions:
            # The numbers of events must go on from the partition's offset, although offsets now count packs of records.
            shift = partition.next_offset - (partition.next_offset << self.step.table.division.slot_bits)
            history = replace(
                partition.history,
                event_base=partition.history.event_base + shift,
                origin_offsets=origin_offsets,
                origin_id=self._shapes[0].get("topic_id", ""),
            )
            tasks.append(replace(partition, component={**partition.component, "history": history.to_json()}))
        return tasks

    def list_forks(self, view: str) -> list[DeployedPartition]:
        """Return a view's own copies (forks) of the table, in partitions whose log has lost its start but continues the fork."""
        if self.restored is not None:
            return []
        forks = []
        for number, snapshot in self._checkpoints.load_component(self._plan.topic, view).items():
            sources = replace(self._list_sources(number), load_checkpoint=partial(dict, snapshot))
            fork = DeployedPartition(number, begin_table(sources))
            if 0 < sources.log_start <= fork.next_offset:
                forks.append(fork)
        return forks

    def list_components(self) -> Iterator[tuple[int, str, Mapping[str, Any]]]:
        """Yield the partition, name and plain values of the newest state of each step, unless a rebuild has replaced it."""
        seen = set()
        for stored, listed in self._checkpoints.list_manifests(self._plan.topic):
            number = stored.place.partition
            for name, component in listed.manifest.values["components"].items():
                raised_by = component.get("generation", 0) - stored.place.generation
                if (number, name) not in seen and raised_by >= self._checkpoints.deployment.raised_by(name):
                    seen.add((number, name))
                    yield number, name, component

    def load_components(self, name: str) -> dict[int, Mapping[str, Any]]:
        """Return the states of one step with their arrays, by partition."""
        snapshots = self._checkpoints.load_component(self._plan.topic, name)
        return {number: snapshot["components"][name] for number, snapshot in snapshots.items()}

    def find_read_offset(self, number: int) -> int:
        """Return the furthest offset that any view or table has read in a partition. Dead letters before it are published."""
        manifests = self._checkpoints.list_manifests(self._plan.topic)
        states = (
            listed.manifest.values["components"] for stored, listed in manifests if stored.place.partition == number
        )
        return max((component["next_offset"] for component in next(states, {}).values()), default=0)

    def open(self, partition: DeployedPartition, declared: SqlTable | None = None) -> StoredTable:
        """Return the rows of a partition without converting them, by default under the present declaration."""
        table = open_table(declared or self.step.table, self.workspace, partition.number)
        table.restore(partition.component["arrays"])
        if self.was_unrouted:
            table.history = replace(partition.history, types=table.history.types)
        for mark in self.list_erasures(partition):
            erase_rows(table, mark)
        return table

    def list_erasures(self, partition: DeployedPartition) -> list[ErasureMark]:
        """Return the erasure marks that restored rows have yet to get, with both the stored and the declared column names."""
        marks = self.restored.erasures.get(partition.number, ()) if self.restored else ()
        return list(dict.fromkeys([*marks, *(mark.rename_column(self.step.table.new_names) for mark in marks)]))

    def open_unedited(self, partition: DeployedPartition) -> StoredTable:
        """Return the rows of a partition, under the previous declaration."""
        # The private copies of views have been merged under the present one.
        is_merged = partition.number not in self.snapshots and partition.history.periods
        return self.open(partition, self.step.table if is_merged else self.edit.deployed)

    def _add_listed_partitions(self) -> None:
        """Fill the partitions that have no checkpoint from the table lists in the storage."""
        deployment = self._checkpoints.deployment
        generation = deployment.recorded_generation + deployment.raised_by(self.step.name)
        count = max(len(self.log.end_offsets), self._checkpoints.settings.kafka.partitions, deployment.division.tasks)
        number = 0
        while number < max((one.get("partitions", count) for one in self.snapshots.values()), default=count):
            if number not in self.snapshots:
                listed = self._checkpoints.store.load_listed_table(self.step.table.name, number, self.log.topic_id)
                if listed is not None and listed.component["generation"] >= generation:
                    self.snapshots[number] = listed.as_checkpoint()
            number += 1

    def _list_sources(self, number: int) -> TableSources:
        deployment = self._checkpoints.deployment
        # Without its state, the offsets of the table's last rebuild mean nothing.
        rebuilds = {name: rebuild for name, rebuild in deployment.rebuilds.items() if name != self.step.name}
        return TableSources(
            self.step,
            number,
            self.workspace,
            StageRebuilds(self._plan, number, replace(deployment, rebuilds=rebuilds)),
            self.find_read_offset(number) if self.has_other_topic else self.log.first_offsets[number],
            partial(self._load_copies, number),
            partial(self._registry.list_schema_ids, self.step.table.topic),
        )

    def _load_copies(self, number: int) -> Snapshot | None:
        if self._plan.is_routed:  # no view has a private copy of a routed table
            return None
        if self.restored or self._checkpoints.deployment.raised_by(self.step.name):
            return None  # they may be of a table that was replaced or dropped
        manifests = self._checkpoints.list_manifests(self._plan.topic)
        return self._checkpoints.load([one for one in manifests if one[0].place.partition == number]).get(number)
