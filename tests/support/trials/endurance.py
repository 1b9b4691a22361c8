"""The shipped views, the Python examples and further views, for an hour or more: steady load, a change, and random faults."""

import random
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

from fluvial.base.transport.admin import partition_counts
from fluvial.errors import FluvialError
from fluvial.operations.cluster import LocalCluster
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from support.all_tables import EXAMPLES, STATEMENTS, Event, expected_tables
from support.programs import FLUVIAL
from support.trials import ceilings, rides, shop, visits
from support.trials.convergence import Size
from support.trials.disks import measure_servers
from support.trials.long_trial import LongTrial
from support.trials.plain_producer import PlainProducer, SteadyProducer
from support.trials.report import ENDURANCE_ROW
from support.trials.trial import SESSION_SECONDS

UNRELIABLE_SHARE = 0.005
# Each topic gets an event of the last days so often.
HISTORY_SECONDS = 10.0
CHANGE_AT_SHARE = 0.15

PEAK, WITH_LOW = '"peak": Max("power")}', '"peak": Max("power"), "low": Min("power")}'
NOT_APPLIED_YET = "`fluvial apply` if a declaration has changed"
CHANGED_STATEMENTS = STATEMENTS | {
    "meter_hour": STATEMENTS["meter_hour"].replace("max(power) AS peak", "max(power) AS peak, min(power) AS low")
}


class EnduranceTrial(LongTrial):
    """Two workers, two sinks and a copier with their default settings, on three brokers and three nodes."""

    ROW, TITLE = ENDURANCE_ROW, "endurance: a random fault of a service or server about every 30 s"
    SERVICES = ("worker-0", "worker-1", "sink-0", "sink-1", "copier")
    MEASURED_IN_A_FULL_RUN = (
        "disk of a worker",
        "disk of a broker, logs",
        "disk of a broker, a partition of checkpoints",
        "disk of a node, tables",
        *(f"state of {view}" for view in (*ceilings.STORED_COPIES, visits.VISIT_MINUTE, visits.MACHINE_RUNS)),
    )

    def __init__(self, seconds: float, seed: int, cluster: LocalCluster, folder: Path) -> None:
        history = int(seconds / HISTORY_SECONDS)
        size = Size(history, hours=80, seconds=seconds, kills=0, workers=2, partitions=2, converge_seconds=900.0)
        super().__init__(size, seed, cluster.settings, folder, cluster)
        self._checkpoints: CheckpointFollower
        self._events: dict[str, list[Event]] = {}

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
        for name in self.SERVICES:
            self._start_service(name)
        producer = self._start_producer(stack)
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
        with self._reporting_errors("the last events"):
            self._finish_sending(producer)
        with self._reporting_errors("the comparison with independent SQL"):
            expected = expected_tables(self._events, CHANGED_STATEMENTS) | shop.expected_shop_tables(self._events)
            self._require_convergence(self._events, expected | visits.expected_visit_tables(self._events))
        with self._reporting_errors("the comparison of views"):
            self._require_equal_views(self._events)
        self._check_levels()

    def _follow_checkpoints(self) -> None:
        kafka, worker = self.settings.kafka, self.settings.worker
        topic, sources = kafka.topic(checkpoint_topic(worker.group)), self.catalog.plans("")
        counts = partition_counts(kafka, {topic, *sources})
        places = [StateId(source, number, 0) for source in sources for number in range(counts[source])]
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
        self.levels.add_usages(self._share, ceilings.measure_state(arrays, events, ceilings.count_copies(self.catalog)))
        steady_bytes, growing_bytes = ceilings.divide_state(arrays)
        self.levels.add(self._share, "steady state", "MB of state", steady_bytes / ceilings.MB)
        self.levels.add(self._share, "growing state", "bytes per event", growing_bytes / max(event_count, 1))

    def _find_disk_ceiling(self) -> float:
        # Either worker may have all partitions.
        return ceilings.most_state_bytes(self._events, ceilings.count_copies(self.catalog).values())

    def _inject_faults_until(self, share: float) -> None:
        while self._share < share:
            self._inject_fault()
            with self._reporting_errors("a sample of the state"):
                self._sample_state()
            if "apply" in self.processes.by_name:
                self._is_change_applied()

    def _start_change(self, declaration: Path) -> None:
        """Add an aggregate to a view that has rollups, and apply that while the faults go on."""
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
