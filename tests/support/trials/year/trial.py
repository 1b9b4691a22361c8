"""A year of a SQL application: an upgrade, and then generated operations, under traffic and faults."""

import os
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from unittest import mock

import httpx

from fluvial.base.cassandra import connected
from fluvial.base.transport.deployment import read_deployment
from fluvial.operations.backups.restore import open_own_storage
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings, WorkerSettings
from support.commands import CommandOutput, Commands, environment
from support.deployment import separate_deployment
from support.horizons import set_horizon
from support.lifecycle import operations
from support.lifecycle.advice import Operator
from support.lifecycle.application import LISTING_VIEW
from support.lifecycle.model import Model
from support.lifecycle.operations import Lifecycle
from support.lifecycle.producer import CUSTOMERS, Producer
from support.lifecycle.real_site import spare_registry
from support.lifecycle.running import ROUTED_TASKS, declare_first, run_watched, take_step
from support.lifecycle.sequences import generate_tour
from support.lifecycle.sites import SQL_FILE, LifecycleError
from support.lifecycle.steps import Step, StepSequence
from support.minio import minio_server
from support.old_releases import IMPORT_MAIN, build_command
from support.ports import PORTS
from support.programs import FLUVIAL
from support.settings import configured
from support.trials.ceilings import MB, Usage
from support.trials.convergence import Size
from support.trials.long_trial import LongTrial
from support.trials.processes import ManagedProcess
from support.trials.report import YEAR_ROW
from support.trials.trial import START_SECONDS
from support.trials.year.dashboard import Dashboard
from support.trials.year.devices import Devices
from support.trials.year.outages import RECOVERY_SECONDS, Troubles
from support.trials.year.site import WORKERS_AND_SINKS, ServiceSite
from support.upgrade_steps import follow_upgrade_steps
from support.view_deployments import ViewDeployment
from support.waiting import until

# A shorter run is a rehearsal.
FULL_RUN_SECONDS = 1800.0
# For the last comparison, and for stopping the servers.
ENDING_SECONDS = 90.0
PARTITIONS = 2
CACHE_MB = 16
# Files that wait for their upload cannot be evicted, and the folder of a killed process stays until its successor reads.
DISK_CEILING_IN_CACHES = 4
MEDIAN_DELAY_SECONDS = 20
LONGEST_DELAY_SECONDS = 300
WATCHED_FLEET = 8
# Services that refuse to run until a restore would otherwise take the cores from it.
REFUSAL_PAUSE_SECONDS = 20.0
REQUEST_SECONDS = 120.0


def generate_year(seed: int) -> StepSequence:
    """Return more steps than any run takes. Devices repeat requests, so the events need an identity."""
    traits = ("identity",) if seed % 2 else ("routed", "identity")
    return StepSequence(traits, tuple(map(spare_registry, generate_tour(seed))))


@dataclass(frozen=True)
class Year:
    """What a run consists of.

    Attributes:
        sequence: the steps, of which it takes as many as fit.
        fleet: the number of further customers.
        old_python: that of the release with which it begins; see `install_release`.
        seconds: its length, from the monotonic time ``started`` on.
    """

    sequence: StepSequence
    fleet: int
    old_python: Path
    seconds: float
    started: float = field(default_factory=time.monotonic)


class YearTrial(LongTrial):
    """The main thread is the operator. Another one restarts the services, and causes the faults."""

    ROW, TITLE = YEAR_ROW, "a year of a SQL application: generated operations under traffic and faults"
    SERVICES = (*WORKERS_AND_SINKS, "gateway")
    MEASURED_IN_A_FULL_RUN = ("disk of a worker", "median delay")

    def __init__(
        self, year: Year, seed: int, settings: Settings, folder: Path, cluster: LocalCluster | None = None
    ) -> None:
        size = Size(year.fleet, 0, year.seconds, kills=0, workers=2, partitions=PARTITIONS, converge_seconds=0)
        super().__init__(size, seed, settings, folder, cluster)
        self.is_rehearsal = cluster is None or year.seconds < FULL_RUN_SECONDS
        self.started = year.started
        self.processes.excuses = self._excuse_exit
        self._year = year
        self._troubles = Troubles()
        self._has_faults = False
        self._longest_step_seconds = 0.0
        self._counts = self.outcome.seen["counts"] = {"services that stopped until a command had run": 0}
        self._taken_steps = self.outcome.seen["steps"] = []
        self._site: ServiceSite
        self._devices: Devices
        self._life: Lifecycle

    def run_phases(self, stack: ExitStack) -> None:
        """Compare the views with DuckDB after each step, and in the end."""
        self._deploy(stack)
        self._store_history(stack)
        for name in (*self.SERVICES, "api"):
            self._start_service(name, self._site.program)
        self._wait_for_services()
        self._loaded_since = time.monotonic()
        self._end_phase("at work")
        with self._reporting_errors("the operations"), self._supervising():
            self._watch(Step("backup", ""), self._back_up)
            self._watch(Step("upgrade", ""), self._upgrade)
            self._has_faults = True
            self._take_steps()
            with self._site.fault_lock:
                self._watch(Step("wipe", ""), partial(self._lose_disks, self.workers))
            self._end_phase("sent")
        for check in (self._check_dashboard, self._check_ceilings, self._count_results):
            with self._reporting_errors(check.__name__):
                check()

    # --- the beginning

    def _deploy(self, stack: ExitStack) -> None:
        minio = stack.enter_context(minio_server(self.folder / "minio"))
        stack.enter_context(mock.patch.dict(os.environ, minio.environment))
        (self.folder / SQL_FILE).write_text(declare_first(self._year.sequence).write_sql())
        worker = {
            "declarations": str(self.folder / SQL_FILE),
            "shipped": False,
            "parallelism": ROUTED_TASKS if "routed" in self._year.sequence.traits else None,
            "checkpoint_seconds": WorkerSettings().checkpoint_seconds,
            "view_disk_mb": CACHE_MB,
        }
        settings = configured(
            self.settings,
            kafka={"partitions": PARTITIONS},
            storage={"url": minio.url},
            worker=worker,
            gateway={"http_url": f"http://127.0.0.1:{PORTS.pick()}", "grpc_target": f"127.0.0.1:{PORTS.pick()}"},
            api={"url": f"http://127.0.0.1:{PORTS.pick()}", "auth": "keys"},
        )
        self.settings = stack.enter_context(separate_deployment(settings, "year"))
        stack.callback(self.processes.close)
        self.commands = Commands(environment(self.settings), self.folder)
        cassandra = self.settings.cassandra
        self._views = ViewDeployment(self.settings, self.commands, session=None)
        self._site = ServiceSite(self._views, self.processes, self._troubles)
        self._site.program = build_command(self._year.old_python, IMPORT_MAIN + "main(sys.argv[1:])")
        self._run("init")
        self._views.session = stack.enter_context(connected(cassandra, "read", keyspace=cassandra.keyspace))

    def _store_history(self, stack: ExitStack) -> None:
        """Afterwards, some events have expired, and Kafka has none."""
        site = self._site
        rng = random.Random(self.outcome.seed)
        model = Model(declare_first(self._year.sequence))
        rights = ("--topic", "orders", "--topic", "customers", "--read", "all")
        key = self._run("keys", "add", "year", *rights, "--show-only-key").out.strip()
        options = {"headers": {"Authorization": f"Bearer {key}"}, "timeout": REQUEST_SECONDS, "trust_env": False}
        gateway = stack.enter_context(httpx.Client(base_url=self.settings.gateway.http_url, **options))
        api = stack.enter_context(httpx.Client(base_url=self.settings.api.url, **options))
        self._devices = Devices(site, model, rng, gateway, lambda order: site.dashboard.await_order(order))
        self._life = Lifecycle(site, model, self._devices, rng)
        # The gateway would reject the order that becomes a dead letter.
        Producer(site, model, rng).send_history()
        for table, path in self._devices.write_fleet(self._year.fleet).items():
            self._run("import", table, str(path))
        set_horizon(self._views, "orders")
        self._run("run", "--until-caught-up")
        stored_count = int(self._run("sql", "--format", "csv", "SELECT count(*) FROM orders").out.split()[-1])
        assert stored_count == len(model.list_stored_orders()) < self._year.fleet
        self._counts["expired events"] = sum(order.is_expired for order in model.orders)
        site.delete_records()
        model.forget_log()
        customers = [*CUSTOMERS, *self._devices.fleet[:WATCHED_FLEET]]
        site.dashboard = Dashboard(model, api, self._views.session, customers, self._troubles)

    def _run(self, *arguments: str, send_traffic: Callable[[], None] = lambda: None) -> CommandOutput:
        outcome = self._site.run_fluvial(arguments, None, send_traffic)
        if outcome.exit_code != 0:
            raise LifecycleError(f"`fluvial {' '.join(arguments)}` fails:\n{outcome.output}")
        return CommandOutput(outcome.output, "")

    def _wait_for_services(self) -> None:
        def is_ready(url: str) -> bool:
            try:
                return httpx.get(f"{url}/readyz", trust_env=False).is_success
            except httpx.TransportError:
                return False

        urls = (self.settings.api.url, self.settings.gateway.http_url)
        until(lambda: all(map(is_ready, urls)), START_SECONDS, "the API and the gateway are ready")
        until(lambda: all(map(self.processes.is_serving, WORKERS_AND_SINKS)), START_SECONDS, "the services run")

    def _back_up(self) -> None:
        operations.backup(self._life, Operator(self._site, self._devices.send_traffic), "")

    def _upgrade(self) -> None:
        """Follow docs/upgrading.md."""
        self._site.program = [FLUVIAL]
        commands = SimpleNamespace(run=partial(self._run, send_traffic=self._devices.send_traffic))
        send_during = self._site.send_during
        with self._troubles.absent_server.ongoing():
            follow_upgrade_steps(
                commands,
                start_services=partial(send_during, self._start_new_services, self._devices.send_traffic),
                stop_services=partial(send_during, self._stop_old_services, self._devices.send_traffic),
            )
        assert read_deployment(self.settings).rebuilds == {}

    def _stop_old_services(self) -> None:
        for name in (*self.SERVICES, "api"):
            self.processes.stop(name)
        self.processes.peak_mb.clear()  # the ceilings are those of this version

    def _start_new_services(self) -> None:
        for name in (*self.SERVICES, "api"):
            self._start_service(name)
        self._wait_for_services()

    # --- the steps

    def _take_steps(self) -> None:
        """Begin none unless there is time for the longest so far."""
        for step in self._year.sequence.steps:
            seconds_left = self.started + self._year.seconds - time.monotonic()
            if seconds_left < self._longest_step_seconds + ENDING_SECONDS:
                return
            self._taken_steps.append(str(step))
            self._watch(step, partial(take_step, self._life, step))

    def _watch(self, step: Step, change: Callable[[], None]) -> None:
        """The run goes on if only a reader has seen something wrong, because the model still holds then."""
        began = time.monotonic()
        self._site.note(f"minute {(began - self.started) / 60:.1f} of {self._year.seconds / 60:.0f}: step {step}")
        reader = run_watched(self._life, change)
        earlier_steps = self._year.sequence.steps[: len(self._taken_steps)]
        with self._reporting_errors(f"the reads during {step}"):
            reader.require_each_key_once(replace(self._year.sequence, steps=(*earlier_steps, step)))
        seconds = time.monotonic() - began
        self._longest_step_seconds = max(seconds, self._longest_step_seconds)
        dashboard = self._site.dashboard
        violations = [*self.outcome.violations, *self.processes.violations, *dashboard.violations]
        delay_seconds = median(dashboard.delays or [0.0])
        self._site.note(
            f"the views equal SQL after {seconds:.0f} s. "
            f"So far: {len(violations)} violations, a median delay of {delay_seconds:.0f} s"
        )

    # --- faults

    @contextmanager
    def _supervising(self) -> Iterator[None]:
        is_over = threading.Event()

        def supervise() -> None:
            with self._reporting_errors("the supervisor"):
                while not is_over.is_set():
                    self.wait_until(is_over.is_set, self._try_fault() - time.monotonic())

        supervisor = threading.Thread(target=supervise, name="supervisor")
        supervisor.start()
        try:
            yield
        finally:
            is_over.set()
            supervisor.join()

    def _try_fault(self) -> float:
        """Cause a fault, unless they are held off. Return when to try again."""
        if not (self._has_faults and self._site.fault_lock.acquire(blocking=False)):
            return time.monotonic() + 1.0
        try:
            due_at = self._draw_next_fault_time()
            self._cause_fault()
        finally:
            self._site.fault_lock.release()
        return max(due_at, time.monotonic() + RECOVERY_SECONDS)

    def _faults(self) -> list[Callable[[], None]]:
        return [*super()._faults(), partial(self.kill, "gateway")]

    def kill_servers(self, names: Sequence[str], least: float, most: float | None = None) -> None:
        with self._troubles.absent_server.ongoing():
            super().kill_servers(names, least, most)

    def pause_server(self, name: str, least: float, most: float | None = None) -> None:
        with self._troubles.absent_server.ongoing():
            super().pause_server(name, least, most)

    def observe(self) -> None:
        self.restart_seconds = REFUSAL_PAUSE_SECONDS if self._troubles.stopped_services.is_ongoing else 0.0
        super().observe()

    def _excuse_exit(self, service: ManagedProcess) -> bool:
        """A service may refuse to run after a loss, or with files that `apply` has not seen yet. It must not crash."""
        log = self.processes.read_last_log(service.name)
        is_expected = self._troubles.stopped_services.has_any_since(time.monotonic()) or "fluvial apply" in log[-1_000:]
        is_excused = is_expected and service.process.poll() == 1 and "  Try: " in log
        self._counts["services that stopped until a command had run"] += is_excused
        reason = self.processes.last_log_lines(service.name)[-300:]
        self._site.note(
            f"{service.name} exits: {reason}" if is_excused else f"VIOLATION {service.name} exits: {reason}"
        )
        return is_excused

    def _find_disk_ceiling(self) -> float:
        return DISK_CEILING_IN_CACHES * CACHE_MB * MB

    # --- verdicts

    def _check_dashboard(self) -> None:
        dashboard = self._site.dashboard
        self.outcome.violations += dashboard.violations.values()
        self._counts |= dashboard.counts
        if self.cluster is not None:  # or other tests share the machine
            delays = [
                Usage("median delay", "s", median(dashboard.delays), MEDIAN_DELAY_SECONDS),
                Usage("longest delay", "s", max(dashboard.delays), LONGEST_DELAY_SECONDS),
            ]
            self.levels.add_usages(self._share, delays)

    def _count_results(self) -> None:
        model = self._life.model
        row_counts = {view: len(self._site.read_rows(view)) for view in model.declarations.write_selects()}
        storage = open_own_storage(self.settings)
        self._counts |= self._devices.counts
        self._counts["commands that a fault of a server has interrupted"] = self._site.interrupted_commands
        self._counts["keys of the largest view"] = row_counts[LISTING_VIEW]
        self._counts["files in MinIO"] = len(storage.list_sizes(storage.root))
        self.outcome.events = len(model.orders) + model.move_count
        self.outcome.rows = sum(row_counts.values())
        self.outcome.peak_mb = round(max(self.processes.peak_mb.values()), 1)
