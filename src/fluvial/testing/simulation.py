"""A simulated run: workers, sinks and a gateway on simulated servers, with seeded faults and a virtual clock.

`draw_plan` draws everything that determines a run from its seed, `Simulation` runs the plan, `checks` examines the result.

A fault kills, pauses or replaces a process, or disturbs Kafka or Cassandra. A zombie is a paused process that resumes after it
was replaced. A failpoint is a named place in the product's code, at which the simulation may kill the process. After the plan's
duration, all faults end, the services catch up and stop, and the tables are read.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal
from unittest import mock

from faust.types import TP

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.fetch import FetchedBatch, batch_of
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.reading import OffsetGoneError
from fluvial.errors import PublishError
from fluvial.settings import CassandraSettings, Clients, KafkaSettings, SinkSettings, WorkerSettings
from fluvial.sinks.app import Sink, SinkTopic
from fluvial.sinks.tables import ALERTS_TABLE, ALERTS_TARGET, declared_target
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.segments import segment_topic
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.results import ResultTable, TableSpec
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.worker.app import Worker, WorkerServices
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.testing.app import FetchConditions, SimulatedApp
from fluvial.testing.cassandra import (
    Key,
    ReplicaConditions,
    RowCells,
    SimulatedCassandra,
    SimulatedSession,
    VersionWatch,
)
from fluvial.testing.kafka import FencedError, Group, NetworkConditions, SimulatedKafka, SimulatedPublisher, one_span
from fluvial.testing.loop import NO_PROCESS, Process, ProcessKilled, StuckError, Trace, VirtualLoop, current_process
from fluvial.testing.memory import Deployment

KAFKA = KafkaSettings()
# The simulation has neither copiers nor transactions, and its scenarios decide when snapshots are taken and records deleted.
OMITTED_TASKS = frozenset({"copiers", "transactions", "snapshots", "trimming", "task-lag", "sinks", "waits"})
KEYSPACE = "simulated"
WORKERS_GROUP, SINKS_GROUP = "workers", "sinks"
CHECKPOINTS = checkpoint_topic(WORKERS_GROUP)
SEGMENTS = segment_topic(CHECKPOINTS)
PARTITIONS, WORKERS, SINKS = 2, 2, 2
REQUEST_SECONDS, RESPONSE_SECONDS, RECOVERY_SECONDS = 2.0, 3.0, 240.0
# How often the clock that times views jumps ahead, and by how much, so that a view seems slow.
SLOW_LAP_PROBABILITY = 0.004
SLOW_LAP_SECONDS = 1.5

FaultKind = Literal["kill", "pause", "replace", "stop", "join", "broker stall", "node down", "compaction", "bit flip"]
# How often each kind occurs.
FAULTS: dict[FaultKind, int] = {
    "kill": 4, "pause": 3, "replace": 2, "stop": 1, "join": 1, "broker stall": 1, "node down": 1, "compaction": 1, "bit flip": 1,
}  # fmt: skip
# The rows that readers would see: by the names of the replicas that they ask, then by table and primary key.
Views = Mapping[str, Mapping[str, Mapping[Key, RowCells]]]


@dataclass(frozen=True, slots=True)
class Message:
    """A message that is sent ``copies`` times at a virtual time. Without a ``topic``, it goes to the simulation's main topic."""

    at: float
    key: bytes
    value: bytes
    copies: int = 1
    topic: str = ""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault; ``at`` is its start and ``seconds`` its duration."""

    at: float
    kind: FaultKind
    target: str = ""
    seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything but the messages that determines a run. Times are virtual seconds.

    ``failpoint_probability`` says how likely a process is killed at each failpoint.
    """

    seed: int
    duration: float
    faults: tuple[Fault, ...]
    static_members: bool
    fetch_wait: tuple[float, float]
    max_fetch_records: int
    checkpoint_seconds: float
    rows_per_batch: int
    failpoint_probability: float
    network_conditions: NetworkConditions
    replica_conditions: ReplicaConditions

    def __str__(self) -> str:
        kinds = ", ".join(f"{f.kind} {f.target} at {f.at:.1f} s".replace("  ", " ") for f in self.faults)
        return f"{self.duration:.0f} s; {kinds or 'no faults'}"


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(seed)  # noqa: S311 -- repeatable
    fault_free = rng.random() < 0.1
    duration = rng.uniform(25, 60)
    faults = [] if fault_free else [_fault(rng, duration) for _ in range(rng.choice([1, 2, 3, 3, 4, 5, 7]))]
    if not fault_free and rng.random() < 0.4:
        faults += _outage_with_sink_faults(rng, duration)
    unreliable = not fault_free and rng.random() < 0.5
    return Plan(
        seed=seed,
        duration=duration,
        faults=tuple(sorted((f for f in faults if f.at < duration), key=lambda f: f.at)),
        static_members=rng.random() < 0.5,
        fetch_wait=rng.choice([(1.0, 3.0), (2.0, 6.0), (4.0, 9.0)]),
        max_fetch_records=rng.choice([5, 15, 60]),
        checkpoint_seconds=rng.choice([3.0, 7.0, 15.0]),
        rows_per_batch=rng.choice([1, 3, 100]),
        failpoint_probability=0.0 if fault_free else rng.choice([0.0, 0.0, 0.02, 0.08]),
        network_conditions=NetworkConditions(
            latency=rng.choice([(0.002, 0.04), (0.05, 1.5)]),
            offset_gap=rng.choice([0.0, 0.1]),
            delivery_lost=0.02 if unreliable and rng.random() < 0.5 else 0.0,
            delivery_unanswered=0.02 if unreliable and rng.random() < 0.5 else 0.0,
        ),
        replica_conditions=ReplicaConditions(
            latency=rng.choice([(0.001, 0.02), (0.02, 0.8)]),
            slow=rng.choice([0.1, 0.5]) if unreliable else 0.0,
            lost=rng.choice([0.05, 0.4]) if unreliable else 0.0,
            hot=rng.choice([0.0, 0.0, 0.3]) if unreliable else 0.0,
        ),
    )


def _fault(rng: random.Random, duration: float) -> Fault:
    at, kind = rng.uniform(2, duration), rng.choice([k for k, often in FAULTS.items() for _ in range(often)])
    services = [f"worker{i}" for i in range(WORKERS)] + [f"sink{i}" for i in range(SINKS)]
    match kind:
        case "kill":
            return Fault(at, kind, rng.choice([*services, "gateway"]), rng.choice([0.1, 2.0, 20.0]))
        case "pause" | "replace":
            return Fault(at, kind, rng.choice(services), rng.choice([2.0, 15.0, 30.0]))
        case "stop":
            return Fault(at, kind, rng.choice(services), rng.choice([0.1, 5.0]))
        case "join":
            return Fault(at, kind, rng.choice(["worker", "sink"]), rng.uniform(4, 25))
        case "node down":
            return Fault(at, kind, rng.choice(["node1", "node2", "node3", "node1 node2"]), rng.uniform(2, 25))
        case "broker stall":
            return Fault(at, kind, "", rng.uniform(1, 12))
        case "compaction" | "bit flip":
            return Fault(at, kind)


def _outage_with_sink_faults(rng: random.Random, duration: float) -> list[Fault]:
    """Return an outage of two of the three nodes, with faults of the sinks that wait for its end."""
    at, seconds = rng.uniform(5, duration), rng.uniform(6, 25)
    faults = [Fault(at, "node down", rng.choice(["node1 node2", "node2 node3"]), seconds)]
    for _ in range(rng.randint(1, 3)):
        kind: FaultKind = rng.choice(["kill", "kill", "stop", "join", "replace"])
        target = "sink" if kind == "join" else f"sink{rng.randrange(SINKS)}"
        faults.append(Fault(at + rng.uniform(0, seconds), kind, target, rng.choice([0.1, 5.0, 15.0])))
    return faults


def _find_cql_type(avro: Any) -> str:
    """Return the CQL type of a field of alerts."""
    if isinstance(avro, list):
        return _find_cql_type(next(branch for branch in avro if branch != "null"))
    name = avro if isinstance(avro, str) else avro["logicalType"]
    return {"string": "text", "int": "int", "long": "bigint", "double": "double", "timestamp-millis": "timestamp"}[name]


def _alerts_table(schema: Mapping[str, Any]) -> TableSpec:
    columns = {field["name"]: _find_cql_type(field["type"]) for field in schema["fields"]} | {"day": "date"}
    clustering = tuple((name, "asc") for name in ALERTS_TABLE.clustering)
    return TableSpec(ALERTS_TABLE.name, columns, ALERTS_TABLE.partition_key, clustering)


@dataclass(slots=True)
class Service:
    """A service and its current process, which a supervisor restarts as long as ``should_run`` is true."""

    name: str
    kind: str
    process: Process | None = None
    app: Any = None
    should_run: bool = True
    started: int = 0
    restart_seconds: float = 2.0

    def stop(self) -> None:
        """Stop the service gracefully, for good."""
        self.should_run = False
        if self.app is not None:
            self.app.stopping.set()


class Simulation:
    """The run of a plan: ``messages`` are sent to ``topic``, whose time begins at ``start_ms``."""

    group_class = Group

    def __init__(
        self,
        plan: Plan,
        deployment: Deployment,
        topic: str,
        messages: Sequence[Message],
        *,
        start_ms: int,
        trace: Trace | None = None,
        other_topics: Sequence[str] = (),
    ) -> None:
        """Prepare the servers. ``other_topics`` get the messages that name them."""
        self.topics = (topic, *other_topics)
        self.plan, self.deployment = plan, deployment
        self.topic, self.messages = topic, messages
        self.trace = trace or Trace()
        self.loop = VirtualLoop(self.trace, max_steps=80_000 + 500 * len(messages))
        self.rng = random.Random(plan.seed + 1)  # noqa: S311 -- repeatable
        self._lap_rng = random.Random(plan.seed + 2)  # noqa: S311 -- repeatable
        self._view_seconds = 0.0
        self.loop.executor_seconds = lambda: self.rng.uniform(0.001, 0.05)
        self.kafka = SimulatedKafka(self.loop, self.rng, plan.network_conditions, start_ms)
        for name in (*deployment.schemas, CHECKPOINTS, SEGMENTS):
            self.kafka.create(name, PARTITIONS)
        #: The table of each topic that the sinks read.
        self.written = {view.result_topic: declared_target(ResultTable(view)) for view in deployment.catalog.views}
        tables = list(deployment.tables)
        if ALERTS_TOPIC in deployment.schemas:
            self.written[ALERTS_TOPIC] = ALERTS_TARGET
            tables.append(_alerts_table(deployment.schemas[ALERTS_TOPIC]))
        self.cassandra = SimulatedCassandra(self.loop, self.rng, plan.replica_conditions, tables)
        self.fetching = FetchConditions(plan.fetch_wait, plan.max_fetch_records)
        self.watch = VersionWatch(self.cassandra)
        self.services: list[Service] = []
        self.processes: list[Process] = []
        self.zombies: list[Process] = []
        self.faults_ended = False
        self._clock_limit_ms = math.inf
        self.acknowledged: list[Message] = []
        self.unexpected_exits: list[str] = []
        self.stuck: str | None = None
        #: Final contents of the tables: read at QUORUM, and on each replica after a repair.
        self.at_quorum: Views = {}
        self.repaired: Views = {}
        self._workers: list[tuple[Process, Worker]] = []
        self._groups: dict[str, Group] = {}
        self._requests: asyncio.Queue[tuple[Message, asyncio.Future[None]]] = asyncio.Queue()

    def group(self, name: str) -> Group:
        """Return a consumer group, which is created on first use."""
        if name not in self._groups:
            self._groups[name] = self.group_class(
                self.loop, self.rng, {t: len(logs) for t, logs in self.kafka.topics.items()}
            )
            self._groups[name].start()
        return self._groups[name]

    def run(self) -> None:
        """Run the plan to its end."""
        with mock.patch.object(failpoints, "hit", self._reach_failpoint):
            try:
                self.loop.run_until_complete(self._main())
            except (StuckError, TimeoutError) as e:
                self.stuck = f"{type(e).__name__}: {e}"
            finally:
                self.loop.shut_down()

    def ledgers(self) -> Iterator[tuple[StateId, int, Mapping[str, Mapping[str, int]]]]:
        """Yield for each partition its id, the offset that its newest checkpoint covers, and that checkpoint's ledger.

        A ledger counts, for each table and view, what has happened to the records.
        """
        counts = {topic: len(self.kafka.topics.get(topic, ())) for topic in self.deployment.plans}
        ids = [StateId(t, p, 0) for t, count in counts.items() for p in range(count)]
        read = partial(self.kafka.read, CHECKPOINTS)
        for state_id, (covers, ledger) in CheckpointStore(KAFKA, CHECKPOINTS, PARTITIONS, read).ledgers(ids).items():
            yield state_id, covers, ledger

    # --- phases

    async def _main(self) -> None:
        for kind, count in (("worker", WORKERS), ("sink", SINKS)):
            for i in range(count):
                self._start(f"{kind}{i}", kind)
        self._start("gateway", "gateway")
        faults, operating, reading = [
            asyncio.create_task(c) for c in (self._inject_faults(), self.operate(), self.read_tables())
        ]
        sending = asyncio.create_task(self._send_all())
        await asyncio.sleep(self.plan.duration)
        self.end_faults()
        await asyncio.wait_for(sending, RECOVERY_SECONDS)
        await asyncio.gather(faults, operating)
        self._clock_limit_ms = self.kafka.now_ms  # or a view with a clock might never come to rest
        await self._wait_until_processed()
        reading.cancel()
        await self._stop_all()
        self.at_quorum = self.cassandra.views(2)
        self.cassandra.repair()
        self.repaired = self.cassandra.views(1)

    def end_faults(self) -> None:
        """End all faults, so that everything can recover."""
        self.trace.note("end of all faults")
        self.faults_ended = True
        self.fetching.wait, self.fetching.max_records = (1.0, 3.0), 60
        self.kafka.conditions, self.kafka.stalled_until = NetworkConditions(), 0.0
        self.cassandra.conditions = ReplicaConditions()
        for replica in self.cassandra.replicas:
            replica.up = True
        for process in self.processes:
            self._resume(process)

    async def read_tables(self) -> None:
        """Read all tables repeatedly, as `VersionWatch` does."""
        while True:
            await asyncio.sleep(self.rng.uniform(1.0, 6.0))
            self.watch.read_tables()

    async def _wait_until_processed(self) -> None:
        """Wait until all published records are processed and committed, and no view has work left."""
        deadline = self.loop.time() + RECOVERY_SECONDS
        while self.loop.time() < deadline:
            await asyncio.sleep(2.0)
            lagging = self._lagging_partitions() or self._unfinished_partitions()
            if not lagging:
                return
        self.stuck = f"consumer lag after {RECOVERY_SECONDS:.0f} s without faults: {', '.join(lagging)}"

    def _lagging_partitions(self) -> list[str]:
        return [
            f"{group} committed {self.group(group).committed.get(TP(topic, p), 0)} of {log.end} in {topic}[{p}]"
            for group, topics in ((WORKERS_GROUP, list(self.deployment.plans)), (SINKS_GROUP, list(self.written)))
            for topic in topics
            for p, log in enumerate(self.kafka.topics[topic])
            if self.group(group).committed.get(TP(topic, p), 0) != log.end
        ]

    def _unfinished_partitions(self) -> list[str]:
        """Describe the partitions whose worker is still catching up, or has rows to refresh."""
        workers = [worker for process, worker in self._workers if process.alive]
        # A process may have replaced a failed worker.
        stages = [
            (tp, stage) for worker in workers if worker.app.failure is None for tp, stage in worker.stages.items()
        ]
        unfinished = [
            f"{view.name} has dirty rows in {tp.topic}[{tp.partition}]"
            for view in self.deployment.catalog.views
            for tp, stage in stages
            if stage.ledger().get(view.name, {}).get("holds_rows")
        ]
        unfinished += [
            f"{branch.step.name} is isolated in {tp.topic}[{tp.partition}]"
            for tp, stage in stages
            for branch in stage.branches
            if branch.is_suspended
        ]
        for topic in self.deployment.plans:
            for partition, log in enumerate(self.kafka.topics[topic]):
                current = [s for tp, s in stages if tp == TP(topic, partition) and s.next_offset == log.end]
                if log.end and not current:
                    unfinished.append(f"no worker has processed {topic}[{partition}]")
        return unfinished

    async def _stop_all(self) -> None:
        for process in self.zombies:
            process.kill()
        stopping = []
        for service in self.services:
            service.stop()
            if service.kind == "gateway" and service.process is not None:
                service.process.kill()
            elif service.process is not None and service.process.alive:
                stopping.append(service.process.ended)
        if stopping:
            await asyncio.wait(stopping, timeout=90)
        if any(not e.done() for e in stopping) and self.stuck is None:
            self.stuck = "a service did not stop within 90 s"

    # --- messages

    async def _send_all(self) -> None:
        """Send all messages, keeping the order within each key."""
        by_key: dict[bytes, list[Message]] = {}
        for m in self.messages:
            by_key.setdefault(m.key, []).append(m)
        await asyncio.gather(*map(self._send, by_key.values()))

    async def _send(self, messages: Sequence[Message]) -> None:
        """Send messages in order. Repeat each one until the gateway acknowledges it."""
        for m in messages:
            await asyncio.sleep(max(0.0, m.at - self.loop.time()))
            for _ in range(m.copies):
                acknowledged = False
                while not acknowledged:
                    response: asyncio.Future[None] = self.loop.create_future()
                    self._requests.put_nowait((m, response))
                    with contextlib.suppress(TimeoutError, PublishError):
                        await asyncio.wait_for(response, RESPONSE_SECONDS)
                        acknowledged = True
            self.acknowledged.append(m)

    async def _forward(self, publisher: SimulatedPublisher, m: Message, response: "asyncio.Future[None]") -> None:
        error: PublishError | None = None
        try:
            await (await publisher.publish(m.topic or self.topic, one_span(m.key), one_span(m.value)))
        except PublishError as e:
            error = e
        if not response.done():
            response.set_result(None) if error is None else response.set_exception(error)

    # --- services

    def _start(self, name: str, kind: str) -> Service:
        service = Service(name, kind)
        self.services.append(service)
        self.loop.create_task(self._supervise(service), context=NO_PROCESS.copy())
        return service

    async def _supervise(self, service: Service) -> None:
        while service.should_run:
            process = self._spawn(service)
            ended = await process.ended
            if service.process is not process:  # its replacement has its own supervisor
                return
            if ended is not None:
                self.trace.note(f"{process.name} ends with {ended!r}")
                expected = isinstance(ended, PublishError | FencedError | ProcessKilled)
                if not expected:
                    self.unexpected_exits.append(f"{process.name} at {self.loop.time():.1f} s: {ended!r}")
            if service.should_run:
                await asyncio.sleep(service.restart_seconds)
                service.restart_seconds = 2.0

    def _spawn(self, service: Service) -> Process:
        service.started += 1
        process = Process(self.loop, f"{service.name}#{service.started}")
        service.process = process
        self.processes.append(process)
        self.trace.note(f"{process.name} starts")
        mains: dict[str, Callable[[Service, Process], Coroutine[Any, Any, None]]] = {
            "worker": self._worker, "sink": self._sink, "gateway": self._gateway,
        }  # fmt: skip
        process.start(lambda: mains[service.kind](service, process))
        return process

    def _clients(self, process: Process) -> Clients:
        def new_publisher(_: KafkaSettings, *, gapless: bool, **_limits: float) -> SimulatedPublisher:
            return SimulatedPublisher(self.kafka, process, gapless=gapless)

        return Clients(
            app=partial(SimulatedApp, process, self.kafka, self.group, self.fetching),
            publisher=new_publisher,
            read_checkpoints=partial(self.kafka.read, CHECKPOINTS),
            read_segments=partial(self.kafka.read, SEGMENTS),
            clock=self.loop.time,
            cpu_clock=lambda: 0.0,  # computation takes no time
            process_clock=lambda: 0.0,
            create_thread_clock=lambda: lambda: 0.0,
            view_clock=self._read_view_clock,
            read_batch=self._read_batch,
            omitted_tasks=OMITTED_TASKS,
            measures_costs=False,
            has_parallel_threads=False,
            wall_clock=lambda: self.kafka.now_ms / 1000,
            sql_clock=lambda: min(self.kafka.now_ms, self._clock_limit_ms) / 1000,
            rng=random.Random(self.rng.random()),  # noqa: S311 -- repeatable
        )

    def _read_view_clock(self) -> float:
        """Return the clock that times views.

        It jumps now and then, so that workers move a seemingly slow view to its own lane.
        """
        if self.plan.faults and not self.faults_ended and self._lap_rng.random() < SLOW_LAP_PROBABILITY:
            self._view_seconds += SLOW_LAP_SECONDS
        return self._view_seconds

    async def _read_batch(self, tp: TP, offset: int) -> FetchedBatch:
        await asyncio.sleep(self.kafka.latency())
        if offset < self.kafka.bounds(*tp)[0]:
            raise OffsetGoneError(tp, offset)
        records, next_offset = self.kafka.fetch(tp.topic, tp.partition, offset, 4 * self.fetching.max_records)
        return batch_of(columns_of(tp.topic, tp.partition, records, next_offset), offset)

    def new_stage_factory(self, instance_id: str | None = None) -> StageFactory:
        """Return what creates the stages of a worker."""
        settings = WorkerSettings(
            group=WORKERS_GROUP, instance_id=instance_id, checkpoint_seconds=self.plan.checkpoint_seconds
        )
        plans = self.deployment.plans
        decoders = {topic: self.deployment.decoder(topic) for topic in plans}
        partitions = dict.fromkeys(self.kafka.topics, PARTITIONS)
        return StageFactory(settings, plans, decoders, partitions, DeploymentRecord(0))

    async def _worker(self, service: Service, process: Process) -> None:
        """Run a worker. It takes nothing over from an earlier process, as if each start had lost its disk."""
        factory = self.new_stage_factory(self._instance_id(service))
        services = WorkerServices(extensions=(ViewTasks,))
        worker = Worker(KAFKA.with_clients(self._clients(process)), factory, self.deployment.writers, services)
        service.app = worker.app
        self._workers.append((process, worker))
        await worker.app.run()

    async def _sink(self, service: Service, process: Process) -> None:
        settings = SinkSettings(
            group=SINKS_GROUP, instance_id=self._instance_id(service), rows_per_batch=self.plan.rows_per_batch
        )
        cassandra = CassandraSettings(keyspace=KEYSPACE, request_timeout_seconds=REQUEST_SECONDS)
        topics = [
            SinkTopic(topic, target, self.deployment.decoder(topic), lambda *_: ())
            for topic, target in self.written.items()
        ]
        session = SimulatedSession(self.cassandra, process, KEYSPACE)
        clients = self._clients(process)
        sink = Sink(KAFKA.with_clients(clients), settings, cassandra.with_clients(clients), session, topics)
        service.app = sink.app
        await sink.app.run()

    async def _gateway(self, _: Service, process: Process) -> None:
        """Forward messages, and acknowledge each one after Kafka has acknowledged it."""
        publisher, forwarding = SimulatedPublisher(self.kafka, process), set[asyncio.Task[None]]()
        while True:
            task = asyncio.create_task(self._forward(publisher, *await self._requests.get()))
            forwarding.add(task)
            task.add_done_callback(forwarding.discard)

    def _instance_id(self, service: Service) -> str | None:
        return service.name.rstrip("'") if self.plan.static_members else None

    # --- faults

    def _reach_failpoint(self, name: str) -> None:
        """Kill the running process with the plan's probability."""
        process = current_process()
        if process is None or self.faults_ended or self.plan.failpoint_probability <= self.rng.random():
            return
        self.trace.note(f"{process.name} is killed at {name}")
        process.kill()
        raise ProcessKilled(name)

    async def _inject_faults(self) -> None:
        for fault in self.plan.faults:
            await asyncio.sleep(max(0.0, fault.at - self.loop.time()))
            self.trace.note(f"fault: {fault.kind} {fault.target} {fault.seconds:.1f}")
            self._inject(fault)

    def _inject(self, fault: Fault) -> None:
        service = next((s for s in self.services if s.name == fault.target), None)
        process = service.process if service is not None else None
        match fault.kind:
            case "kill" if process is not None and service is not None:
                service.restart_seconds = fault.seconds
                process.kill()
            case "pause" if process is not None:
                self._pause(process, fault.seconds)
            case "replace" if process is not None and service is not None and process.alive and service.should_run:
                # The process seems dead and is replaced. Later it resumes as a zombie.
                self._pause(process, fault.seconds)
                self.zombies.append(process)
                service.process = None
                self._start(f"{service.name}'", service.kind)
                service.name = f"{service.name} (zombie)"
            case "stop" if service is not None and service.app is not None:
                service.restart_seconds = fault.seconds
                service.app.stopping.set()
            case "join":
                joining = self._start(f"extra-{fault.target}{len(self.services)}", fault.target)
                self.loop.call_later(fault.seconds, joining.stop, context=NO_PROCESS)
            case "broker stall":
                self.kafka.stalled_until = self.loop.time() + fault.seconds
            case "node down":
                for replica in self.cassandra.replicas:
                    if replica.name in fault.target:
                        replica.up = False
                        self.loop.call_later(fault.seconds, setattr, replica, "up", True, context=NO_PROCESS)
            case "compaction":
                self.kafka.compact(CHECKPOINTS)
                self.kafka.compact(SEGMENTS)
            case "bit flip":
                self._corrupt_checkpoint()

    def _pause(self, process: Process, seconds: float) -> None:
        process.pause()
        self.loop.call_later(seconds, self._resume, process, context=NO_PROCESS)

    def _resume(self, process: Process) -> None:
        if process.paused:
            self.trace.note(f"{process.name} resumes")
            process.resume()

    def _corrupt_checkpoint(self) -> None:
        """Flip a bit in the newest record of checkpoint data, which excludes manifests."""
        for log in reversed(self.kafka.topics[CHECKPOINTS]):
            for i, r in reversed(list(enumerate(log.records))):
                if r.value and b"manifest" not in (r.key or b""):
                    at, bit = self.rng.randrange(len(r.value)), 1 << self.rng.randrange(8)
                    corrupted = r.value[:at] + bytes([r.value[at] ^ bit]) + r.value[at + 1 :]
                    log.records[i] = r._replace(value=corrupted)
                    return

    async def operate(self) -> None:
        """Do an operator's work during the run, which waits for its end. This does nothing unless a subclass overrides it."""
