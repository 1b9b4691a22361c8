"""A trial of the promise that every table converges to a batch query, with all shipped and example pipelines.

A plain Kafka producer sends history in random order and with duplicates during live traffic, while workers and sinks are killed.
"""

import asyncio
import io
import random
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import fastavro
from confluent_kafka import Producer

from fluvial.alerts.check import check_alerts
from fluvial.alerts.stored import time_range
from fluvial.avro.registry import Registry
from fluvial.cassandra import connected
from fluvial.declare.durations import DAY_MS, HOUR_MS
from fluvial.declare.graph import Catalog
from fluvial.declare.pipelines import Pipeline
from fluvial.oracle.comparison import TableReader
from fluvial.settings import Settings
from fluvial.stream_apps.loading import load_catalog
from fluvial.transport.admin import GroupProgress
from fluvial.transport.record_batches import TICK_HEADER
from support.all_tables import (
    BACKDATED_BUILDINGS,
    EXAMPLES,
    FIRST_BUILDINGS,
    STATEMENTS,
    TOPICS,
    Event,
    expected_tables,
    random_event,
    table_differences,
)
from support.commands import Commands, environment
from support.deployment import configured, separate_deployment
from support.programs import FLUVIAL
from support.trials.readers import archived_rows, streamed_rows
from support.trials.report import Outcome
from support.trials.trial import START_SECONDS, Trial

STEP_SECONDS = 0.1
DUPLICATES = 0.1
MAX_SHOWN = 3
OF_OTHER_READERS = ("author_sessions", "trending_hour")
# After this time, even the windows of months have closed.
CLOSING_MS = 200 * DAY_MS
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


class PlainProducer(threading.Thread):
    """Sends live events of all topics until it is stopped, and their history once ``with_history`` is set.

    It uses nothing of fluvial but the registered schemas.
    """

    def __init__(self, settings: Settings, catalog: Catalog, size: Size, rng: random.Random) -> None:
        super().__init__(name="plain-producer", daemon=True)
        self._kafka, self._rng = settings.kafka, rng
        self._producer = Producer(
            {"bootstrap.servers": settings.kafka.brokers, "partitioner": "murmur2_random", "enable.idempotence": True}
        )
        self._schemas = {topic: catalog.schema_of(topic) for topic in TOPICS}
        with Registry(settings.registry) as registry:
            self._ids = {t: registry.schema_id(f"{self._kafka.topic(t)}-value", s) for t, s in self._schemas.items()}
        self._history = [(topic, event) for topic in TOPICS for event in self._draw_history(topic, size)]
        rng.shuffle(self._history)
        self._per_step = int(len(self._history) * STEP_SECONDS / size.seconds) + 1
        self.sent: dict[str, list[Event]] = {topic: [] for topic in TOPICS}
        self.errors: list[str] = []
        self.with_history, self.stopped = threading.Event(), threading.Event()

    @property
    def has_history(self) -> bool:
        """Whether some history is not sent yet."""
        return bool(self._history)

    def run(self) -> None:
        """Send events at every step."""
        while not self.stopped.wait(STEP_SECONDS):
            now = time.time_ns() // 1_000_000
            for topic in TOPICS:
                self._send(topic, random_event(self._rng, topic, now))
            for _ in range(min(self._per_step * self.with_history.is_set(), len(self._history))):
                self._send(*self._history.pop())
            self._producer.poll(0)

    def close_windows(self) -> None:
        """Stop, and let so much time pass for the workers that all windows close."""
        self.stopped.set()
        self.join()
        headers = [(TICK_HEADER, b"%d" % (time.time_ns() // 1_000_000 + CLOSING_MS))]
        for topic in TOPICS:
            for partition in range(self._kafka.partitions):
                self._producer.produce(self._kafka.topic(topic), partition=partition, headers=headers)
        assert self._producer.flush(60) == 0

    def _draw_history(self, topic: str, size: Size) -> list[Event]:
        now = time.time_ns() // 1_000_000
        times = self._rng.sample(range(now - size.hours * HOUR_MS, now), size.history)
        events = [random_event(self._rng, topic, at) for at in times]
        return events + self._rng.choices(events, k=int(DUPLICATES * len(events)))

    def _send(self, topic: str, event: Event) -> None:
        value = io.BytesIO()
        value.write(b"\0" + self._ids[topic].to_bytes(4, "big"))
        fastavro.schemaless_writer(value, self._schemas[topic], event)
        key = event[TOPICS[topic][0]].encode()
        self._producer.produce(self._kafka.topic(topic), value.getvalue(), key, on_delivery=self._note_error)
        self.sent[topic].append(event)

    def _note_error(self, error: object, _: object) -> None:
        if error is not None:
            self.errors.append(str(error))


def _store_buildings(commands: Commands, buildings: dict[str, str]) -> None:
    for meter, building in buildings.items():
        commands.run("lookups", "set", "meters", meter, f"building={building}", "--valid-from", "1970-01-01")


class ConvergenceTrial(Trial):
    """Workers, a sink and a ticker with their default settings, except for shorter sessions and checkpoint intervals."""

    def __init__(self, size: Size, seed: int, settings: Settings, folder: Path) -> None:
        super().__init__(Outcome(0, "history in random order", seed), settings, folder)
        self.size = size

    def run_phases(self, stack: ExitStack) -> None:
        """Send everything during the kills, and wait until the tables equal SQL and the alerts follow from them."""
        (self.folder / "rules.py").write_text(RULES)
        self.settings = configured(
            stack.enter_context(separate_deployment(self.settings, "converge")),
            kafka={"partitions": self.size.partitions, "session_seconds": 6.0},
            worker={"declarations": ",".join([*EXAMPLES, str(self.folder / "rules.py")])},
        )
        stack.callback(self.processes.close)
        commands = Commands(environment(self.settings), self.folder)
        commands.run("init", "--quiet")
        _store_buildings(commands, FIRST_BUILDINGS)
        self.catalog = load_catalog(self.settings)
        assert {pipeline.name for pipeline in self.catalog.pipelines} == STATEMENTS.keys()
        workers = [f"worker-{number}" for number in range(self.size.workers)]
        for name in (*workers, "sink", "ticker"):
            self.processes.add(name, (FLUVIAL, name.partition("-")[0]), commands.environment)
            self.processes.start(name)
        producer = PlainProducer(self.settings, self.catalog, self.size, random.Random(self.rng.random()))
        stack.callback(producer.stopped.set)
        producer.start()
        self._wait_for_progress()
        self._end_phase("at work")
        producer.with_history.set()
        self._kill_repeatedly(workers)
        assert self.wait_until(lambda: not producer.has_history, 10 * self.size.seconds)
        _store_buildings(commands, BACKDATED_BUILDINGS)
        producer.close_windows()
        assert not producer.errors
        self._end_phase("sent")
        self.outcome.events = sum(map(len, producer.sent.values()))
        expected = expected_tables(producer.sent)
        with connected(self.settings.cassandra, "read") as session:
            self._wait_until_converged(session, expected)
        if not self.outcome.violations:
            self._check_other_readers(commands, expected)

    def _wait_for_progress(self) -> None:
        """Wait until the workers and the sink commit further offsets."""
        progress = GroupProgress(self.settings.kafka)
        groups = {
            self.settings.worker.group: self.catalog.event_schemas,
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

    def _wait_until_converged(self, session: Any, expected: dict[str, list[dict]]) -> None:
        problems: list[str] = []
        unequal = list(self.catalog.pipelines)

        def tables_equal_sql() -> bool:
            # One table at a time: reading all of them again and again would take the CPU from the workers.
            while unequal and not self._table_problems(session, unequal[0], expected):
                del unequal[0]
            return not unequal

        def alerts_follow() -> bool:
            span = time_range(f"-{self.size.hours + 48}h", None)
            checks = list(check_alerts(session, self.settings.cassandra.keyspace, self.catalog, (), span))
            problems[:] = [f"{check.rule}: {line}" for check in checks for line in check.differences[:MAX_SHOWN]]
            self.outcome.seen["alerts"] = {check.rule: check.alerts for check in checks}
            return not problems

        if self.wait_until(tables_equal_sql, self.size.converge_seconds):
            self._end_phase("tables equal SQL")
            if self.wait_until(alerts_follow, self.size.converge_seconds):
                self._end_phase("alerts follow")
        # Again: nothing that was still on its way may have replaced a row.
        problems += [line for p in self.catalog.pipelines for line in self._table_problems(session, p, expected)]
        self.outcome.rows = sum(map(len, expected.values()))
        self.outcome.violations += [f"I8: {problem}" for problem in problems]

    def _check_other_readers(self, commands: Commands, expected: dict[str, list[dict]]) -> None:
        """Check that archived results and live streams lead to the same rows, for a table with deletions and a rollup."""
        archive = self.folder / "results"
        commands.run("archive", "--to", str(archive), *(f"--results={name}" for name in OF_OTHER_READERS))
        for pipeline in (p for p in self.catalog.pipelines if p.name in OF_OTHER_READERS):
            rows = {
                "archive": archived_rows(archive, pipeline),
                "live stream": asyncio.run(streamed_rows(self.settings, self.catalog, pipeline)),
            }
            for reader in rows:
                lines = table_differences(pipeline, rows[reader], expected[pipeline.name])
                self.outcome.violations += [f"I8: {reader}: {line}" for line in lines[:MAX_SHOWN]]

    def _table_problems(self, session: Any, pipeline: Pipeline, expected: dict[str, list[dict]]) -> list[str]:
        rows = [row.columns for row in TableReader(session, self.settings.cassandra.keyspace, pipeline.name).rows()]
        lines = table_differences(pipeline, rows, expected[pipeline.name])
        return [*lines[:MAX_SHOWN], *[f"{pipeline.name}: {len(lines)} differences"] * (len(lines) > MAX_SHOWN)]
