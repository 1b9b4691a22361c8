"""A trial of the promise that every view converges to a batch query, with all shipped views and the Python examples.

A plain Kafka producer sends history in random order and with duplicates during live traffic, while workers and sinks are killed.
"""

import asyncio
import random
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from support.all_tables import (
    BACKDATED_BUILDINGS,
    EXAMPLES,
    FIRST_BUILDINGS,
    TOPICS,
    Event,
    expected_tables,
    random_event,
    table_differences,
)
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.programs import FLUVIAL
from support.settings import configured
from support.trials.plain_producer import PlainProducer
from support.trials.readers import archived_rows, streamed_rows
from support.trials.report import Outcome
from support.trials.rides import fill_reference
from support.trials.trial import START_SECONDS, Trial
from support.view_deployments import ViewDeployment

MAX_SHOWN = 3
OF_OTHER_READERS = ("author_sessions", "trending_hour")
RULES = """
from fluvial import AlertRule, Declaration, RateOfChange, Threshold, ZScore

DECLARATION = Declaration(alerts=(
    AlertRule("warm", "sensor_minute", Threshold(above=27.0, margin=2.0), "max", clear_after=2),
    AlertRule("rising", "site_day", RateOfChange(above=0.0), "count"),
    AlertRule("unusual", "sensor_hour", ZScore(beyond=1.0, days=2, at_least=2), "mean"),
    AlertRule("popular", "hashtag_authors", Threshold(above=1.0), "posts", raise_after=2),
    AlertRule("talkative", "author_sessions", Threshold(above=1.0), "count"),
))
"""
RULE_NAMES = re.findall(r'AlertRule\("(\w+)"', RULES)


@dataclass(frozen=True)
class Size:
    """Each topic gets ``history`` events of the last ``hours`` within about ``seconds``, during which ``kills`` happen."""

    history: int
    hours: int
    seconds: float
    kills: int
    workers: int
    partitions: int
    converge_seconds: float


def _breach_all_rules(producer: PlainProducer, rng: random.Random) -> None:
    """Send three days of a sensor, an author and a hashtag, after which each of the `RULES` fires.

    The random events cannot ensure that: a rule judges the newest final windows of a key, and some need earlier days.
    """
    first_ms = (time.time_ns() // 1_000_000 // DAY_MS - 4) * DAY_MS
    for day, value in enumerate((20.0, 21.0, 40.0)):
        for time_ms in range(first_ms + day * DAY_MS, first_ms + day * DAY_MS + day + 2):
            reading = {"sensor_id": "sensor-hot", "site": "site-0", "metric": "temperature", "value": value}
            producer.send("iot.readings", random_event(rng, "iot.readings", time_ms) | reading)
            post = {"author_id": "author-loud", "network": "a", "hashtags": ["loud"]}
            producer.send("social.posts", random_event(rng, "social.posts", time_ms) | post)


class ConvergenceTrial(Trial):
    """Workers and a sink with their default settings, except for shorter sessions and checkpoint intervals."""

    ROW, TITLE = 28, "history in random order; SIGKILL workers and sinks"

    def __init__(
        self, size: Size, seed: int, settings: Settings, folder: Path, cluster: LocalCluster | None = None
    ) -> None:
        super().__init__(Outcome(self.ROW, self.TITLE, seed), settings, folder, cluster)
        self.size = size
        self.workers = [f"worker-{number}" for number in range(size.workers)]
        self.commands: Commands
        self._compared_with_own_sql: set[str] = set()

    def run_phases(self, stack: ExitStack) -> None:
        """Send everything during the kills, and wait until the tables equal SQL and the alerts follow from them."""
        self._separate(stack)
        self._declare(EXAMPLES)
        for name in (*self.workers, "sink"):
            self._start_service(name)
        producer = self._start_producer(stack)
        self._kill_repeatedly(self.workers)
        self._finish_sending(producer)
        self._require_convergence(producer.sent, expected_tables(producer.sent))

    def _separate(self, stack: ExitStack, session_seconds: float = 6.0) -> None:
        """Use topics, groups and a keyspace of its own."""
        self.settings = configured(
            stack.enter_context(separate_deployment(self.settings, "converge")),
            kafka={"partitions": self.size.partitions, "session_seconds": session_seconds},
        )
        stack.callback(self.processes.close)

    def _declare(self, declarations: Sequence[str]) -> None:
        """Provision the shipped views, these declarations and some alert rules."""
        (self.folder / "rules.py").write_text(RULES)
        files = ",".join([*declarations, str(self.folder / "rules.py")])
        self.settings = configured(self.settings, worker={"declarations": files, "shipped": True})
        self.commands = Commands(environment(self.settings), self.folder)
        self.commands.run("init", "--quiet")
        self._store_buildings(FIRST_BUILDINGS)
        self.catalog = load_catalog(self.settings).with_division(read_deployment(self.settings).division)

    def _store_buildings(self, buildings: Mapping[str, str]) -> None:
        rows = ", ".join(f"('{meter}', '{building}')" for meter, building in buildings.items())
        self.commands.run("sql", f"INSERT INTO meters (meter, building) VALUES {rows}")

    def _start_service(self, name: str) -> None:
        self.processes.add(name, (FLUVIAL, name.partition("-")[0]), self.commands.environment)
        self.processes.start(name)

    def _start_producer(self, stack: ExitStack) -> PlainProducer:
        """Start live traffic, and the history once the services are at work."""
        producer = PlainProducer(self.settings, self.catalog, tuple(TOPICS), random.Random(self.rng.random()))
        producer.plan_history(self.size.history, self.size.hours, self.size.seconds)
        stack.callback(producer.stopped.set)
        producer.start()
        self._wait_for_progress()
        self._end_phase("at work")
        producer.with_history.set()
        return producer

    def _finish_sending(self, producer: PlainProducer) -> None:
        assert self.wait_until(lambda: not producer.has_history, START_SECONDS + self.size.seconds)
        self._store_buildings(BACKDATED_BUILDINGS)
        _breach_all_rules(producer, self.rng)
        producer.stop()
        self._end_phase("sent")

    def _require_convergence(self, events: Mapping[str, Sequence[Event]], expected: dict[str, list[dict]]) -> None:
        assert expected.keys() <= self.catalog.results.keys()
        self._compared_with_own_sql = set(expected)
        self.outcome.events = sum(map(len, events.values()))
        with connected(self.settings.cassandra, "read", keyspace=self.settings.cassandra.keyspace) as session:
            self._wait_until_converged(ViewDeployment(self.settings, self.commands, session), expected)
        if "tables equal SQL" in self.outcome.phases:
            self._check_other_readers(expected)
        self.outcome.peak_mb = round(max(self.processes.peak_mb.values()), 1)

    def _require_equal_views(self, events: Mapping[str, Sequence[Event]]) -> None:
        """Wait until the views that `_require_convergence` has left out, such as `rides.VIEWS`, equal their statements."""
        with connected(self.settings.cassandra, "read", keyspace=self.settings.cassandra.keyspace) as session:
            views = ViewDeployment(self.settings, self.commands, session)
            fill_reference(views.reference, events)
            declared = [view.name for view in views.catalog.views if view.name not in self._compared_with_own_sql]
            names = ",".join(name for name in declared if name not in views.catalog.alert_sources.values())
            if self.wait_until(lambda: not views.differences(names), self.size.converge_seconds):
                self._end_phase("views equal SQL")
            self.outcome.violations += [f"I8: {name}: {line}" for name, line in views.differences(names).items()]
            row_counts = {
                view.name: len(views.reference.compute(view.name)) for view in views.catalog.select_views(names)
            }
        self.outcome.seen["rows of views"] = row_counts
        self.outcome.rows += sum(row_counts.values())
        self.outcome.violations += [f"{name} has no rows to compare" for name, count in row_counts.items() if not count]

    def _write_declaration(self, name: str, text: str) -> str:
        """Write a file into the trial's folder, and return its path."""
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def _wait_for_progress(self) -> None:
        """Wait until the workers and the sink commit further offsets."""
        progress = GroupProgress(self.settings.kafka)
        groups = {
            self.settings.worker.group: self.catalog.plans(),
            self.settings.sink.group: self.catalog.result_schemas,
        }

        def committed() -> list[int]:
            return [sum(max(p.committed, 0) for p in progress.positions(*group)) for group in groups.items()]

        before = committed()
        if not self.wait_until(
            lambda: all(now > then for now, then in zip(committed(), before, strict=True)), START_SECONDS
        ):
            self.add_violation(f"I6: no progress within {START_SECONDS:.0f} s")

    def _kill_repeatedly(self, workers: Sequence[str]) -> None:
        for _ in range(self.size.kills):
            self.wait(0.3 * self.size.seconds / self.size.kills, 0.7 * self.size.seconds / self.size.kills)
            self.kill(self.rng.choice(workers))
            self.kill("sink")
            self._wait_for_progress()

    def _wait_until_converged(self, views: ViewDeployment, expected: dict[str, list[dict]]) -> None:
        compared = [view for view in self.catalog.views if view.name in expected]
        unequal = list(compared)

        def tables_equal_sql() -> bool:
            # One table at a time: reading all of them again and again would take the CPU from the workers.
            while unequal and not self._table_problems(views, unequal[0], expected):
                del unequal[0]
            return not unequal

        problems: list[str] = []
        if self.wait_until(tables_equal_sql, self.size.converge_seconds):
            self._end_phase("tables equal SQL")
            if self.wait_until(lambda: not self._alert_problems(views), self.size.converge_seconds):
                self._end_phase("alerts follow")
            else:
                problems += self._alert_problems(views)
        # Again: nothing that was still on its way may have replaced a row.
        problems += [line for view in compared for line in self._table_problems(views, view, expected)]
        self.outcome.rows = sum(map(len, expected.values()))
        self.outcome.violations += [f"I8: {problem}" for problem in problems]

    def _alert_problems(self, views: ViewDeployment) -> list[str]:
        """Check that all `RULES` fire, and that each rule has an active alert for each row of its view."""
        stored = list(views.session.execute("SELECT rule, resolved_at FROM alerts"))
        self.outcome.seen["alerts"] = {
            rule: sum(alert.rule == rule for alert in stored) for rule in self.catalog.alert_sources
        }
        problems = []
        for rule, view in self.catalog.alert_sources.items():
            active = sum(alert.rule == rule and alert.resolved_at is None for alert in stored)
            if active != (rows := len(views.read(view))) or (not rows and rule in RULE_NAMES):
                problems.append(f"{rule} has {active} active alerts, but {view} has {rows} rows")
        return problems

    def _check_other_readers(self, expected: dict[str, list[dict]]) -> None:
        """Check that archived results and live streams lead to the same rows, for a view with deletions and a rollup."""
        archive = self.folder / "results"
        self.commands.run("archive", "--to", str(archive), *(f"--results={name}" for name in OF_OTHER_READERS))
        for view in self.catalog.select_views(",".join(OF_OTHER_READERS)):
            rows = {
                "archive": archived_rows(archive, view),
                "live stream": asyncio.run(streamed_rows(self.settings, self.catalog, view)),
            }
            for reader in rows:
                lines = table_differences(view, rows[reader], expected[view.name])
                self.outcome.violations += [f"I8: {reader}: {line}" for line in lines[:MAX_SHOWN]]

    def _table_problems(self, views: ViewDeployment, view: PlannedView, expected: dict[str, list[dict]]) -> list[str]:
        lines = table_differences(view, views.read(view.name).to_pylist(), expected[view.name])
        return [*lines[:MAX_SHOWN], *[f"{view.name}: {len(lines)} differences"] * (len(lines) > MAX_SHOWN)]
