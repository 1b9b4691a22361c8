"""A year of a SQL application: an upgrade, changes, an undo, resizes and a loss of Cassandra, under traffic and faults."""

import math
import random
import re
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from confluent_kafka.admin import NewPartitions

from fluvial.base.cassandra import connected
from fluvial.base.transport.admin import admin_client, partition_counts
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.cli.change import EXIT_UNFINISHED
from fluvial.errors import FluvialError
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.operations.cluster import LocalCluster
from fluvial.serving.freshness import wait_for_views
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.metrics_port import free_port
from support.programs import FLUVIAL
from support.servers import drop_keyspace
from support.settings import configured
from support.trials.ceilings import MB, Usage
from support.trials.convergence import MAX_SHOWN, Size
from support.trials.long_trial import LongTrial
from support.trials.plain_producer import SteadyProducer
from support.trials.report import YEAR_ROW
from support.trials.trial import START_SECONDS
from support.trials.year import application
from support.trials.year.dashboard import Dashboard
from support.trials.year.short_log import delete_old_records
from support.trials.year.traffic import RETIRED_DEVICE, InspectionProducer, OfficeProducer, ReadingProducer
from support.view_deployments import ViewDeployment

# Files that wait for their upload cannot be evicted, and the folder of a killed process stays until its successor reads.
DISK_CEILING_IN_CACHES = 4
MEDIAN_DELAY_SECONDS = 20
LONGEST_DELAY_SECONDS = 300
# A fault can interrupt a command, which must then be run again.
ATTEMPTS = 4
# The retention of the table ``transfers`` passes so often, if that leaves it two minutes.
RETENTIONS = 10
# The changes count as this share of the run, however long they take, so that the levels afterwards can be compared.
CHANGES_SHARE = 0.5
# Until the last change, the producers send at this interval. Steady traffic would leave the changes too little of two cores.
BURST_SECONDS = 5


@dataclass(frozen=True)
class Year:
    """The size of a run.

    Attributes:
        seconds: the least duration.
        history: the readings before it.
        fleet: the devices that have inspections.
        cache_mb: the disk cache of a worker.
        step_seconds: the time limit of a command, and of each wait. Beside other tests, a rebuild takes over ten minutes.
        old_program: the command `fluvial` of the release with which it begins, if any.
    """

    seconds: float
    history: int
    fleet: int
    cache_mb: int = 8
    step_seconds: float = 1200.0
    old_program: Path | None = None


class YearTrial(LongTrial):
    """Two workers, two sinks and the API, with the default settings except for those of `Year`."""

    ROW, TITLE = YEAR_ROW, "a year of a SQL application: changes under traffic, and a fault about every 30 s"
    SERVICES = ("worker-0", "worker-1", "sink-0", "sink-1")
    MEASURED_IN_A_FULL_RUN = ("disk of a worker", "median delay")

    def __init__(
        self, year: Year, seed: int, settings: Settings, folder: Path, cluster: LocalCluster | None = None
    ) -> None:
        size = Size(
            year.history, 24, year.seconds, kills=0, workers=2, partitions=0, converge_seconds=year.step_seconds
        )
        super().__init__(size, seed, settings, folder, cluster)
        self._year = year
        self._max_share = math.nextafter(CHANGES_SHARE, 0)
        self._sql_file = self.folder / "views.sql"
        self._retention_minutes = max(2, int(year.seconds / 60 / RETENTIONS))
        self._producers: list[SteadyProducer] = []
        self._inspections: InspectionProducer
        self._readings: ReadingProducer
        self._office: OfficeProducer
        self._dashboard: Dashboard
        self._deleted_records = 0
        self._counts = self.outcome.seen["counts"] = {"commands that had to be repeated": 0}

    def run_phases(self, stack: ExitStack) -> None:
        """Make one change after the other. Then all views must equal DuckDB, and no reader may have seen anything false."""
        self._deploy(stack)
        self._add_tables(stack)
        self._end_phase("at work")
        self._loaded_since = time.monotonic()
        self._make_changes()
        self._loaded_since = time.monotonic() - self._share * self.size.seconds
        self._max_share = math.inf
        if self.cluster:  # no levels are compared on shared servers
            for producer in self._producers:
                producer.burst_ms = 0
            self._inject_faults_until(1.0)
        self._delete_old_records()
        checks = (self._check_dashboard, self._check_views, self._check_alerts, self._check_history, self._check_levels)
        for check in checks:
            with self._reporting_errors(check.__name__):
                check()

    @property
    def _share(self) -> float:
        return min(super()._share, self._max_share)

    # --- the beginning

    def _deploy(self, stack: ExitStack) -> None:
        self._sql_file.write_text(application.FIRST_DECLARATIONS)
        worker = {
            "declarations": str(self._sql_file),
            "shipped": False,
            "checkpoint_seconds": WorkerSettings().checkpoint_seconds,
        }
        settings = stack.enter_context(separate_deployment(configured(self.settings, worker=worker), "year"))
        stack.callback(self.processes.close)
        self.settings = configured(
            settings, worker={"view_disk_mb": self._year.cache_mb}, api={"url": f"http://127.0.0.1:{free_port()}"}
        )
        self.commands = Commands(environment(self.settings), self.folder)
        self.catalog = load_catalog(self.settings)
        self._dashboard = Dashboard(self.settings.api.url, BURST_SECONDS)
        if self._year.old_program is None:
            self.commands.run("init")
            self._start_first_producers(stack)
            for name in self.SERVICES:
                self._start_service(name)
        else:
            self._upgrade_release(stack, self._year.old_program, settings)
        self._start_service("api")
        self._wait_for_views()

    def _start_first_producers(self, stack: ExitStack) -> None:
        self._inspections = InspectionProducer(self.settings, self.catalog, random.Random(self.rng.random()))
        self._inspections.send_history(self._year.fleet)
        self._start_traffic(stack, self._inspections)
        self._readings = ReadingProducer(self.settings, self.catalog, random.Random(self.rng.random()))
        self._readings.send_history(self.size.history)
        self._start_traffic(stack, self._readings)

    def _start_traffic(self, stack: ExitStack, producer: SteadyProducer) -> None:
        self._producers.append(producer)
        stack.callback(producer.stopped.set)
        producer.burst_ms = 1_000 * BURST_SECONDS
        producer.start()

    def _upgrade_release(self, stack: ExitStack, program: Path, settings: Settings) -> None:
        """Follow docs/upgrading.md, when only the storage of 0.4 has the history."""
        # It has compiled kernels of its own.
        variables = {name: value for name, value in environment(settings).items() if "NUMBA_CACHE" not in name}
        subprocess.run([program, "init", "--quiet"], env=variables, cwd=self.folder, check=True)
        self._start_first_producers(stack)
        for name in self.SERVICES:
            self.processes.add(name, (program, name.partition("-")[0]), variables)
            self.processes.start(name)
        self._require(self._has_deleted_history, "the release has stored the history")
        self._wait_for_views()
        self._end_phase("history stored")
        self.commands.run("init")
        for name in self.SERVICES:
            self.stop(name)
        self.processes.peak_mb.clear()  # the ceilings are those of this version
        for name in self.SERVICES:
            self._start_service(name)
        self._wait_for_views()
        self._start_command("apply")
        self._await_command("apply")
        self._require_no_rebuild(DeploymentRecord())
        self._end_phase("upgraded")

    def _has_deleted_history(self) -> bool:
        self._delete_old_records()
        counts = {"readings": self.size.history, "devices": self._year.fleet, "inspections": self._year.fleet}
        topics = {self.settings.kafka.topic(table): count for table, count in counts.items()}
        logs = read_logs(self.settings, list(topics))
        return all(sum(logs[topic].first_offsets) >= count for topic, count in topics.items())

    def _add_tables(self, stack: ExitStack) -> None:
        self._apply(application.FIRST_DECLARATIONS + application.LATER_TABLES + application.LATER_VIEWS)
        self._office = OfficeProducer(self.settings, self.catalog, random.Random(self.rng.random()))
        self._office.send_visit(application.ERASED_PERSON, 5)
        self._start_traffic(stack, self._office)
        self._require(self._dashboard.can_read, "the API has the new views")
        stack.callback(self._dashboard.stopped.set)
        self._dashboard.start()

    # --- the changes

    def _make_changes(self) -> None:
        changes = {
            "mistake undone": self._make_and_undo_mistake,
            "view added, another left out, retention shortened": self._add_and_leave_out,
            "views changed": self._change_views,
            "person erased": self._erase_person,
            # The state of the view that is left out cannot move, so this rebuilds the tables.
            "partitions added": lambda: self._add_partitions("readings", "transfers"),
            "view dropped, another back": self._drop_and_bring_back,
            "partition added, which causes a resize": lambda: self._grow_without_rebuild("visits"),
            "partition added to a routed table": lambda: self._grow_without_rebuild("repairs"),
            "views added to routed tables": self._add_after_resize,
            "resized up": lambda: self._resize(3),
            "resized down": lambda: self._resize(2),
            "compared with SQL": self._compare_under_traffic,
            "Cassandra lost and restored": self._lose_cassandra,
        }
        self._office.send_visit("climber", application.TOO_MANY_FLOORS)
        for number, (phase, change) in enumerate(changes.items(), 1):
            self._inject_faults_until(CHANGES_SHARE * number / (len(changes) + 1))
            change()
            self._end_phase(phase)
            print(self.outcome.phases[phase], phase, flush=True)

    def _make_and_undo_mistake(self) -> None:
        """Kafka deletes nothing meanwhile, because an undo needs the records since its snapshot."""
        declarations = self._sql_file.read_text()
        column = "defects BIGINT NOT NULL"
        condition = f"<= {application.MISTAKEN_MAX_DEFECTS}"
        self._wait_for_views()
        log = self.folder / "apply.log"
        earlier_output = log.read_text()
        self._start_edit(declarations.replace(column, f"{column} CHECK (defects {condition})"), "apply", "--yes")
        self._await_command("apply")
        assert self._count_rows(f"building_defects WHERE NOT worst {condition}") == 0
        undo = re.search(r"fluvial (storage restore --snapshot \S+)", log.read_text().removeprefix(earlier_output))
        assert undo, self.processes.last_log_lines("apply")
        self._start_edit(declarations, *undo[1].split(), "--yes")
        self._disturb_command("storage")

    def _add_and_leave_out(self) -> None:
        text = self._without("device_spread") + application.ADDED_VIEW
        self._apply(text.replace(application.FIRST_RETENTION, f"retention = '{self._retention_minutes} minutes'"))

    def _change_views(self) -> None:
        """Others read both, and one has frozen totals."""
        text = self._sql_file.read_text()
        text = text.replace("max(celsius) AS warmest", "max(celsius) AS warmest, min(celsius) AS coldest")
        self._apply(text.replace("sum(cents)::BIGINT AS cents", "sum(cents)::BIGINT AS cents, sum(cents) < 0 AS owes"))

    def _drop_and_bring_back(self) -> None:
        statement = application.find_statement(application.BUILDINGS, "device_spread")
        self._apply(self._without("peaks") + statement, "--drop-removed")

    def _erase_person(self) -> None:
        self._wait_for_views()
        self._start_command("erase", "--key", f"person={application.ERASED_PERSON}", "--yes")
        self._disturb_command("erase")

    def _grow_without_rebuild(self, table: str) -> None:
        before = read_deployment(self.settings)
        self._add_partitions(table)
        assert read_deployment(self.settings).division.is_routed, self.processes.last_log_lines("apply")
        self._require_no_rebuild(before)

    def _require_no_rebuild(self, before: DeploymentRecord) -> None:
        after = read_deployment(self.settings)
        assert [
            view.name for view in self.catalog.views if after.raised_by(view.name) != before.raised_by(view.name)
        ] == []

    def _add_after_resize(self) -> None:
        self._apply(self._sql_file.read_text() + application.VIEWS_AFTER_RESIZE)

    def _resize(self, tasks: int) -> None:
        self._wait_for_views()
        before = read_deployment(self.settings)
        self._start_command("apply", "--yes", FLUVIAL_WORKER__PARALLELISM=str(tasks))
        if self.cluster is None:  # the only fault should not be over before the state moves
            self._wait_for_record("apply", lambda record: record.seal > before.seal)
        self._disturb_command("apply")
        assert read_deployment(self.settings).division.tasks == tasks != before.division.tasks
        self._require_no_rebuild(before)

    def _lose_cassandra(self) -> None:
        """Follow docs/recovery.md, once some rows cannot be computed again. Workers, producers and the API keep running."""
        self._require(self._have_transfers_expired, "transfers have expired")
        sinks = [name for name in self.SERVICES if name not in self.workers]
        with self._dashboard.expecting_outage(), self._dashboard.expecting_stale_rows():
            for name in sinks:
                self.allow_exit(name)
                self.pause(name)  # a concurrent write can make Cassandra fail in the middle of the drop
            self.note("drop keyspace")
            lost_at = time.monotonic()
            drop_keyspace(self.settings.cassandra, self.settings.cassandra.keyspace)
            for name in sinks:
                self.processes.send(name, signal.SIGCONT)
            self._require(lambda: not any(map(self.processes.is_running, sinks)), "the sinks have stopped")
            self._start_command("storage", "restore", "--yes")
            self._finish_command("storage", self._continue_faults)
            for name in sinks:
                self.start(name)
            self._wait_for_views()
            self._require(self._dashboard.can_read, "the API has the restored views")
        self._counts["seconds to recover from the loss of Cassandra"] = round(time.monotonic() - lost_at)

    def _add_partitions(self, *tables: str) -> None:
        """Follow docs/deployment.md."""
        self._wait_for_views()
        kafka = self.settings.kafka
        topics = set(map(kafka.topic, tables))
        counts = {topic: count + 1 for topic, count in partition_counts(kafka, topics).items() if topic in topics}
        admin = admin_client(kafka)
        for creation in admin.create_partitions([NewPartitions(*item) for item in counts.items()]).values():
            creation.result(START_SECONDS)
        for producer in self._producers:
            producer.wait_for_partitions(counts)
        self._start_command("apply", "--yes")
        self._await_command("apply")

    def _without(self, view: str) -> str:
        text = self._sql_file.read_text()
        return text.replace(application.find_statement(text, view), "")

    def _apply(self, declarations: str, *options: str) -> None:
        self._start_edit(declarations, "apply", "--yes", *options)
        self._disturb_command("apply")

    def _start_edit(self, declarations: str, command: str, *arguments: str) -> None:
        """No service starts between the edit and its revision: it would rightly refuse the declarations."""
        self._wait_for_views()
        revision = read_deployment(self.settings).revision
        self._sql_file.write_text(declarations)
        self.catalog = load_catalog(self.settings)
        self._start_command(command, *arguments)
        self._wait_for_record(command, lambda record: record.revision > revision)

    def _wait_for_record(self, command: str, condition: Callable[[DeploymentRecord], bool]) -> None:
        def has_begun() -> bool:
            return condition(read_deployment(self.settings)) or not self.processes.is_running(command)

        self._require(has_begun, f"{command} has begun")

    def _start_command(self, name: str, *arguments: str, **variables: str) -> None:
        self.processes.add(name, (FLUVIAL, name, *arguments), {**self.commands.environment, **variables})
        self.start(name)
        self.allow_exit(name)

    def _disturb_command(self, name: str) -> None:
        self._inject_fault()
        self._finish_command(name, self._continue_faults)

    def _continue_faults(self) -> None:
        """Beside other tests, a worker takes so long to start that further faults would leave a command little time."""
        if self.cluster:
            self._inject_fault()
        else:
            self.wait(1.0)

    def _await_command(self, name: str) -> None:
        self._finish_command(name, lambda: self.wait(1.0))

    def _finish_command(self, name: str, meanwhile: Callable[[], None]) -> None:
        deadline = time.monotonic() + self._year.step_seconds
        attempts = 1
        while (status := self.processes.by_name[name].process.poll()) != 0:
            assert time.monotonic() < deadline, f"{name} has not ended: {self.processes.last_log_lines(name)}"
            if status is not None:
                self.outcome.seen.setdefault("repeated commands", []).append(self.processes.last_log_lines(name))
                self._counts["commands that had to be repeated"] += 1
                attempts += 1
                assert attempts <= ATTEMPTS, f"{name} keeps failing: {self.processes.last_log_lines(name)}"
                if name == "storage" and status == EXIT_UNFINISHED:  # as its message advises
                    self.processes.by_name[name].command = (FLUVIAL, "apply", "--yes")
                self.start(name)
                self.allow_exit(name)
            meanwhile()

    def _wait_for_views(self) -> None:
        self._require(lambda: all(map(self.processes.is_serving, self.SERVICES)), "all services have started")
        wait_for_views(self.settings, self.catalog, [view.name for view in self.catalog.views], self._year.step_seconds)

    def _require(self, condition: Callable[[], bool], expectation: str) -> None:
        seconds = self._year.step_seconds
        assert self.wait_until(condition, seconds), f"not within {seconds:.0f} s: {expectation}"

    # --- faults

    def _inject_faults_until(self, share: float) -> None:
        while self._share < share:
            self._inject_fault()
            self._delete_old_records()
        self._delete_old_records()

    def _wait_after_fault(self, seconds: float) -> None:
        """On shared servers, each fault waits for the next change, which needs all services."""
        self.wait(seconds if self.cluster else 1.0)

    def _delete_old_records(self) -> None:
        with suppress(FluvialError):  # a broker has not recovered yet
            self._deleted_records += delete_old_records(self.settings, self.catalog)

    def kill_servers(self, names: Sequence[str], least: float, most: float | None = None) -> None:
        with self._dashboard.expecting_outage():
            super().kill_servers(names, least, most)

    def pause_server(self, name: str, least: float, most: float | None = None) -> None:
        with self._dashboard.expecting_outage():
            super().pause_server(name, least, most)

    def _find_disk_ceiling(self) -> float:
        return DISK_CEILING_IN_CACHES * self._year.cache_mb * MB

    # --- verdicts

    def _check_dashboard(self) -> None:
        dashboard = self._dashboard
        assert dashboard.is_alive()
        dashboard.stopped.set()
        dashboard.join()
        self.outcome.violations += dashboard.violations[:MAX_SHOWN]
        self._counts["reads"] = dashboard.reads
        self._counts["reads that failed in outages"] = dashboard.failures_in_outages
        if self.cluster is not None:  # or other tests share the machine
            delays = [
                Usage("median delay", "s", median(dashboard.delays), MEDIAN_DELAY_SECONDS),
                Usage("longest delay", "s", max(dashboard.delays), LONGEST_DELAY_SECONDS),
            ]
            self.levels.add_usages(self._share, delays)

    def _compare_under_traffic(self) -> None:
        """A loss of Cassandra rebuilds views, which would hide the errors of all earlier steps."""
        self._wait_for_views()
        for producer in (self._inspections, self._office):
            with producer.paused():
                self._compare_views(producer)
        with self._dashboard.expecting_stale_rows(), self._readings.paused():
            self._compare_views(self._readings)
        with self._reporting_errors("the alerts before the loss of Cassandra"):
            self._check_alerts()

    def _check_views(self) -> None:
        self._wait_for_views()
        self._end_phase("sent")
        row_counts: dict[str, int] = {}
        # The readings end last: without them, all devices soon go offline.
        for producer in (self._inspections, self._office, self._readings):
            assert producer.is_alive()
            producer.stop()
            row_counts |= self._compare_views(producer)
        assert {view.name for view in self.catalog.views if not row_counts[view.name]} == {"unbalanced"}
        self._counts["keys of the largest view"] = row_counts["device_defects"]
        self.outcome.events = sum(len(events) for producer in self._producers for events in producer.sent.values())
        self.outcome.rows = sum(row_counts.values())
        self.outcome.peak_mb = round(max(self.processes.peak_mb.values()), 1)

    def _compare_views(self, producer: SteadyProducer) -> dict[str, int]:
        """Compare the views over the tables of a producer that sends nothing now. Return their expected numbers of rows."""
        events = producer.sent | {"devices": self._readings.sent["devices"] + self._inspections.sent["devices"]}
        names = [view.name for view in self.catalog.views if view.tables.keys() <= events.keys()]
        expected = application.compute_expected(self._sql_file.read_text(), events, names)
        self._wait_for_views()
        with connected(self.settings.cassandra, "read", keyspace=self.settings.cassandra.keyspace) as session:
            views = ViewDeployment(self.settings, self.commands, session)
            for name, rows in expected.items():
                if difference := compare_rows(list_rows(rows), list_rows(views.read(name).select(rows.schema.names))):
                    self.add_violation(f"I8: {name}, after the phase {list(self.outcome.phases)[-1]!r}: {difference}")
        return {name: len(rows) for name, rows in expected.items()}

    def _check_alerts(self) -> None:
        with connected(self.settings.cassandra, "read", keyspace=self.settings.cassandra.keyspace) as session:
            alerts = list(map(tuple, session.execute("SELECT rule, key, state FROM alerts")))
        assert alerts == [("offline", RETIRED_DEVICE, "firing")], alerts[:10]

    def _check_history(self) -> None:
        """The run proves nothing about deleted, expired and oversized records unless there were some."""
        self._counts["records that Kafka has deleted"] = self._deleted_records
        assert self._deleted_records > self.size.history
        assert "RowTooLarge" in self.commands.run("dead-letters", "list", "visits").out
        assert self._count_rows(f"visits WHERE person = '{application.ERASED_PERSON}'") == 0
        sent = len(self._office.sent["transfers"])
        self._require(lambda: self._count_rows("transfers") < sent, "transfers have expired")
        self._counts["expired transfers"] = sent - self._count_rows("transfers")

    def _have_transfers_expired(self) -> bool:
        first_ms = self._office.sent["transfers"][0]["event_time"]
        return self._count_rows(f"transfers WHERE epoch_ms(event_time) <= {first_ms}") == 0

    def _count_rows(self, source: str) -> int:
        _, count = self.commands.run("sql", "--format", "csv", f"SELECT count(*) AS n FROM {source}").out.split()
        return int(count)
