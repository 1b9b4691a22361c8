"""One deployment with all examples and shipped pipelines, for hours: steady load, a changed declaration, and random faults."""

import contextlib
import random
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import psutil

from fluvial.cluster import LocalCluster
from fluvial.errors import FluvialError
from fluvial.stream_apps.checkpoints.store import CheckpointFollower, StateId, checkpoint_topic
from fluvial.transport.admin import partition_counts
from support.all_tables import EXAMPLES, STATEMENTS, Event, expected_tables
from support.programs import FLUVIAL
from support.trials import shop
from support.trials.convergence import ConvergenceTrial, Size
from support.trials.levels import Levels, list_arrays
from support.trials.report import ENDURANCE_ROW
from support.trials.trial import PEAK_MB, SESSION_SECONDS

FAULT_SECONDS, SAMPLE_SECONDS = 30.0, 15.0
# The state is sampled between faults. This allows for a killed server that has to start again.
STATE_SAMPLE_SECONDS = 3 * FAULT_SECONDS
UNRELIABLE_SHARE = 0.005
# Each topic gets an event of the last days so often.
HISTORY_SECONDS = 10.0
CHANGE_AT_SHARE = 0.15
SERVICES = ("worker-0", "worker-1", "sink-0", "sink-1", "ticker", "copier")
# They are never killed or stopped, because a restart would hide a leak.
SURVIVORS = ("worker-0", "sink-0")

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
        self._levels = Levels()
        self._checkpoints: CheckpointFollower
        self._loaded_since: float | None = None
        self._sampled_at = 0.0
        self._events_of_days: dict[str, list[Event]] = {}

    def run_phases(self, stack: ExitStack) -> None:
        """Inject faults for the whole time. Then all tables must equal SQL, and nothing may still have been growing."""
        self._separate(stack, SESSION_SECONDS)
        energy = next(Path(file) for file in EXAMPLES if Path(file).parent.name == "energy")
        own_energy = shutil.copytree(energy.parent, self.folder / "energy") / energy.name
        orders = shop.ShopServices(self.settings, random.Random(self.rng.random()), UNRELIABLE_SHARE)
        self._declare([*(file for file in EXAMPLES if file != str(energy)), str(own_energy), shop.DECLARATION])
        self._follow_checkpoints()
        for name in SERVICES:
            self._start_service(name)
        stack.callback(orders.stopped.set)
        orders.start()
        producer = self._start_producer(stack)
        self._events_of_days = {"site_day": producer.sent["iot.readings"], "store_day": orders.sent[shop.ORDERS]}
        # An open session keeps all its events, so the state of endless ones could not level off.
        producer.authors_take_turns = True
        producer.unreliable_share, self._loaded_since = UNRELIABLE_SHARE, time.monotonic()

        self._inject_faults_until(CHANGE_AT_SHARE)
        self._start_change(own_energy)
        self._inject_faults_until(1.0)
        if not self.wait_until(self._is_change_applied, self.size.converge_seconds):
            self.add_violation(f"I6: `fluvial apply` has not finished: {self.processes.last_log_lines('apply')}")

        # A service that starts between the edit and the alterations rightly refuses to run, and is started again.
        self.processes.violations[:] = [line for line in self.processes.violations if NOT_APPLIED_YET not in line]

        orders.stop()
        self._finish_sending(producer)
        self._check_levels()
        expected = expected_tables(producer.sent, CHANGED_STATEMENTS) | shop.expected_shop_tables(orders.sent)
        self._require_convergence(producer.sent | orders.sent, expected)
        if self.outcome.peak_mb > PEAK_MB:
            self.add_violation(f"I7: a process took {self.outcome.peak_mb:.0f} MiB")

    def note(self, fault: str) -> None:
        super().note(fault)
        print(self.outcome.faults[-1], flush=True)

    def observe(self) -> None:
        """Sample the survivors."""
        if self._loaded_since is None or time.monotonic() < self._sampled_at + SAMPLE_SECONDS:
            return
        self._sampled_at = time.monotonic()
        for name in SURVIVORS:
            with contextlib.suppress(psutil.NoSuchProcess):  # which is a violation of its own
                process = psutil.Process(self.processes.by_name[name].process.pid)
                self._levels.add(self._share, name, "MB of memory", process.memory_info().rss / 2**20)
                self._levels.add(self._share, name, "file descriptors", process.num_fds())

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
        with contextlib.suppress(FluvialError):
            arrays = list_arrays(self._checkpoints.poll().values())
            now_ms = int(time.time() * 1000)
            ages_ms = {
                pipeline: [now_ms - event["event_time"] for event in events]
                for pipeline, events in self._events_of_days.items()
            }
            self._levels.add_state(self._share, arrays, ages_ms)

    def _inject_faults_until(self, share: float) -> None:
        while self._share < share:
            next_fault = time.monotonic() + self.rng.uniform(0.5, 1.5) * FAULT_SECONDS
            self.rng.choice(self._faults())()
            self.wait(max(next_fault - time.monotonic(), 1.0))
            self._sample_state()
            if "apply" in self.processes.by_name:
                self._is_change_applied()

    def _faults(self) -> list[Callable[[], None]]:
        choose, mortal = self.rng.choice, [name for name in SERVICES if name not in SURVIVORS]
        broker, node = f"kafka-{self.rng.randint(1, 3)}", f"cassandra-{self.rng.randint(1, 3)}"
        return [
            lambda: self.kill("worker-1"),
            lambda: self.kill(choose(mortal)),
            lambda: self._restart_if_running(choose(("worker-1", "sink-1"))),
            lambda: self._suspend(choose(SERVICES)),
            lambda: self.kill_servers([choose((broker, node))], 2.0, 10.0),
            lambda: self.pause_server(choose((broker, node, "registry")), 5.0, 20.0),
        ]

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
        self.outcome.seen["levels"] = self._levels.describe()
        self.outcome.violations += [f"I7: {violation}" for violation in self._levels.find_violations()]
