"""A whole deployment on simulated servers: services that start as in production, and commands that run unchanged.

The settings carry simulated clients of Kafka, the registry and Cassandra, and the virtual clock. `_list_replacements` has
the functions that need a real process, and the module `time` for the caches and meters that have no settings.
"""

import asyncio
import functools
import importlib
import pkgutil
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import pytest
from faust.types import TP

import fluvial
from fluvial.base.formats.division import Division
from fluvial.base.transport.app import BatchAgent, BatchTopic
from fluvial.base.transport.commit_notes import encode_notes
from fluvial.base.transport.connection import accepts_connections
from fluvial.base.transport.consumer import collect_notes
from fluvial.base.transport.deployment import decode_deployment, deployment_topic
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.base.transport.groups import MAX_METADATA_BYTES
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.services import left_out, left_out_by_workers
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.divisions import settle_division
from fluvial.deployment.provision.lease import hold_command_lease, repeat_in_background
from fluvial.errors import CheckpointError, FluvialError, ProvisioningError
from fluvial.operations.apply.resize.planning import ResizePlanner
from fluvial.services.added_partitions import has_missed_change
from fluvial.services.lifecycle import owns_process, run_apps
from fluvial.services.overtaken import run_without_overtaken
from fluvial.services.reloading import FollowRevisions, Reload, Reloader, Revision
from fluvial.services.sink import build_sink
from fluvial.services.warm_up import warm_up
from fluvial.services.worker import build_worker, reload_worker
from fluvial.settings import Clients, Settings
from fluvial.stream_apps.checkpoints.format import decode_manifest
from fluvial.stream_apps.checkpoints.leases import hold_lease
from fluvial.stream_apps.declare.declaration import SqlSource, parse_sql
from fluvial.stream_apps.plan.applied import describe_declarations, store_applied
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import Declared, _build_catalog
from fluvial.stream_apps.views.deployment.table_reader import _run_to_end
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.testing.app import SimulatedApp
from fluvial.testing.cassandra import ReplicaConditions
from fluvial.testing.kafka import Group, NetworkConditions, SimulatedPublisher
from fluvial.testing.loop import NO_PROCESS, Process, Trace, current_process
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import (
    KEYSPACE,
    PARTITIONS,
    REQUEST_SECONDS,
    SINKS_GROUP,
    WORKERS_GROUP,
    Plan,
    Service,
    Simulation,
)
from support.settings import configured
from support.simulated import blocking, cql_session, kafka_clients
from support.simulated.cql import CqlCassandra
from support.simulated.polled_rows import StoredViews

Built = tuple[list[Any], Reload]

MAX_STEPS = 1_000_000
# How often a command may fail once the faults have ended: their effects last for a while.
ATTEMPTS_WITHOUT_FAULTS = 3
KILLED_COMMANDS = 0.3
CACHED_MANIFESTS = 128
# A worker rightly stops if it has missed a change while it was paused.
REFUSALS = (
    "has got the column",
    "in the deployment that this worker has read",
    "created again since the start of this worker",
)


class DeployedApp(SimulatedApp):
    """Adds what `run_apps` and `fluvial apply` need of an app."""

    def __init__(self, *arguments: Any, topics: Any, **options: Any) -> None:
        super().__init__(current_process(), *arguments, topics=topics, **options)
        self.batch_topics = topics
        self.batch_topic_names = [topic.name for topic in topics]
        self._switch_topics = None

    async def stop(self) -> None:
        self.stopping.set()

    async def resubscribe(
        self, topics: Sequence[BatchTopic], agent: BatchAgent, on_drained: Callable[[], None] = lambda: None
    ) -> None:
        """Switch to other topics at the next rebalance, and wait for that. ``agent`` consumes the new topics."""
        has_switched = asyncio.Event()

        def switch() -> None:
            self._topics = tuple(topic.name for topic in topics)
            for topic in self._topics:
                if topic not in dict(self._agents):
                    self._agents.append((topic, agent))
                    self._running_tasks.append(asyncio.create_task(self._agent(topic, agent)))
                    self._kafka.listen(topic, self._process, self.wake)
            self._must_rejoin = False
            on_drained()
            has_switched.set()

        self._switch_topics = switch
        self._must_rejoin = True
        await has_switched.wait()

    async def _run_generation(self) -> None:
        self.rebalancing = True
        if self._must_rejoin:
            self._switch_topics()
        await super()._run_generation()

    def _prepare_commit(self) -> Callable[[], None]:
        """Also commit the revision, and the positions of the views if the group keeps them."""
        store_offsets = super()._prepare_commit()
        group = self._group
        revisions = dict.fromkeys(self.prefixes, self.revision)
        descriptions = {}
        if self.describe_commit is not None and group.descriptions is not None:
            notes = {tp: encode_notes(collect_notes(self, tp), MAX_METADATA_BYTES) for tp in self.prefixes}
            descriptions = {tp: self.describe_commit(tp, MAX_METADATA_BYTES - len(notes[tp])) for tp in notes}

        def store() -> None:
            store_offsets()
            group.revisions |= revisions
            if group.descriptions is not None:
                group.descriptions |= descriptions

        return store


@dataclass(slots=True)
class DeployedGroup(Group):
    """Adds the metadata of the commits that commands read."""

    revisions: dict[TP, int] = field(default_factory=dict)
    #: The positions of the views. Members only commit them if this is not None, because few runs need them.
    descriptions: dict[TP, str] | None = None


class SimulatedDeployment(Simulation):
    """Subclasses implement `operate`. ``catalog`` has the declarations of the files."""

    #: The setting with which it is provisioned. Without it, it has `PARTITIONS` tasks and no routers, as after an upgrade.
    parallelism: int | None = None
    #: Whether `fluvial apply` then adds routers. If not, all steps run in division 0, which has races only with several tasks.
    gets_routers = False
    group_class = DeployedGroup

    def __init__(self, plan: Plan, catalog: Catalog, topic: str, trace: Trace, **options: Any) -> None:
        super().__init__(plan, Deployment(catalog), topic, (), trace=trace, **options)
        self.loop._max_steps = MAX_STEPS
        self.catalog = catalog
        self.settings = Settings(
            kafka={"partitions": PARTITIONS},
            cassandra={"keyspace": KEYSPACE, "request_timeout_seconds": REQUEST_SECONDS},
            worker={"group": WORKERS_GROUP, "shipped": False, "checkpoint_seconds": plan.checkpoint_seconds},
            sink={"group": SINKS_GROUP, "rows_per_batch": plan.rows_per_batch},
        )
        self.brokers = kafka_clients.Brokers(self.kafka, self.group, (WORKERS_GROUP, SINKS_GROUP))
        self.registry = kafka_clients.SimulatedRegistry()
        self.cassandra = CqlCassandra(self.loop, self.rng, ReplicaConditions(), ())
        self.stored_views = StoredViews(self.cassandra)
        with self._simulated_clients():
            if self.parallelism:
                self.settings = configured(self.settings, worker={"parallelism": self.parallelism})
                self.kafka.conditions = NetworkConditions()
                with self.hold_lease():
                    catalog = settle_division(self.settings, catalog)
                self.kafka.conditions = plan.network_conditions
            provision(self.settings.kafka, self.settings.registry, self.settings.cassandra, WORKERS_GROUP, catalog)
            self.kafka.conditions = NetworkConditions()
            with self.hold_lease():
                store_applied(self.settings, describe_declarations(self.settings, catalog))
            self.kafka.conditions = plan.network_conditions
        self.cassandra.conditions = plan.replica_conditions

    @property
    def division(self) -> Division:
        """The recorded one."""
        logs = self.kafka.topics.get(deployment_topic(WORKERS_GROUP), ())
        values = [record.value for log in logs for record in log.records if record.key == b"deployment"]
        return decode_deployment(values[-1], 0).division if values else Division()

    @property
    def deployment(self) -> Deployment:
        """The declarations with the topics of the recorded division. Those of ``catalog`` are as they were loaded."""
        return _divide(self._deployment, self.division) if self.division.is_routed else self._deployment

    @deployment.setter
    def deployment(self, deployment: Deployment) -> None:
        self._deployment = deployment

    def list_unrouted(self, ends: dict[TP, int] | None = None) -> list[str]:
        """Describe the partitions in which a router has not committed some ends, or the present ones."""
        return [
            f"the router has not passed {table.topic}[{partition}]"
            for table in self.deployment.catalog.routed_tables.values()
            for partition, log in enumerate(self.kafka.topics[table.topic])
            if self.group(router_group(self.settings, table)).committed.get(TP(table.topic, partition), 0)
            < (log.end if ends is None else ends.get(TP(table.topic, partition), 0))
        ]

    def _lagging_partitions(self) -> list[str]:
        return self.list_unrouted() or super()._lagging_partitions()

    def run(self) -> None:
        with self._simulated_clients():
            super().run()

    def hold_lease(self) -> AbstractContextManager:
        """Return what a command needs around the functions that the command line would call."""
        return hold_command_lease(self.settings, "a simulated command")

    @contextmanager
    def _repeat_in_background(self, attempt: Callable[[], None], seconds: float) -> Iterator[None]:
        process = current_process()

        def repeat() -> None:
            nonlocal timer
            if process is None or process.alive:
                timer = self.loop.call_later(seconds, repeat, context=NO_PROCESS)
                with suppress(FluvialError):
                    if process is None or self.has_running_threads(process):
                        attempt()

        timer = self.loop.call_later(seconds, repeat, context=NO_PROCESS)
        try:
            yield
        finally:
            timer.cancel()

    def has_running_threads(self, process: Process) -> bool:
        return not process.paused

    async def run_command(self, name: str, command: Callable[[], Any]) -> None:
        """Run a blocking function in a process that may be killed. Repeat it until it succeeds, as an operator would."""
        attempts_left = ATTEMPTS_WITHOUT_FAULTS
        while attempts_left:
            attempts_left -= self.faults_ended
            process = Process(self.loop, f"{name}#{len(self.processes)}")
            self.processes.append(process)
            self.trace.note(f"{process.name} starts")
            process.start(partial(self._run_to_end, process, command))
            if self.plan.faults and not self.faults_ended and self.rng.random() < KILLED_COMMANDS:
                self.loop.call_later(self.rng.expovariate(1 / 8), process.kill, context=NO_PROCESS)
            error = await process.ended
            self.trace.note(f"{process.name} ends with {error!r}")
            if isinstance(error, SystemExit):
                return
            if error is not None and not isinstance(error, FluvialError):
                self.unexpected_exits.append(f"{process.name}: {''.join(traceback.format_exception(error))}")
                return
            await asyncio.sleep(self.rng.uniform(1, 10))
        self.unexpected_exits.append(f"{name} still fails without faults: {error!r}")

    async def run_with_lease(self, name: str, command: Callable[[], Any]) -> None:
        """Like `run_command`, for a function that does not take the lease itself."""

        def run() -> None:
            with self.hold_lease():
                command()

        await self.run_command(name, run)

    def is_justified(self, error: FluvialError) -> bool:
        """Return whether a service is right to stop with this error."""
        return isinstance(error, CheckpointError | ChangeError) and any(
            refusal in error.message for refusal in REFUSALS
        )

    async def _run_to_end(self, process: Process, command: Callable[[], Any]) -> None:
        await blocking.run_blocking(command)
        process.kill(SystemExit(0))

    async def _worker(self, service: Service, process: Process) -> None:
        def build_apps(settings: Settings, catalog: Catalog) -> Built:
            worker = build_worker(settings, catalog, self.registry)
            self._workers.append((process, worker))
            return [worker.app], partial(reload_worker, worker, self.registry)

        await self._serve(service, build_apps)

    async def _sink(self, service: Service, process: Process) -> None:
        def build_apps(settings: Settings, catalog: Catalog) -> Built:
            sink = build_sink(settings, catalog, self.registry)
            return [sink.app], partial(sink.follow, self.registry)

        await self._serve(service, build_apps)

    async def _serve(self, service: Service, build_apps: Callable[[Settings, Catalog], Built]) -> None:
        """Do what `run_deployed` does, except that the supervisor starts the service again."""
        settings = configured(self.settings, **{service.kind: {"instance_id": self._instance_id(service)}})

        async def run_once(catalog: Catalog, follow: FollowRevisions, remaining: Settings) -> None:
            try:
                apps, reload = build_apps(remaining, catalog)
            except FluvialError as error:  # a server is down
                self.trace.note(f"{service.name} refuses to start: {error}")
                return
            service.app = apps[0] if apps else None
            async with follow(remaining, [reload]):
                try:
                    await run_apps(apps, reloader.wait_for_restart())
                except MissingOffsetsError as error:
                    if not self.is_justified(error):
                        self.unexpected_exits.append(f"{service.name} lacks records: {error.message}")
                    raise

        async def serve(revision: Revision, follow: FollowRevisions) -> None:
            await run_without_overtaken(
                revision.settings, revision.catalog, partial(run_once, revision.catalog, follow)
            )

        try:
            reloader = Reloader(
                settings, self._load_for_service(), left_out if service.kind == "sink" else left_out_by_workers
            )
            if reloader.is_idle:
                service.app = None
                await reloader.wait_for_restart()
                return
            first_deployment = reloader.revision.deployment
            try:
                await reloader.run(serve)
            except ProvisioningError as error:  # a resize deletes the former topics, also those of a paused worker
                if not await asyncio.to_thread(has_missed_change, first_deployment, reloader.revision):
                    raise
                self.trace.note(f"{service.name} restarts after a missed change: {error}")
        except FluvialError as error:
            if not self.is_justified(error):
                raise
            self.trace.note(f"{service.name} stops: {error}")

    def _load_for_service(self) -> Catalog:
        return self.catalog

    def _new_app(self, *arguments: Any, **options: Any) -> DeployedApp:
        app = DeployedApp(self.kafka, self.group, self.fetching, *arguments, **options)
        app.topic_ids = dict(self.brokers.topic_ids)
        return app

    def _new_publisher(self, settings: Any, *, gapless: bool, **limits: float) -> SimulatedPublisher:
        return SimulatedPublisher(self.kafka, current_process(), gapless=gapless)

    def _create_clients(self) -> Clients:
        return replace(
            self._clients(None),
            omitted_tasks=self._clients(None).omitted_tasks - {"waits"},
            sleep=blocking.sleep_in_any_thread,
            app=self._new_app,
            publisher=self._new_publisher,
            kafka_admin=partial(kafka_clients.SimulatedAdmin, self.brokers),
            kafka_consumer=partial(kafka_clients.SimulatedConsumer, self.brokers),
            kafka_producer=partial(kafka_clients.SimulatedProducer, self.brokers),
            log_reader=partial(kafka_clients.SimulatedLogReader, self.brokers, self.fetching),
            describe_group=partial(kafka_clients.describe_group, self.brokers),
            delete_topics=partial(kafka_clients.delete_topics, self.brokers),
            list_group_protocols=partial(kafka_clients.list_group_protocols, self.brokers),
            registry=lambda settings, **options: self.registry,
            cassandra=partial(cql_session.CqlSession, self.cassandra),
        )

    def _list_replacements(self) -> dict[Any, Any]:
        return {
            time: blocking.VirtualTime(self.kafka),
            _run_to_end: blocking.wait_for,
            accepts_connections: lambda kafka: True,
            parse_sql: _parse_once,
            _build_catalog: _plan_once,
            # All processes of a run read the same few manifests hundreds of times, and none changes one.
            decode_manifest: functools.lru_cache(CACHED_MANIFESTS)(decode_manifest),
            owns_process: lambda: False,
            warm_up: lambda *arguments: None,
            hold_lease: lambda *arguments: nullcontext(),  # it needs a real thread
            repeat_in_background: self._repeat_in_background,
        }

    @contextmanager
    def _simulated_clients(self) -> Iterator[None]:
        self.settings = self.settings.with_clients(self._create_clients())
        with pytest.MonkeyPatch.context() as patch:
            for original, replacement in self._list_replacements().items():
                for module, name in _find_references(original):
                    patch.setattr(module, name, replacement)
            # Each request draws a delay. With one for any number of topics, the course of a seed does not depend on this limit.
            patch.setattr("fluvial.base.transport.admin.MANY_TOPICS", 0)
            patch.setattr(asyncio, "run", blocking.wait_for)
            if not self.gets_routers:
                patch.setattr(ResizePlanner, "_list_unrouted_tables", lambda _: {})
            yield


_parse_once = functools.cache(parse_sql)


@functools.cache
def plan_sql(*sources: SqlSource) -> Catalog:
    return Catalog([_parse_once(source) for source in sources])


def _plan_once(settings: Settings, declared: Declared, has_subject: Any, build: Any = _build_catalog) -> Catalog:
    """All processes of a run plan the same few texts."""
    if declared.declarations and all(one.sql and not one.functions for one in declared.declarations):
        return plan_sql(*(one.sql for one in declared.declarations))
    return build(settings, declared, has_subject)


@functools.cache
def _divide(deployment: Deployment, division: Division) -> Deployment:
    return Deployment(deployment.catalog.with_division(division))


@functools.cache
def _find_references(original: Any) -> list[tuple[ModuleType, str]]:
    return [(module, name) for module in _import_all() for name, value in vars(module).items() if value is original]


@functools.cache
def _import_all() -> list[ModuleType]:
    """A module that is first imported during a run would get the originals, or keep the replacements."""
    names = [module.name for module in pkgutil.walk_packages(fluvial.__path__, "fluvial.")]
    return [importlib.import_module(name) for name in names if name != "fluvial.__main__" and find_spec(name)]
