"""Runs a fault trial: publish events, inject seeded faults into real processes, and check the invariants.

A row of the fault matrix is a `Scenario`. Its function ``faults`` gets the running `ViewTrial` and injects the faults:

    def kill_workers(t: ViewTrial) -> None:
        for _ in range(t.rng.randint(2, 3)):
            t.wait(0.5, 3.0)
            t.kill(t.rng.choice(t.workers))

    outcome = ViewTrial(Scenario(1, "SIGKILL a worker", kill_workers), 17, settings, tmp_path).run()
    assert not outcome.violations

Random decisions use ``t.rng``, so that a seed repeats them.
"""

import os
import random
import shutil
import signal
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.registry import Registry
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.errors import FluvialError
from fluvial.operations.cluster import LocalCluster
from fluvial.serving.freshness import FreshnessObserver
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.programs import FLUVIAL
from support.proxy import Proxy
from support.settings import configured
from support.trials import checks
from support.trials.load import LoadPublisher, Shape
from support.trials.processes import ManagedProcess, Processes
from support.trials.report import Outcome
from support.trials.views import TrialViews
from support.trials.watch import ConsumerGroups, VersionReader
from support.view_deployments import ViewDeployment
from support.waiting import rest

SESSION_SECONDS = KafkaSettings().session_seconds
RECOVERY_SECONDS = 30.0
DRAIN_SECONDS = 150.0
START_SECONDS = 300.0
PEAK_MB = 1200.0
CHECK_SECONDS = 0.1

NetworkFault = Literal["cut", "delay", "reset", "half_close", "refuse"]


class Trial:
    """Processes and servers under seeded faults; the public methods are for the faults.

    ``cluster`` is needed for faults of servers. ``proxies`` are by the name of the server behind them.
    """

    def __init__(self, outcome: Outcome, settings: Settings, folder: Path, cluster: LocalCluster | None = None) -> None:
        self.outcome = outcome
        self.rng = random.Random(f"{outcome.row}/{outcome.seed}")
        self.name = f"r{outcome.row}s{outcome.seed}_{uuid.uuid4().hex[:6]}"
        self.folder = folder / self.name
        self.folder.mkdir(parents=True)
        self.cluster = cluster
        worker = {"group": f"{self.name}-worker", "checkpoint_seconds": 1.0}
        self.settings = configured(settings, worker=worker, sink={"group": f"{self.name}-sink"})
        self.catalog: Catalog
        self.proxies: dict[str, Proxy] = {}
        self.processes = Processes(self.folder, self.on_killed)
        self.restart_seconds = 0.0
        self.started = time.monotonic()

    def run(self) -> Outcome:
        """Run the trial. Keep its folder with the logs only after a violation or an error."""
        with ExitStack() as stack:
            stack.callback(self.processes.close)
            self.run_phases(stack)
        self.outcome.violations += self.processes.violations
        self.outcome.seconds = time.monotonic() - self.started
        if not self.outcome.violations and "FLUVIAL_FAULTS_KEEP" not in os.environ:
            shutil.rmtree(self.folder, ignore_errors=True)
        return self.outcome

    def run_phases(self, stack: ExitStack) -> None:
        """Start the processes, inject the faults and check the result; ``stack`` cleans up afterwards."""
        raise NotImplementedError

    def on_killed(self, process: ManagedProcess) -> None:
        """React to a process that was killed on purpose."""

    def observe(self) -> None:
        """Update measurements; called repeatedly while the trial waits."""

    def wait(self, least: float, most: float | None = None) -> None:
        """Wait for a random time between ``least`` and ``most`` seconds; killed processes are restarted meanwhile."""
        self.wait_until(lambda: False, least if most is None else self.rng.uniform(least, most))

    def wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait for a condition and restart killed processes meanwhile; return whether it became true."""
        deadline = time.monotonic() + seconds
        checked = time.monotonic()
        while not (done := condition()) and time.monotonic() < deadline:
            self.processes.check(self.restart_seconds)
            self.observe()
            time.sleep(max(CHECK_SECONDS, rest(checked)))
            checked = time.monotonic()
        return done

    def note(self, fault: str) -> None:
        """Record a fault and its time."""
        self.outcome.faults.append(f"{time.monotonic() - self.started:.1f} {fault}")

    def _end_phase(self, phase: str) -> None:
        self.outcome.phases[phase] = round(time.monotonic() - self.started, 1)

    def add_violation(self, what: str) -> None:
        """Record a violation of an invariant."""
        self.outcome.violations.append(what)

    def kill(self, name: str) -> None:
        """SIGKILL a process; it is restarted after `restart_seconds`."""
        self.note(f"kill {name}")
        self.processes.send(name, signal.SIGKILL)

    def pause(self, name: str) -> None:
        """SIGSTOP a process."""
        self.note(f"pause {name}")
        self.processes.send(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """SIGCONT a process."""
        self.note(f"resume {name}")
        self.processes.send(name, signal.SIGCONT)

    def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> None:
        """Send SIGTERM or SIGINT to a process, which then leaves its consumer group, and wait until it has exited."""
        self.note(f"{number.name} {name}")
        self.processes.stop(name, number)

    def start(self, name: str, failpoints: str = "", **environment: str) -> None:
        """Start a stopped process; failpoints apply to this start, settings also to later ones."""
        self.note(f"start {name} {failpoints}".rstrip())
        process = self.processes.by_name[name]
        process.environment = {**process.environment, **environment}
        process.exits = 0
        self.processes.start(name, failpoints)

    def restart(self, name: str, failpoints: str = "", **environment: str) -> None:
        """Restart a process with SIGTERM."""
        self.stop(name)
        self.start(name, failpoints, **environment)

    def wait_for_exit(self, name: str, seconds: float = 40.0) -> bool:
        """Wait until a process has exited since its last `start`; return whether it has."""
        exited = self.wait_until(lambda: self.processes.by_name[name].exits > 0, seconds)
        self.note(f"{name} {'died' if exited else 'did not die'}")
        return exited

    def allow_exit(self, name: str) -> None:
        """Let the process exit by itself without a violation; it is not restarted then."""
        self.processes.by_name[name].may_exit = True

    def kill_servers(self, names: Sequence[str], least: float, most: float | None = None) -> None:
        """SIGKILL servers and start them again after a while."""
        assert self.cluster is not None
        for name in names:
            self.note(f"kill {name}")
            self.cluster.kill(name)
        try:
            self.wait(least, most)
        finally:
            for name in names:
                self.cluster.start_server(name)

    def pause_server(self, name: str, least: float, most: float | None = None) -> None:
        """Pause a server for a while, as a long garbage collection does."""
        assert self.cluster is not None
        self.note(f"pause {name}")
        self.cluster.pause(name)
        try:
            self.wait(least, most)
        finally:
            self.cluster.resume(name)

    def disturb(self, names: Sequence[str], fault: NetworkFault, least: float, most: float | None = None) -> None:
        """Cut, delay, reset, half-close or refuse the connections to some servers for a while."""
        self.note(f"{fault} {' '.join(names)}")
        for name in names:
            proxy = self.proxies[name]
            proxy.delay(0.2) if fault == "delay" else getattr(proxy, fault)()
        self.wait(least, most)
        for name in names:
            self.proxies[name].restore()


@dataclass(frozen=True)
class Scenario:
    """A row of the fault matrix.

    ``posts`` is the share of trials that also have posts, with their sessions and hashtags. ``environment`` contains additional
    settings of all processes. ``failpoints``, by process name, apply to the first start. ``proxied``: all clients connect to
    the cluster through `Trial.proxies`; it must have a proxied listener.
    """

    row: int
    title: str
    faults: Callable[["ViewTrial"], None]
    shape: Shape = Shape()  # noqa: RUF009 -- frozen
    workers: int = 2
    partitions: int = 3
    posts: float = 0.4
    environment: Mapping[str, str] = field(default_factory=dict)
    recovery_seconds: float = RECOVERY_SECONDS
    failpoints: Mapping[str, str] = field(default_factory=dict)
    proxied: bool = False


class ViewTrial(Trial):
    """Workers and a sink that run views over a seeded load, during the faults of a scenario."""

    def __init__(
        self, scenario: Scenario, seed: int, settings: Settings, folder: Path, cluster: LocalCluster | None = None
    ) -> None:
        super().__init__(Outcome(scenario.row, scenario.title, seed), settings, folder, cluster)
        self.scenario = scenario
        has_posts = self.rng.random() < scenario.posts
        self.views = TrialViews(random.Random(f"views {scenario.row}/{seed}"), scenario.shape, has_posts=has_posts)
        sql_file = self.folder / "views.sql"
        sql_file.write_text(self.views.declarations)
        self.settings = configured(
            self.settings,
            worker={"declarations": str(sql_file), "shipped": False},
            kafka={"partitions": scenario.partitions},
        )
        self.workers = [f"worker-{i}" for i in range(1, scenario.workers + 1)]
        self.sink = "sink-1"
        self.restart_seconds = self.rng.choice((0.0, 0.0, 0.5, 2.0))
        self.environment: dict[str, str] = {}
        self._commands: Commands
        self._writers: dict[str, DatumWriter]
        self.publisher: LoadPublisher
        self.groups: ConsumerGroups

    def add_worker(self, name: str) -> None:
        """Add a worker without starting it."""
        self.processes.add(name, (FLUVIAL, "worker"), self.environment)

    def on_killed(self, process: ManagedProcess) -> None:
        """Start to measure the recovery."""
        s = self.settings
        self.groups.start_recovery(process.name, s.sink.group if process.name == self.sink else s.worker.group)

    def observe(self) -> None:
        """Update the recoveries."""
        try:
            self.groups.update_recoveries()
        except FluvialError as e:
            self.note(f"(Kafka does not answer: {e.message})")

    def run_phases(self, stack: ExitStack) -> None:
        """Publish the load, inject the faults, wait until everything is processed, and check the invariants."""
        self.settings = stack.enter_context(separate_deployment(self.settings, "faults"))
        stack.callback(self.processes.close)
        clients = self._with_proxies(stack) if self.scenario.proxied else self.settings
        self._prepare(clients)
        self._end_phase("prepared")
        reader = VersionReader(self.settings.cassandra, self.catalog.views)
        for name in (*self.workers, self.sink):
            self.processes.start(name, self.scenario.failpoints.get(name, ""))
        with reader, self.publisher:
            if not self.wait_until(self._has_progress, START_SECONDS):
                self.add_violation(f"I6: no progress within {START_SECONDS:.0f} s of the start")
            self._end_phase("at work")
            self.publisher.resume.set()
            self.scenario.faults(self)
            self._end_phase("faults over")
            self._drain()
            self._end_phase("drained")
            for name in [n for n in self.processes.by_name if n != self.sink] + [self.sink]:
                self.processes.stop(name)
            self._end_phase("stopped")
        self._check(reader)

    def _with_proxies(self, stack: ExitStack) -> Settings:
        """Start a proxy to every server, and return settings with their addresses."""
        assert self.cluster is not None
        for server in self.cluster.status():
            if "proxied" in server.ports:
                proxy = Proxy(("127.0.0.1", server.ports["proxied"]), server.ports["proxy"])
                self.proxies[server.name] = stack.enter_context(proxy)
        s = self.settings
        brokers = ",".join(f"127.0.0.1:{p.port}" for p in self.proxies.values())
        node = stack.enter_context(Proxy((s.cassandra.contact_points.split(",")[0], s.cassandra.port)))
        self.proxies["cassandra-1"] = node
        return configured(s, kafka={"brokers": brokers}, cassandra={"contact_points": "127.0.0.1", "port": node.port})

    def _prepare(self, clients: Settings) -> None:
        s = self.settings
        self._commands = Commands(environment(s), self.folder)
        self._commands.run("init")
        self.catalog = load_catalog(s).with_division(read_deployment(s).division)
        self._writers = {name: self._create_writer(table.topic) for name, table in self.catalog.tables.items()}
        results = frozenset(result.result_topic for result in self.catalog.results.values())
        self.groups = ConsumerGroups(s.kafka, {s.worker.group: frozenset(self.catalog.plans()), s.sink.group: results})
        self.publisher = LoadPublisher(clients.kafka, self.views.build_chunks(s.kafka, self._writers))
        self.environment = environment(clients, **self.scenario.environment)
        for name in self.workers:
            self.add_worker(name)
        self.processes.add(self.sink, (FLUVIAL, "sink"), self.environment)

    def _create_writer(self, topic: str) -> DatumWriter:
        schema = self.catalog.schema_of(topic)
        with Registry(self.settings.registry) as registry:
            return DatumWriter(schema, registry.schema_id(f"{topic}-value", schema))

    def _has_progress(self) -> bool:
        try:
            return all(any(p.committed > 0 for p in self.groups.positions(g)) for g in self.groups.topics)
        except FluvialError:
            return False  # Kafka does not answer yet

    def _drain(self) -> None:
        if not self.wait_until(lambda: not self.publisher.is_alive(), DRAIN_SECONDS):
            self.add_violation(f"I6: not everything was acknowledged within {DRAIN_SECONDS:.0f} s")
        if self.publisher.error is not None:
            self.add_violation(f"I1: publishing failed: {self.publisher.error!r}")
        last: tuple[int, ...] = ()

        def settled() -> bool:
            nonlocal last
            try:
                lag, ends = self.groups.lag()
                if lag == 0:  # the checkpoints must cover the log too
                    lag = sum(e.end - e.covered for e in read_ledger(self.settings, self.catalog))
            except FluvialError:
                return False
            # The lag must be 0 twice with the same end offsets: processed records may have produced new ones in between.
            same, last = ends == last, ends if lag == 0 else ()
            return lag == 0 and same

        if not self.wait_until(self._follow_views(), DRAIN_SECONDS):
            self.add_violation(f"I6: the views are not up to date after {DRAIN_SECONDS:.0f} s")
        if not self.wait_until(settled, DRAIN_SECONDS):
            lag, _ = self.groups.lag()
            self.add_violation(f"I6: {lag} records are not processed after {DRAIN_SECONDS:.0f} s")
        self.groups.update_recoveries()

    def _follow_views(self) -> Callable[[], bool]:
        """Return a function that tells whether the views have all that Kafka had acknowledged at its first call."""
        observer = FreshnessObserver(self.settings, self.catalog, self.catalog.views)

        def are_up_to_date() -> bool:
            observer.observe([view.name for view in self.catalog.views])
            return observer.find_stale((view.name for view in self.catalog.views), 0) is None

        return are_up_to_date

    def _check_views(self) -> None:
        self.outcome.rows += sum(map(len, self.views.expected.values()))
        with connected(self.settings.cassandra, "read", keyspace=self.settings.cassandra.keyspace) as session:
            deployment = ViewDeployment(self.settings, self._commands, session)
            self.outcome.violations += self.views.find_differences(deployment)

    def _check(self, reader: VersionReader) -> None:
        s, o = self.settings, self.outcome
        o.events = self.publisher.journal.events
        for name, table in self.catalog.tables.items():
            log = checks.read_topic(s.kafka, table.topic)
            o.violations += checks.check_log(self.publisher.journal, table.topic, log)
            valid_values = set(map(self._writers[name].write, self.views.events[name]))
            o.violations += checks.check_dead_letters(s.kafka, table.topic, log, valid_values)
        self._check_views()
        o.violations += reader.violations[:10]
        if reader.rounds == 0:
            self.add_violation(f"I3: no table could be read during the trial: {reader.errors[-1:]}")
        tables_of_events = [name for name, table in self.catalog.tables.items() if not table.primary_key]
        o.violations += checks.check_ledger(
            s, self.catalog, {name: len(self.views.events[name]) for name in tables_of_events}
        )
        for r in self.groups.recoveries:
            if r.seconds is None:
                self.add_violation(f"I6: {r.name} did not recover")
            else:
                o.recoveries.append(round(r.seconds, 2))
                if r.seconds > self.scenario.recovery_seconds:
                    self.add_violation(f"I6: {r.name} took {r.seconds:.1f} s to recover")
        o.peak_mb = round(max(self.processes.peak_mb.values(), default=0.0), 1)
        if o.peak_mb > PEAK_MB:
            self.add_violation(f"I7: a process took {o.peak_mb:.0f} MiB")
