"""A simulated deployment of tables and views, whose declarations change while Kafka deletes the processed records."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

from faust.types import TP

from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.messages import PlainRecord
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.settings import Clients
from fluvial.sinks.tables import declared_target
from fluvial.stream_apps.checkpoints import removal
from fluvial.stream_apps.checkpoints.index import StoredRecord
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.opening import choose_grace_seconds, open_checkpoints
from fluvial.stream_apps.checkpoints.reading import scan
from fluvial.stream_apps.checkpoints.snapshots import SegmentGroup, list_segments
from fluvial.stream_apps.checkpoints.stamps import STAMPS
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import LISTS, read_list
from fluvial.stream_apps.checkpoints.view_lists import locate_view_list
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.saved.folder import SavedView, ViewFolder
from fluvial.stream_apps.views.storage.workspace import Workspace, open_workspace
from fluvial.testing.inputs import encode_rows
from fluvial.testing.kafka import HEARTBEAT_SECONDS
from fluvial.testing.loop import Process, StuckError, Trace, current_process
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import CHECKPOINTS, PARTITIONS, SINKS_GROUP, Message, Plan
from support.dataflows import shared_workspace
from support.settings import configured
from support.simulated import blocking
from support.simulated.deployments import SimulatedDeployment
from support.simulated.object_store import SimulatedStore
from support.steps import apply_plan

# How long anything may take once the faults have ended.
PATIENCE_SECONDS = 180
STORAGE_URL = "/simulated"
# With tiny thresholds, about a dozen files.
CACHE_BYTES = 50_000
# Shorter than a pause, so that zombies miss files.
GRACE_SECONDS = 20.0
SURVEY_SECONDS = 60.0
TABLES_SQL = """
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, site VARCHAR, power DOUBLE, n INTEGER, tags VARCHAR[])
WITH (key = 'meter', time = 't', identity = 'meter, t');
CREATE TABLE orders (
    id BIGINT PRIMARY KEY, version BIGINT NOT NULL, gone BOOLEAN, meter VARCHAR, placed TIMESTAMPTZ, amount DECIMAL(12, 2),
    weight DOUBLE
) WITH (version = 'version', deleted = 'gone');
"""


def plan_with_tables(selects: Mapping[str, str]) -> Catalog:
    """Return a catalog of some views over `support.dataflows.TABLES`. All have a SQL text, so that they can be deployed."""
    text = "".join(f"CREATE MATERIALIZED VIEW {name} AS {select}\n;" for name, select in selects.items())
    return Catalog([Declaration.from_sql(TABLES_SQL + text)])


class ViolationError(StuckError):
    """Ends a run at the step that has gone wrong."""


class SqlDeployment(SimulatedDeployment):
    """It has a table named orders. ``expired_records`` has what Kafka has deleted, by topic."""

    def __init__(self, plan: Plan, catalog: Catalog, start_ms: int, storage_url: str | None = STORAGE_URL) -> None:
        super().__init__(plan, catalog, "orders", Trace(), start_ms=start_ms)
        self.expired_records = defaultdict[str, list[PlainRecord]](list)
        self.settings = configured(self.settings, storage={"url": storage_url})
        self.store = SimulatedStore(self.loop, self.rng)
        self.workspaces: dict[Process | None, Workspace] = {}
        self.loop.run_in_executor = partial(blocking.run_in_thread, self.loop)
        self._result_topics = set(self.written)

    def run(self) -> None:
        with TemporaryDirectory() as self._cache_dir, mock.patch.object(removal, "SURVEY_SECONDS", SURVEY_SECONDS):
            super().run()

    def _create_clients(self) -> Clients:
        return replace(super()._create_clients(), file_client=lambda *location: self.store)

    def _list_replacements(self) -> dict[Any, Any]:
        return super()._list_replacements() | {
            choose_grace_seconds: lambda settings: GRACE_SECONDS,
            open_workspace: self._open_workspace,
        }

    def _open_workspace(self, cache_dir: str, memory_mb: int, disk_mb: int) -> Workspace:
        """Give each process an empty disk. They share DuckDB, which is slow to start and has no state."""
        process = current_process()
        if process not in self.workspaces:
            workspace = self.workspaces[process] = Workspace(Path(self._cache_dir), memory_mb << 20, CACHE_BYTES)
            workspace.run = shared_workspace().run
            workspace.schema_of = shared_workspace().schema_of
        return self.workspaces[process]

    def _encode(self, topic: str, row: dict[str, Any]) -> Message:
        schema = self.catalog.schema_of(topic)
        (record,) = encode_rows([row], topic, schema, self.registry.schema_id(f"{topic}-value", schema))
        return Message(self.loop.time(), record.key, record.value, self.rng.choice([1, 1, 1, 2]), topic)

    def _install(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.catalog = deployment.catalog
        self.written = {result.result_topic: declared_target(result) for result in self.catalog.select_results()}
        self._result_topics.update(self.written)

    async def _run_apply(self, options: PlanOptions) -> None:
        def apply() -> None:
            plan = plan_changes(self.settings, self.catalog, options)
            for change in plan.changes:
                self.trace.note(f"plan: {change.action} {change.name} {change.reasons}")
                if change.needs:
                    raise ViolationError(f"`apply` refuses {change.name}, which needs {change.needs}")
            self._begin_rebuild()
            apply_plan(self.settings, self.catalog, plan)

        await self.run_with_lease("apply", apply)

    def _begin_rebuild(self) -> None:
        """Is called before `apply` changes anything."""

    async def _delete_processed_records(self, absent_views: Collection[str] = ()) -> None:
        """Let the records grow old that the running views have processed and checkpointed, and that the sinks have written."""
        ends = await self._wait_for_checkpoints(absent_views)
        # No pause lasts as long as the retention, so zombies learn first that they have lost their partitions.
        await self._wait_until_none(lambda: [one.name for one in self.processes if one.alive and one.paused])
        await asyncio.sleep(HEARTBEAT_SECONDS)
        await self._wait_until_none(lambda: self._find_unread(ends))
        for tp, end in ends.items():
            written = self.group(SINKS_GROUP).committed.get(tp, 0) if tp.topic in self._result_topics else end
            self.expired_records[tp.topic] += self.brokers.expire(*tp, min(end, written), self._list_topics_of_events())

    def _list_origins_of_events(self) -> set[str]:
        changing_topics = {table.topic for table in self.catalog.tables.values() if table.primary_key}
        return self.catalog.event_topics.keys() - changing_topics

    def _list_topics_of_events(self) -> set[str]:
        """Return the topics of all tables without a primary key, with their task topics."""
        origins = self._list_origins_of_events()
        return origins | set(map(self.division.name_task_topic, origins))

    def _find_unread(self, ends: dict[TP, int]) -> Iterator[str]:
        """The newest checkpoint may be that of a zombie, which the partition's owner has not reached."""
        for process, worker in self._workers:
            for tp, stage in worker.stages.items() if process.alive and worker.app.failure is None else ():
                if stage.live_offset < ends.get(tp, 0):
                    yield f"{process.name} has not read {tp.topic}[{tp.partition}]"

    async def _wait_until_none(self, find_problems: Callable[[], Iterable[str]], poll_seconds: float = 2) -> None:
        deadline = max(self.loop.time(), self.plan.duration) + PATIENCE_SECONDS
        while problems := list(find_problems()):
            if self.loop.time() > deadline or self._list_failures():
                raise ViolationError("; ".join(problems))
            await asyncio.sleep(poll_seconds)

    async def _wait_for_checkpoints(self, absent_views: Collection[str]) -> dict[TP, int]:
        """Return the present end offsets of all topics, once the checkpoints of the other views cover them."""
        self._append_ticks()  # so that no older checkpoint does
        ends = self._list_ends()
        await self._wait_until_none(partial(self.list_unrouted, ends))
        ends |= {tp: end for tp, end in self._list_ends().items() if tp.topic in self.deployment.catalog.routed_tables}
        await self._wait_until_none(lambda: self._find_unprocessed(ends, absent_views))
        return ends

    def _append_ticks(self) -> None:
        """Give each partition a record that changes no row: a tick, as earlier releases have written them."""
        headers = ((TICK_HEADER, b"%d" % self.kafka.now_ms),)
        for partition in range(PARTITIONS):
            self.kafka.append(self.topic, partition, [PlainRecord(-1, 0, None, None, headers)])

    def _list_ends(self) -> dict[TP, int]:
        return {
            TP(topic, partition): log.end
            for topic in self.brokers.topic_ids
            for partition, log in enumerate(self.kafka.topics[topic])
        }

    def _find_unprocessed(self, ends: dict[TP, int], absent_views: Collection[str]) -> Iterator[str]:
        checkpoints = list(self.ledgers())
        offsets = {TP(state.topic, state.partition): offset for state, offset, _ in checkpoints}
        expiring_topics = set(map(self.division.name_task_topic, self._list_origins_of_events()))
        for tp, end in ends.items():
            if tp.topic in expiring_topics and offsets.get(tp, 0) < end:
                yield f"no checkpoint covers {tp.topic}[{tp.partition}]"
        ledgers = {TP(state.topic, state.partition): ledger for state, _, ledger in checkpoints}
        for view in (view for view in self.deployment.catalog.views if view.name not in absent_views):
            for tp, end in ends.items():
                covered = ledgers.get(tp, {}).get(view.name, {}).get("covered", 0)
                if tp.topic in view.topics.values() and covered < end:
                    yield f"the checkpoint of {view.name} covers {covered} of {end} in {tp.topic}[{tp.partition}]"

    def _load_last_two_checkpoints(self, storage: FileStorage) -> Iterator[dict[str, Any]]:
        """Workers keep the older one in case the newer one is damaged."""
        numbers = range(self.division.tasks or PARTITIONS)
        places = {
            StateId(topic, number, 0): number % PARTITIONS for topic in self.deployment.plans for number in numbers
        }
        hidden_keys = set[bytes]()

        def read(spans: Any) -> Iterator[StoredRecord]:
            return (record for record in self.kafka.read(CHECKPOINTS, spans) if record.key not in hidden_keys)

        for _ in range(2):
            store = CheckpointStore(self.settings.kafka, CHECKPOINTS, PARTITIONS, read, storage=storage)
            yield from store.load(places).values()
            hidden_keys.update(newest.key for stored in scan(read, places).values() for newest in stored.complete()[:1])

    def _find_wrong_files(self) -> Iterator[str]:
        """Compare the store with what checkpoints and lists name, without regard to links."""
        storage = open_checkpoints(self.settings).storage
        snapshots = self._load_last_two_checkpoints(storage)
        states = [component["arrays"] for snapshot in snapshots for component in snapshot["components"].values()]
        needed_names = {segment.stored_file.name for state in states for segment in list_segments(state)}
        # A group only has a file once a list has named it.
        groups = [part.stored for state in states for part in state.values() if isinstance(part, SegmentGroup)]
        needed_names.update(path for group in groups for path in group.own_paths if path in self.store.files)
        needed_names.update(name for name in self.store.files if name.rpartition("/")[0] == storage.root)  # markers
        needed_names.update(name for name in self.store.files if f"/{STAMPS}/" in name)
        for folder in storage.list_table_folders():
            if table := read_list(storage, folder):
                needed_names.update(file.name for file in table.files.values())
                needed_names.update(table.locate_groups(folder))
                needed_names.update(name for name in self.store.files if f"{folder}/{LISTS}/{table.version}" in name)
        for path in storage.list_folders(storage.views_folder):
            view = ViewFolder(storage, path.rpartition("/")[2])
            needed_names.add(locate_view_list(path, view.version))
            needed_names.update(file.name for file in (SavedView(view.saved, storage).files if view.saved else ()))
        if missing_names := needed_names - self.store.files.keys():
            raise ViolationError(f"{len(missing_names)} needed files are missing, such as {min(missing_names)}")
        if unused_names := self.store.files.keys() - needed_names:
            yield f"{len(unused_names)} unused files are left, such as {min(unused_names)}"

    def _list_failures(self) -> list[str]:
        return [*self.unexpected_exits, *self.loop.crashes, *filter(None, [self.stuck])]
