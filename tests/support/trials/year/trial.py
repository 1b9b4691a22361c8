"""A year of a SQL application: an upgrade, changed views, more partitions, a resize and an erasure, under traffic and faults."""

import random
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from confluent_kafka.admin import NewPartitions

from fluvial.errors import FluvialError
from fluvial.operations.cluster import LocalCluster
from fluvial.serving.freshness import wait_for_views
from fluvial.settings import Settings, WorkerSettings
from fluvial.storage.cassandra import connected
from fluvial.stream_apps.loading import load_catalog
from fluvial.stream_apps.views.audit.reference import compare_rows, list_rows
from fluvial.transport.admin import admin_client, partition_counts
from fluvial.transport.deployment import read_deployment
from support.commands import Commands, environment
from support.deployment import configured, separate_deployment
from support.metrics_port import free_port
from support.programs import FLUVIAL
from support.trials.ceilings import MB, Usage
from support.trials.convergence import MAX_SHOWN, Size
from support.trials.long_trial import LongTrial
from support.trials.plain_producer import SteadyProducer
from support.trials.report import YEAR_ROW
from support.trials.trial import START_SECONDS
from support.trials.upgrade import old_environment
from support.trials.year import application
from support.trials.year.dashboard import Dashboard
from support.trials.year.short_log import delete_old_records
from support.trials.year.traffic import RETIRED_DEVICE, OfficeProducer, ReadingProducer
from support.view_deployments import ViewDeployment

CACHE_MB = 8
# Files that wait for their upload cannot be evicted, and the folder of a killed process stays until its successor reads.
DISK_CEILING_BYTES = 4 * CACHE_MB * MB
MEDIAN_DELAY_SECONDS = 20
LONGEST_DELAY_SECONDS = 300
# Beside other tests, running workers need over ten minutes to rebuild all views.
STEP_SECONDS = 1200.0
# A fault can interrupt a command, which must then be run again.
ATTEMPTS = 4
# The retention of the table ``transfers`` passes so often, if that leaves it two minutes.
RETENTIONS = 10
# The changes end then, so that the levels afterwards can be compared.
CHANGES_SHARE = 0.5


@dataclass(frozen=True)
class Year:
    """The least duration, the readings before it, and the command `fluvial` of the release with which it begins, if any."""

    seconds: float
    history: int
    old_program: Path | None = None


class YearTrial(LongTrial):
    """Two workers, two sinks and the API, with the default settings except for a small cache."""

    ROW, TITLE = YEAR_ROW, "a year of a SQL application: changes under traffic, and a fault about every 30 s"
    SERVICES = ("worker-0", "worker-1", "sink-0", "sink-1")
    MEASURED_IN_A_FULL_RUN = ("disk of a worker", "median delay")

    def __init__(
        self, year: Year, seed: int, settings: Settings, folder: Path, cluster: LocalCluster | None = None
    ) -> None:
        size = Size(year.history, 24, year.seconds, kills=0, workers=2, partitions=0, converge_seconds=STEP_SECONDS)
        super().__init__(size, seed, settings, folder, cluster)
        self._old_program = year.old_program
        self._sql_file = self.folder / "views.sql"
        self._retention_minutes = max(2, int(year.seconds / 60 / RETENTIONS))
        self._producers: list[SteadyProducer] = []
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
        self._inject_faults_until(1.0)
        checks = (self._check_dashboard, self._check_views, self._check_alerts, self._check_history, self._check_levels)
        for check in checks:
            with self._reporting_errors(check.__name__):
                check()

    # --- the beginning

    def _deploy(self, stack: ExitStack) -> None:
        self._sql_file.write_text(application.BUILDINGS)
        worker = {
            "declarations": str(self._sql_file),
            "shipped": False,
            "checkpoint_seconds": WorkerSettings().checkpoint_seconds,
        }
        settings = stack.enter_context(separate_deployment(configured(self.settings, worker=worker), "year"))
        stack.callback(self.processes.close)
        self.settings = configured(
            settings, worker={"view_disk_mb": CACHE_MB}, api={"url": f"http://127.0.0.1:{free_port()}"}
        )
        self.commands = Commands(environment(self.settings), self.folder)
        self.catalog = load_catalog(self.settings)
        self._dashboard = Dashboard(self.settings.api.url)
        if self._old_program is None:
            self.commands.run("init")
            self._start_readings(stack)
            for name in self.SERVICES:
                self._start_service(name)
        else:
            self._upgrade_release(stack, self._old_program, old_environment(settings))
        self._start_service("api")
        self._wait_for_views()

    def _start_readings(self, stack: ExitStack) -> None:
        producer = ReadingProducer(self.settings, self.catalog, random.Random(self.rng.random()))
        producer.send_history(self.size.history)
        self._start_traffic(stack, producer)

    def _start_traffic(self, stack: ExitStack, producer: SteadyProducer) -> None:
        self._producers.append(producer)
        stack.callback(producer.stopped.set)
        producer.start()

    def _upgrade_release(self, stack: ExitStack, program: Path, variables: dict[str, str]) -> None:
        """Follow docs/reference/upgrades.md, when only the checkpoints of the release have the history."""
        subprocess.run([program, "init", "--quiet"], env=variables, cwd=self.folder, check=True)
        self._start_readings(stack)
        for name in self.SERVICES:
            self.processes.add(name, (program, name.partition("-")[0]), variables)
            self.processes.start(name)
        self._require(self._has_deleted_history, "the release has stored the history")
        self.commands.run("init")
        for names in (["sink-0"], ["sink-1"], self.workers):
            for name in names:
                self.stop(name)
            for name in names:
                self._start_service(name)
        self._end_phase("upgraded")

    def _has_deleted_history(self) -> bool:
        self._delete_old_records()
        return self._deleted_records > self.size.history

    def _add_tables(self, stack: ExitStack) -> None:
        tables = application.LATER_TABLES.format(retention_minutes=self._retention_minutes)
        self._apply(application.BUILDINGS + tables + application.LATER_VIEWS)
        self._office = OfficeProducer(self.settings, self.catalog, random.Random(self.rng.random()))
        self._office.send_visit(application.ERASED_PERSON, 5)
        self._start_traffic(stack, self._office)
        self._require(self._dashboard.can_read, "the API has the new views")
        stack.callback(self._dashboard.stopped.set)
        self._dashboard.start()

    # --- the changes

    def _make_changes(self) -> None:
        changes = {
            "view added, another left out": self._add_and_leave_out,
            "views changed": self._change_views,
            "person erased": self._erase_person,
            "partitions added": self._grow_without_routers,
            "view dropped, another back": self._drop_and_bring_back,
            "partition added to a routed table": self._grow_with_routers,
            "views added to routed tables": self._add_after_resize,
        }
        self._office.send_visit("climber", application.TOO_MANY_FLOORS)
        for number, (phase, change) in enumerate(changes.items(), 1):
            self._inject_faults_until(CHANGES_SHARE * number / (len(changes) + 1))
            change()
            self._end_phase(phase)

    def _add_and_leave_out(self) -> None:
        self._apply(self._without("device_spread") + application.ADDED_VIEW)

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

    def _grow_without_routers(self) -> None:
        """This causes a resize."""
        self._add_partitions("readings", "transfers")

    def _grow_with_routers(self) -> None:
        before = read_deployment(self.settings)
        self._add_partitions("repairs")
        after = read_deployment(self.settings)
        assert after.division.is_routed, self.processes.last_log_lines("apply")
        assert [
            view.name for view in self.catalog.views if after.raised_by(view.name) != before.raised_by(view.name)
        ] == []

    def _add_after_resize(self) -> None:
        self._apply(self._sql_file.read_text() + application.VIEWS_AFTER_RESIZE)

    def _add_partitions(self, *tables: str) -> None:
        """Follow docs/reference/sizing.md."""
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
        self._finish_command("apply", lambda: self.wait(1.0))

    def _without(self, view: str) -> str:
        text = self._sql_file.read_text()
        return text.replace(application.find_statement(text, view), "")

    def _apply(self, declarations: str, *options: str) -> None:
        """No service starts between the edit and its revision: it would rightly refuse the declarations."""
        self._wait_for_views()
        revision = read_deployment(self.settings).revision
        self._sql_file.write_text(declarations)
        self.catalog = load_catalog(self.settings)
        self._start_command("apply", "--yes", *options)

        def has_begun() -> bool:
            return read_deployment(self.settings).revision > revision or not self.processes.is_running("apply")

        self._require(has_begun, "apply has begun")
        self._disturb_command("apply")

    def _start_command(self, name: str, *arguments: str) -> None:
        self.processes.add(name, (FLUVIAL, name, *arguments), self.commands.environment)
        self.start(name)
        self.allow_exit(name)

    def _disturb_command(self, name: str) -> None:
        """Beside other tests, a worker takes so long to start that further faults would leave the command little time."""
        self._inject_fault()
        self._finish_command(name, self._inject_fault if self.cluster else lambda: self.wait(1.0))

    def _finish_command(self, name: str, meanwhile: Callable[[], None]) -> None:
        deadline = time.monotonic() + STEP_SECONDS
        attempts = 1
        while (status := self.processes.by_name[name].process.poll()) != 0:
            assert time.monotonic() < deadline, f"{name} has not ended: {self.processes.last_log_lines(name)}"
            if status is not None:
                self.outcome.seen.setdefault("repeated commands", []).append(self.processes.last_log_lines(name))
                self._counts["commands that had to be repeated"] += 1
                attempts += 1
                assert attempts <= ATTEMPTS, f"{name} keeps failing: {self.processes.last_log_lines(name)}"
                self.start(name)
                self.allow_exit(name)
            meanwhile()

    def _wait_for_views(self) -> None:
        self._require(lambda: all(map(self.processes.is_serving, self.SERVICES)), "all services have started")
        wait_for_views(self.settings, self.catalog, [view.name for view in self.catalog.views], START_SECONDS)

    def _require(self, condition: Callable[[], bool], expectation: str) -> None:
        assert self.wait_until(condition, STEP_SECONDS), f"not within {STEP_SECONDS:.0f} s: {expectation}"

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
        return DISK_CEILING_BYTES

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

    def _check_views(self) -> None:
        self._wait_for_views()  # without traffic, all devices soon go offline
        for producer in self._producers:
            assert producer.is_alive()
            producer.stop()
        self._end_phase("sent")
        events = {table: sent for producer in self._producers for table, sent in producer.sent.items()}
        expected = application.compute_expected(self._sql_file.read_text(), events)
        assert {name for name, rows in expected.items() if not len(rows)} == {"unbalanced"}
        self.outcome.events = sum(map(len, events.values()))
        self.outcome.rows = sum(map(len, expected.values()))
        self.outcome.peak_mb = round(max(self.processes.peak_mb.values()), 1)
        self._wait_for_views()
        with connected(self.settings.cassandra, "read", keyspace=self.settings.cassandra.keyspace) as session:
            views = ViewDeployment(self.settings, self.commands, session)
            for view in self.catalog.views:
                rows = expected[view.name]
                if difference := compare_rows(
                    list_rows(rows), list_rows(views.read(view.name).select(rows.schema.names))
                ):
                    self.add_violation(f"I8: {view.name}: {difference}")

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

    def _count_rows(self, source: str) -> int:
        _, count = self.commands.run("sql", "--format", "csv", f"SELECT count(*) AS n FROM {source}").out.split()
        return int(count)
