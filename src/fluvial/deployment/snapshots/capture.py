"""Assembles a snapshot from the newest checkpoints, without a pause of the workers. All functions block.

`keeper` and backups call this, and store the result. Besides the checkpoints, a snapshot has their in-flight records, the saved
rows of views whose events expire, the declarations, the schemas and the erasure number.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.division import is_task_topic, remove_division_number
from fluvial.base.formats.packs import Pack
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.ranges import read_range
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.table_subjects import read_table_schemas
from fluvial.deployment.snapshots.folder import format_id
from fluvial.deployment.snapshots.in_flight import capture_in_flight
from fluvial.deployment.snapshots.model import (
    SavedCheckpoint,
    Snapshot,
    SnapshotSummary,
    SnapshotTable,
    choose_tables,
    group_by_table,
)
from fluvial.errors import FluvialError, LostFileError, UnknownFormatError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints, read_topic, select_newest
from fluvial.stream_apps.checkpoints.segments import replace_segments
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, ListedTable, read_list
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.applied import read_applied_files
from fluvial.stream_apps.views.messages.deletion_marks import DELETION_HEADER
from fluvial.stream_apps.views.saved.folder import SavedView, ViewFolder, list_required_views
from fluvial.stream_apps.views.saved.selection import list_expiring_views
from fluvial.stream_apps.views.tables.history import TableHistory, find_accepted_retention
from fluvial.stream_apps.views.tables.origin_offsets import find_least_offsets
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED
from fluvial.stream_apps.worker.rebuilds import drop_moved_components, list_needed_seeds, select_sql_components

# In the first partition of the checkpoint topic. Its value is the time of the last erasure in epoch ms, but always grows.
ERASURE_KEY = "@erasure|number"
# So many records after a checkpoint are searched for one that is not a mark.
SEARCHED_RECORDS = 1_000


def capture_snapshot(settings: Settings, store: CheckpointStore, reason: str) -> Snapshot:
    """Return a snapshot of the present state. The caller must hold a lease on the files, or workers may delete them.

    Raises:
        FluvialError: Kafka or the storage does not answer.
    """
    # First, so that an erasure during the other reads outdates the snapshot.
    erasure_number = read_erasure_number(settings, store)
    begun_ms = settings.clients.now_ms()
    deployment = read_deployment(settings)
    checkpoints = load_checkpoints(settings, store, deployment)
    rows = _capture_rows(settings, store.storage, checkpoints, deployment)
    logs = read_logs(settings, sorted({one.topic for one in checkpoints})) if checkpoints else {}
    in_flight, tail_gap = capture_in_flight(settings, logs, _find_in_flight_starts(checkpoints, logs))
    # After the in-flight records: an undo takes back each DELETE from this time on, so the snapshot must have none of their
    # marks.
    now = settings.clients.wall_clock()
    tables = group_by_table(choose_tables(checkpoints, deployment).values())
    times = [_find_complete_time(settings, own, logs.get(own[0].topic, Log()), begun_ms) for own in tables.values()]
    summary = SnapshotSummary(
        id=format_id(now),
        reason=reason,
        taken_ms=int(1_000 * now),
        complete_through_ms=None if None in times else min(filter(None, times), default=begun_ms),
        erasure_number=erasure_number,
        tables={name: _summarize_table(partitions, deployment) for name, partitions in tables.items()},
        unsaved_views=rows.gaps,
        tail_gap=tail_gap,
    )
    declarations = read_applied_files(settings)
    schemas = _read_schemas(settings, tables)
    return Snapshot(summary, deployment, declarations, schemas, logs, checkpoints, rows.views, lambda: in_flight)


def read_erasure_number(settings: Settings, store: CheckpointStore) -> int:
    """Return the erasure number that the checkpoint topic has; 0 if nothing was erased."""
    key = ERASURE_KEY.encode()
    records = read_topic(settings.kafka, store.topic, {0: (0, None)})
    return max((int(record.value or 0) for record in records if record.key == key), default=0)


def load_checkpoints(settings: Settings, store: CheckpointStore, deployment: DeploymentRecord) -> list[SavedCheckpoint]:
    """Return the checkpoints from which workers continue tables and views."""
    places = [
        place
        for place, manifest in select_newest(read_all_checkpoints(settings)).items()
        if not place.is_seed or place.topic in list_needed_seeds(deployment, place.source_topic)
        if select_sql_components(drop_moved_components(manifest.values, deployment))
    ]
    checkpoints = [
        SavedCheckpoint(
            place.source_topic,
            place.partition,
            "seed" if place.is_seed else "checkpoint",
            {**state, "components": replace_segments(select_sql_components(state))},
        )
        for group in store.load_in_groups(sorted(places, key=str))
        for place, state in group.items()
        if state is not None
    ]
    return [*checkpoints, *(_load_other_lists(store.storage, checkpoints) if store.storage else ())]


def _load_other_lists(storage: FileStorage, checkpoints: Sequence[SavedCheckpoint]) -> Iterator[SavedCheckpoint]:
    """Yield the partitions of tables that have no checkpoint, from the JSON copies of their states in the storage."""
    known_folders = {
        storage.table_folder(table.name, one.partition) for one in checkpoints for table in one.list_tables()
    }
    for folder in sorted(set(storage.list_table_folders()) - known_folders):
        with suppress(LostFileError):  # the partition has no state then, which its readers notice
            if table := read_list(storage, folder):
                yield SavedCheckpoint(table.topic, table.partition, "list", table.as_checkpoint())


def _find_in_flight_starts(checkpoints: Sequence[SavedCheckpoint], logs: Mapping[str, Log]) -> dict[PartitionId, int]:
    """Return from where the running views and their tables continue, in all partitions of their topics."""
    offsets = {}
    topics = set()
    for checkpoint in (one for one in checkpoints if one.source == "checkpoint" and one.topic in logs):
        components = checkpoint.state["components"].items()
        running = {name: one["next_offset"] for name, one in components if not (PAUSED in one or one.get(IS_LEFT_OUT))}
        offsets[checkpoint.topic, checkpoint.partition] = min(running.values(), default=None)
        if not all(name.startswith(TABLE_PREFIX) for name in running):
            topics.add(checkpoint.topic)
    places = [(topic, number) for topic in sorted(topics) for number in range(len(logs[topic].end_offsets))]
    return {place: offset for place in places if (offset := offsets.get(place, 0)) is not None}


def _summarize_table(partitions: Sequence[ListedTable], deployment: DeploymentRecord) -> SnapshotTable:
    histories = [TableHistory.from_json(one.component["history"]) for one in partitions]
    return SnapshotTable(
        rows=sum(one.component.get("rows", 0) for one in partitions),
        types={name: sql_type for history in histories for name, sql_type in history.types.items()},
        retention_ms=find_accepted_retention(partitions[0].name, histories, deployment),
    )


def _read_schemas(settings: Settings, tables: Mapping[str, Sequence[ListedTable]]) -> dict[str, Mapping[str, Any]]:
    schemas = {}
    # Workers and backups need no permission for these subjects.
    with suppress(RegistryUnavailableError), open_registry(settings.registry) as registry:
        for name, partitions in tables.items():
            topic = remove_division_number(partitions[0].topic)
            if schema := next(read_table_schemas(registry, f"{topic}-value"), None):
                schemas[name] = schema
    return schemas


def _find_complete_time(settings: Settings, partitions: Sequence[ListedTable], log: Log, begun_ms: int) -> int | None:
    """Return the time of the first record that a table lacks; None if the log does not continue the table."""
    topic = partitions[0].topic
    if not log.end_offsets or any(one.topic_id not in ("", log.topic_id) for one in partitions):
        return None
    stored_offsets = {one.partition: one.component["next_offset"] for one in partitions}
    offsets = {number: stored_offsets.get(number, first) for number, first in enumerate(log.first_offsets)}
    origin = remove_division_number(topic)
    if origin == topic:
        return _find_first_change(settings, topic, log, offsets, begun_ms)
    histories = [TableHistory.from_json(one.component["history"]) for one in partitions]
    origin_log = read_logs(settings, [origin]).get(origin)
    if origin_log is None or any(history.origin_id not in ("", origin_log.topic_id) for history in histories):
        return None
    has_all_tasks = len(partitions) == len(log.end_offsets)
    routed_offsets = dict(enumerate(find_least_offsets(one.origin_offsets for one in histories if has_all_tasks)))
    origin_offsets = {number: routed_offsets.get(number, 0) for number in range(len(origin_log.end_offsets))}
    complete_ms = _find_first_change(settings, origin, origin_log, origin_offsets, begun_ms)
    # Only the task topic has the deletions.
    return complete_ms and _find_first_change(settings, topic, log, offsets, complete_ms)


def changes_rows(topic: str, record: PlainRecord) -> bool:
    """Return whether a record in the own topic or the task topic of a table is an event or a deletion, or has events."""
    if record.value is None:
        return TICK_HEADER not in dict(record.headers) or DELETION_HEADER in dict(record.headers)
    if is_task_topic(topic):
        with suppress(ValueError):
            return len(Pack.decode(record.value).entries) > 0
    return True


def _find_first_change(
    settings: Settings, topic: str, log: Log, offsets: Mapping[int, int], begun_ms: int
) -> int | None:
    """Return the time of the first record from some offsets on that `changes_rows`, but at most ``begun_ms``."""
    if not all(log.first_offsets[number] <= offset <= log.end_offsets[number] for number, offset in offsets.items()):
        return None
    unfinished = [(topic, number) for number, offset in offsets.items() if offset < log.end_offsets[number]]
    stable_ends = KafkaAdmin.connect(settings.kafka).last_stable_offsets(unfinished) if unfinished else {}
    ranges = {
        number: (offsets[number], min(end, offsets[number] + SEARCHED_RECORDS))
        for (_, number), end in stable_ends.items()
        if offsets[number] < end
    }
    complete_ms = begun_ms
    for number, record in read_range(settings.kafka, topic, ranges) if ranges else ():
        may_precede_events = ranges[number][1] < stable_ends[topic, number]
        if may_precede_events or changes_rows(topic, record):
            complete_ms = min(complete_ms, record.timestamp)
    return complete_ms


@dataclass(frozen=True, slots=True)
class CapturedRows:
    """The saved rows of each view in a snapshot, and for each view whose rows are not current, the reason."""

    views: dict[str, SavedView] = field(default_factory=dict)
    gaps: dict[str, str] = field(default_factory=dict)


def _capture_rows(
    settings: Settings,
    storage: FileStorage | None,
    checkpoints: Sequence[SavedCheckpoint],
    deployment: DeploymentRecord,
) -> CapturedRows:
    """Bring the saved rows of the views up to date, and return them. Blocking.

    Call it after the checkpoints are read, so that no event has expired without its rows.
    """
    captured = CapturedRows()
    if storage is None:
        return captured
    names = {name for one in checkpoints for name in list_expiring_views(one.state) if not deployment.is_removed(name)}
    for name in sorted(names.union(list_required_views(storage))):
        gap = _save(settings, storage, name)
        folder = ViewFolder(storage, name)
        if folder.saved is not None:
            captured.views[name] = SavedView(folder.saved, storage)
        elif name in names and _has_published(settings, name):
            gap = gap or folder.damage or "they are not saved yet"
        if gap:
            captured.gaps[name] = gap
    return captured


def _save(settings: Settings, storage: FileStorage, view: str) -> str:
    """Update the saved rows of a view. Return "", or why that is impossible: the tables still need their snapshot then."""
    from fluvial.stream_apps.views.saved.saving import save_rows  # loads DuckDB

    try:
        return save_rows(settings, storage, view)
    except UnknownFormatError:
        raise
    except FluvialError as error:
        return error.message


def _has_published(settings: Settings, view: str) -> bool:
    logs = read_logs(settings, [settings.kafka.topic(f"fluvial.{view}")])
    return any(any(log.end_offsets) for log in logs.values())
