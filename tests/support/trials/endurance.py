"""One deployment with pipelines and views, for an hour or more: steady load, a changed declaration, and random faults."""

import contextlib
import random
import shutil
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil

from fluvial.errors import FluvialError
from fluvial.operations.cluster import LocalCluster
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.transport.admin import partition_counts
from support.all_tables import EXAMPLES, STATEMENTS, Event, expected_tables
from support.programs import FLUVIAL
from support.trials import ceilings, rides, shop, visits
from support.trials.ceilings import MB, Usage, in_megabytes
from support.trials.convergence import ConvergenceTrial, Size
from support.trials.disks import folder_bytes, measure_servers
from support.trials.levels import Levels
from support.trials.plain_producer import PlainProducer, SteadyProducer
from support.trials.report import ENDURANCE_ROW, Outcome
from support.trials.trial import PEAK_MB, SESSION_SECONDS

FAULT_SECONDS, SAMPLE_SECONDS = 30.0, 15.0
# A shorter run is a rehearsal: nothing has had the time to level off.
FULL_RUN_SECONDS = 3600.0
UNRELIABLE_SHARE = 0.005
# Each topic gets an event of the last days so often.
HISTORY_SECONDS = 10.0
CHANGE_AT_SHARE = 0.15
SERVICES = ("worker-0", "worker-1", "sink-0", "sink-1", "ticker", "copier")
# They are never killed or stopped, because a restart would hide a leak.
SURVIVORS = ("worker-0", "sink-0")
MEASURED_IN_A_FULL_RUN = (
    "disk of a worker",
    "disk of a broker, logs",
    "disk of a broker, a partition of checkpoints",
    "disk of a node, tables",
    f"forgotten keys of {visits.VISIT_MINUTE}",
    visits.VISIT_MINUTE,
    visits.MACHINE_RUNS,
    *(f"state of {view}" for view in ceilings.STORED_COPIES),
)

PEAK, WITH_LOW = '"peak": Max("power")}', '"peak": Max("power"), "low": Min("power")}'
NOT_APPLIED_YET = "`fluvial apply` if a pipeline has changed"
CHANGED_STATEMENTS = STATEMENTS | {
    "meter_hour": STATEMENTS["meter_hour"].replace("max(power) AS peak", "max(power) AS peak, min(power) AS low")
}


class EnduranceTrial(ConvergenceTrial):
    """Two workers, two sinks, a ticker and a copier with their default settings, on three brokers and three nodes."""

    ROW, TITLE = ENDURANCE_ROW, "endurance: a random fault of a service or server about every 30 s"

    def __init__(self, seconds: float, seed: int, cluster: LocalCluster, folder: Path) -> None:
        history = int(seconds / HISTORY_SECONDS)
        size = Size(history, hours=80, seconds=seconds, kills=0, workers=2, partitions=2, converge_seconds=900.0)
        super().__init__(size, seed, cluster.settings, folder, cluster)
        self.is_rehearsal = seconds < FULL_RUN_SECONDS
        # Beside the trial's folder, which is deleted after a success.
        self.levels = Levels(folder / f"{self.name}-samples.ndjson")
        self._checkpoints: CheckpointFollower
        self._loaded_since: float | None = None
        self._sampled_at = 0.0
        self._events: dict[str, list[Event]] = {}
        self._next_faults: list[Callable[[], None]] = []

    def run(self) -> Outcome:
        """Run the trial. An error is a violation too, so that the other verdicts are not lost."""
        with self._reporting_errors("the trial"):
            return super().run()
        self.outcome.violations += self.processes.violations
        return self.outcome

    def run_phases(self, stack: ExitStack) -> None:
        """Inject faults for the whole time. Then all tables must equal SQL, and nothing may have grown too much."""
        self._separate(stack, SESSION_SECONDS)
        energy = next(Path(file) for file in EXAMPLES if Path(file).parent.name == "energy")
        own_energy = shutil.copytree(energy.parent, self.folder / "energy") / energy.name
        orders = shop.ShopServices(self.settings, random.Random(self.rng.random()), UNRELIABLE_SHARE)
        self._declare(
            [
                *(file for file in EXAMPLES if file != str(energy)),
                str(own_energy),
                shop.DECLARATION,
                self._write_declaration("visits.py", visits.DECLARATION),
                self._write_declaration("rides.sql", rides.TABLES + rides.VIEWS),
            ]
        )
        self._follow_checkpoints()
        for name in SERVICES:
            self._start_service(name)
        producer = self._start_producer(stack)
        # `author_sessions` identifies posts without their time, so an endless session would have to keep all of them.
        producer.authors_take_turns = True
        producer.unreliable_share = UNRELIABLE_SHARE
        others = [orders, *self._new_producers()]
        for other in others:
            stack.callback(other.stopped.set)
            other.start()
        self._events = {topic: sent for one in (producer, *others) for topic, sent in one.sent.items()}
        self._loaded_since = time.monotonic()

        with self._reporting_errors("the faults"):
            self._inject_faults_until(CHANGE_AT_SHARE)
            self._start_change(own_energy)
            self._inject_faults_until(1.0)
        self._conclude(producer, others)

    def _new_producers(self) -> list[SteadyProducer]:
        pings = visits.VisitProducer(
            self.settings, self.catalog, random.Random(self.rng.random()), int(time.time() * 1000)
        )
        pings.unreliable_share = UNRELIABLE_SHARE
        return [
            pings,
            rides.RideProducer(self.settings, self.catalog, random.Random(self.rng.random()), UNRELIABLE_SHARE),
        ]

    def _conclude(self, producer: PlainProducer, others: list[SteadyProducer]) -> None:
        """Give every verdict, whichever step fails."""
        with self._reporting_errors("the change"):
            if not self.wait_until(self._is_change_applied, self.size.converge_seconds):
                self.add_violation(f"I6: `fluvial apply` has not finished: {self.processes.last_log_lines('apply')}")
        # A service that starts between the edit and the alterations rightly refuses to run, and is started again.
        self.processes.violations[:] = [line for line in self.processes.violations if NOT_APPLIED_YET not in line]
        with self._reporting_errors("the loss of all disks"):
            self._lose_disks(self.workers)
        for other in others:
            with self._reporting_errors(type(other).__name__):
                assert other.is_alive(), "it has stopped sending"
                other.stop()
        with self._reporting_errors("closing the windows"):
            self._finish_sending(producer)
        with self._reporting_errors("the comparison of pipelines"):
            expected = expected_tables(self._events, CHANGED_STATEMENTS) | shop.expected_shop_tables(self._events)
            self._require_convergence(self._events, expected | visits.expected_visit_tables(self._events))
        with self._reporting_errors("the comparison of views"):
            self._require_equal_views(self._events)
        self._check_levels()

    @contextlib.contextmanager
    def _reporting_errors(self, step: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            self.add_violation(f"error in {step}: {error!r}")

    def _start_service(self, name: str) -> None:
        self._disk_of(name).mkdir()
        variables = {**self.commands.environment, "FLUVIAL_WORKER__VIEW_CACHE_DIR": str(self._disk_of(name))}
        self.processes.add(name, (FLUVIAL, name.partition("-")[0]), variables)
        self.processes.start(name)

    def _disk_of(self, name: str) -> Path:
        return self.folder / f"{name}-disk"

    def note(self, fault: str) -> None:
        super().note(fault)
        print(self.outcome.faults[-1], flush=True)

    def observe(self) -> None:
        """Sample the services and the disks of the workers."""
        if self._loaded_since is None or time.monotonic() < self._sampled_at + SAMPLE_SECONDS:
            return
        self._sampled_at = time.monotonic()
        for name in SERVICES:
            with contextlib.suppress(psutil.Error):  # it has just exited
                process = psutil.Process(self.processes.by_name[name].process.pid)
                descriptors = process.num_fds()
                self.levels.add_usages(
                    self._share, [Usage(name, "file descriptors", descriptors, ceilings.FILE_DESCRIPTORS)]
                )
                if name in SURVIVORS:
                    self.levels.add(self._share, name, "MB of memory", process.memory_info().rss / MB)
                    self.levels.add(self._share, name, "file descriptors", descriptors)
        # Either worker may have all partitions.
        most_bytes = ceilings.most_view_bytes(self._events)
        disks = [
            in_megabytes("disk of a worker", folder_bytes(self._disk_of(name)), most_bytes) for name in self.workers
        ]
        self.levels.add_usages(self._share, disks)

    @property
    def _share(self) -> float:
        """How much of the run is over."""
        return (time.monotonic() - self._loaded_since) / self.size.seconds

    def _follow_checkpoints(self) -> None:
        kafka, worker = self.settings.kafka, self.settings.worker
        topic, sources = kafka.topic(checkpoint_topic(worker.group)), self.catalog.plans("")
        counts = partition_counts(kafka, {topic, *sources})
        places = [StateId(source, number, worker.generation) for source in sources for number in range(counts[source])]
        self._checkpoints = CheckpointFollower(kafka, topic, counts[topic], places)

    def _sample_state(self) -> None:
        """Between faults, because it waits for the brokers."""
        event_count = sum(map(len, self._events.values()))
        self.levels.add_usages(self._share, measure_servers(self.cluster.directory, self.settings, event_count))
        try:
            arrays = ceilings.list_arrays(self._checkpoints.poll().values())
        except FluvialError as error:
            self.levels.save(self._share, {"error": str(error)})
            return
        # A copy, because the producers go on.
        events = {topic: sent[:] for topic, sent in self._events.items()}
        self.levels.save(
            self._share, {"arrays": arrays, "events": {topic: len(sent) for topic, sent in events.items()}}
        )
        self.levels.add_usages(self._share, ceilings.measure_state(arrays, events, int(time.time() * 1000)))
        self.levels.add(self._share, "steady state", "MB of state", ceilings.steady_bytes(arrays) / MB)

    def _inject_faults_until(self, share: float) -> None:
        while self._share < share:
            next_fault = time.monotonic() + self.rng.uniform(0.5, 1.5) * FAULT_SECONDS
            # In rounds, so that even a short run has every kind.
            if not self._next_faults:
                self._next_faults = self._faults()
                self.rng.shuffle(self._next_faults)
            try:
                self._next_faults.pop()()
            except FluvialError as error:
                self.add_violation(f"error in a fault: {error}")
                # On a busy machine, a server can miss the deadline of its start. The rest of the run is still worth having.
                self.cluster.start()
            self.wait(max(next_fault - time.monotonic(), 1.0))
            with self._reporting_errors("a sample of the state"):
                self._sample_state()
            if "apply" in self.processes.by_name:
                self._is_change_applied()

    def _faults(self) -> list[Callable[[], None]]:
        choose, mortal = self.rng.choice, [name for name in SERVICES if name not in SURVIVORS]
        broker, node = f"kafka-{self.rng.randint(1, 3)}", f"cassandra-{self.rng.randint(1, 3)}"
        return [
            lambda: self.kill("worker-1"),
            lambda: self._lose_disks(["worker-1"]),
            lambda: self.kill(choose(mortal)),
            lambda: self._restart_if_running(choose(("worker-1", "sink-1"))),
            lambda: self._suspend(choose(SERVICES)),
            lambda: self.kill_servers([choose((broker, node))], 2.0, 10.0),
            lambda: self.pause_server(choose((broker, node, "registry")), 5.0, 20.0),
        ]

    def _lose_disks(self, workers: list[str]) -> None:
        """Delete the files of running workers. They stop when they notice, or are killed, and start with empty disks."""
        for name in workers:
            self.note(f"wipe {name}")
            self.allow_exit(name)
            for folder in self._disk_of(name).iterdir():
                shutil.rmtree(folder, ignore_errors=True)
        self.wait(2.0, 10.0)
        for name in workers:
            self.processes.send(name, signal.SIGKILL)
            self.processes.by_name[name].process.wait()
            self.processes.start(name)

    def _restart_if_running(self, name: str) -> None:
        if self.processes.is_running(name):
            self.restart(name)

    def _suspend(self, name: str) -> None:
        """Let a service stand still, often for longer than its session."""
        self.pause(name)
        self.wait(0.5 * SESSION_SECONDS, 1.5 * SESSION_SECONDS)
        self.processes.send(name, signal.SIGCONT)

    def _start_change(self, declaration: Path) -> None:
        """Add an aggregate to a pipeline that has rollups and a lookup, and apply that while the faults go on."""
        text = declaration.read_text()
        assert text.count(PEAK) == 1
        declaration.write_text(text.replace(PEAK, WITH_LOW).replace("Lookup, Max,", "Lookup, Max, Min,"))
        self.processes.add("apply", (FLUVIAL, "apply", "--yes"), self.commands.environment)
        self._run_apply()

    def _run_apply(self) -> None:
        self.outcome.seen["runs of apply"] = self.outcome.seen.get("runs of apply", 0) + 1
        self.processes.start("apply")
        self.allow_exit("apply")

    def _is_change_applied(self) -> bool:
        """Return whether `fluvial apply` has finished. If a fault has interrupted it, run it again, as its message says."""
        status = self.processes.by_name["apply"].process.poll()
        if status == 0:
            self.outcome.phases.setdefault("changed", round(time.monotonic() - self.started, 1))
        elif status is not None:
            self._run_apply()
        return status == 0

    def _check_levels(self) -> None:
        for name, peak_mb in self.processes.peak_mb.items():
            most_mb = ceilings.MEMORY_MB.get(name.partition("-")[0], PEAK_MB)
            self.levels.add_usages(self._share, [Usage(name, "MB of memory", peak_mb, most_mb)])
        self.outcome.seen["levels"] = self.levels.describe()
        problems = list(self.levels.find_excesses())
        if not self.is_rehearsal:
            problems += [*self.levels.find_growth(), *self.levels.find_unmeasured(MEASURED_IN_A_FULL_RUN)]
        self.outcome.violations += [f"I7: {problem}" for problem in problems]
