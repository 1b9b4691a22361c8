"""Convert a running deployment of a released version as docs/upgrading.md describes, while events keep arriving."""

import random
import re
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from confluent_kafka import TopicPartition

from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.formats.versions import DEPLOYMENT_RECORD
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.worker.shared_state import SHARES
from support.all_tables import EXAMPLES, expected_tables
from support.commands import Commands, environment
from support.programs import FLUVIAL
from support.settings import configured
from support.trials import rides, tolls, visits
from support.trials.convergence import RULES, ConvergenceTrial, Size
from support.trials.plain_producer import PlainProducer
from support.trials.trial import START_SECONDS
from support.upgrade_steps import list_edits

SHIPPED_TOPICS = ("iot.readings", "social.posts")
OLD_EVENTS = 2_000
OLD_PINGS = 6_000
NEW_PINGS = 3_000
# So many that the views have segments.
OLD_RIDES = 10_000
TABLES = rides.TABLES + tolls.TABLE
VIEWS = (
    rides.VIEWS
    + """
CREATE MATERIALIZED VIEW revenue AS SELECT count(*) AS trips, count(DISTINCT rider) AS customers, sum(cents) AS cents FROM rides;
"""
)
ADDED_VIEW = "CREATE MATERIALIZED VIEW sites AS SELECT site, count(*) AS readings FROM iot_readings GROUP BY ALL;"
RULES_OF_0_1 = "\n".join(line for line in RULES.splitlines() if "hashtag_authors" not in line)


def old_environment(settings: Settings) -> dict[str, str]:
    """Leave out the storage, which releases up to 0.3 do not know, and the place of this version's kernels."""
    return {
        name: value
        for name, value in environment(settings).items()
        if "NUMBA_CACHE" not in name and not name.startswith("FLUVIAL_STORAGE")
    }


class UpgradeTrial(ConvergenceTrial):
    """``old_program`` is the command `fluvial` of the old version."""

    ROW, TITLE = 29, "upgrade of a running deployment"

    def __init__(self, size: Size, seed: int, settings: Settings, folder: Path, old_program: Path) -> None:
        super().__init__(size, seed, settings, folder)
        self._old_program = old_program
        version = subprocess.check_output([old_program, "--version"], text=True)
        self._is_version_0_1 = " 0.1." in version
        self._had_views = not self._is_version_0_1 and " 0.2." not in version
        self._had_copies_of_tables = " 0.3." in version
        self._rides_file = self._write_declaration(
            "rides.sql", TABLES + (VIEWS + tolls.VIEWS if self._had_views else "")
        )
        self._rides: rides.RideProducer
        self._tolls: tolls.TollProducer
        self._old_environment: dict[str, str] = {}
        self._old_settings: Settings
        self._visits_file = self._write_declaration("visits.py", visits.DECLARATION)
        self._pings: visits.VisitProducer

    def run_phases(self, stack: ExitStack) -> None:
        """Let the old version compute rows, upgrade it, send late events for these rows, and change views. All must equal SQL."""
        self._separate(stack)
        old_traffic = self._run_old_version(stack)
        self._end_phase("old version at work")
        self._convert()
        self._declare([*EXAMPLES, self._visits_file, self._rides_file])
        if self._is_version_0_1:  # it has no `Topic`
            self._send_old_pings(self.settings)
        if not self._had_views:
            self._start_rides(stack, self.settings)
        for name in (*self.workers, "sink"):
            self._start_service(name)
        old_traffic.stop()
        producer = self._start_producer(stack)
        self._pings.send_pings(NEW_PINGS)
        self._pings.revisit(30)
        if self._had_copies_of_tables:
            self._require_shared_tables()
            self._require_refusal_of_unstored_column()
            self._require_refusal_by_old_worker()
        self._add_views()

        self._rides.stop()
        self._tolls.stop()
        self._finish_sending(producer)
        events = {topic: [*old_traffic.sent.get(topic, ()), *sent] for topic, sent in producer.sent.items()}
        events |= self._pings.sent | self._rides.sent | self._tolls.sent
        self._require_convergence(events, expected_tables(events) | visits.expected_visit_tables(events))
        self._require_equal_views(events)

    def _convert(self) -> None:
        """Upgrade with the declarations of the old version. Further ones are only added afterwards."""
        self.commands = Commands(environment(self._old_settings), self.folder)
        if "the end of all services" not in (plan := self.commands.run("plan").out):
            self.add_violation(f"the plan does not ask to stop the old services: {plan}")
        for name in ("ticker", *self.workers, "sink"):
            self.stop(name)
        if "`fluvial apply`" not in (refusal := self.commands.run("worker", code=1).err):
            self.add_violation(f"a new worker does not ask for the conversion: {refusal}")
        self._require_continued_views(self.commands.run("apply", "--yes").out)
        if edits := list_edits(self.commands.run("plan").out):
            self.add_violation(f"the plan after the conversion has edits: {edits}")
        self._end_phase("converted")

    def _declare(self, declarations: Sequence[str]) -> None:
        """The deployment has stored its declarations, so only `fluvial apply` adds further ones."""
        (self.folder / "rules.py").write_text(RULES)
        files = ",".join([*declarations, str(self.folder / "rules.py")])
        settings = configured(self.settings, worker={"declarations": files, "shipped": True})
        self._require_continued_views(Commands(environment(settings), self.folder).run("apply", "--yes").out)
        super()._declare(declarations)

    def _send_old_pings(self, settings: Settings) -> None:
        first_ms = int(time.time() * 1000) - HOUR_MS
        self._pings = visits.VisitProducer(settings, load_catalog(settings), random.Random(self.rng.random()), first_ms)
        self._pings.send_pings(OLD_PINGS)

    def _require_shared_tables(self) -> None:
        readers = {(view.name, topic) for view in self.catalog.views for topic in view.table_topics.values()}

        def list_copies() -> list[str]:
            return [
                f"{view} in {place}"
                for place, manifest in read_deployed(self.settings, {topic for _, topic in readers}).manifests.items()
                for view, component in manifest.values["components"].items()
                if (view, place.topic) in readers and SHARES not in component
            ]

        if not self.wait_until(lambda: not list_copies(), self.size.converge_seconds):
            self.add_violation(f"views keep their copies: {list_copies()}")
        self._end_phase("copies converted")

    def _require_refusal_by_old_worker(self) -> None:
        """It takes the place of the first new worker for a moment."""
        self.stop(self.workers[0])
        command = [self._old_program, "worker"]
        outcome = subprocess.run(
            command,
            env=self._old_environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=START_SECONDS,
            check=False,
        )
        if outcome.returncode != 1 or f"format {DEPLOYMENT_RECORD.newest}" not in outcome.stderr:
            self.add_violation(f"the old worker has not refused the upgraded deployment: {outcome.stderr[-1000:]}")
        log_file = self.folder / f"{self.workers[0]}.log"
        log_length = len(log_file.read_text())
        self._start_service(self.workers[0])
        # It must have read the declarations before they change.
        assert self.wait_until(lambda: "starting " in log_file.read_text()[log_length:], START_SECONDS)
        self._wait_for_progress()

    def _require_refusal_of_unstored_column(self) -> None:
        plan = self.commands.run("plan").out
        if (
            re.findall(r"Table \w+ lacks older values of (\S+), which is complete after 2", plan) != ["tolls.plate"]
            or "up to" in plan
        ):
            self.add_violation(f"`fluvial plan` does not say what the tables lack: {plan}")
        self._write_declaration("rides.sql", TABLES + VIEWS + tolls.VIEWS + tolls.PLATE_VIEW)
        refusal = self.commands.run("apply", "--yes", code=1)
        self._write_declaration("rides.sql", TABLES + VIEWS + tolls.VIEWS)
        if "cannot add plates" not in refusal.err:
            self.add_violation(f"a view over a column without its history was not refused: {refusal}")

    def _add_views(self) -> None:
        """One of them reads a topic with the events of the old version's time."""
        self._write_declaration("rides.sql", TABLES + VIEWS + ADDED_VIEW + tolls.LATER_VIEWS)
        self.processes.add("apply", (FLUVIAL, "apply", "--yes"), self.commands.environment)
        self.processes.by_name["apply"].finishes = True
        self.processes.start("apply")
        if not self.wait_for_exit("apply", self.size.converge_seconds):
            self.add_violation(f"I6: `fluvial apply` has not finished: {self.processes.last_log_lines('apply')}")
        self._require_continued_views((self.folder / "apply.log").read_text(), tolls.CHANGED_VIEW)
        self._end_phase("views added")

    def _require_continued_views(self, output: str, *edited: str) -> None:
        """Check the plans in the output of `fluvial apply`. The deployment record does not tell a rebuild from a resize."""
        old_names = re.findall(r"CREATE MATERIALIZED VIEW (\w+)", VIEWS + tolls.VIEWS) if self._had_views else ()
        rebuilt = set(re.findall(r"^(?:add|rebuild) (\w+)", output, re.M)).intersection(old_names)
        if rebuilt != set(edited).intersection(old_names):
            self.add_violation(f"these views of the old version were rebuilt: {sorted(rebuilt)}")

    def _run_old_version(self, stack: ExitStack) -> PlainProducer:
        """Its events are in order and have no duplicates, because version 0.1 neither repairs nor has identities in site_day."""
        rules = self.folder / "rules.py"
        rules.write_text(RULES_OF_0_1 if self._is_version_0_1 else RULES)
        files = str(rules) if self._is_version_0_1 else f"{rules},{self._visits_file}"
        if self._had_views:
            files += f",{self._rides_file}"
        # The old version does not know the setting of bulk loads.
        settings = configured(self.settings, worker={"declarations": files}, cassandra={"bulk_load": False})
        self._old_settings = settings
        variables = self._old_environment = old_environment(settings)
        subprocess.run([self._old_program, "init", "--quiet"], env=variables, cwd=self.folder, check=True)
        producer = PlainProducer(
            self.settings, load_catalog(settings), SHIPPED_TOPICS, random.Random(self.rng.random())
        )
        if not self._is_version_0_1:
            self._send_old_pings(settings)
        if self._had_views:
            self._start_rides(stack, settings)
        producer.send_past(OLD_EVENTS, self.size.hours)
        stack.callback(producer.stopped.set)
        producer.start()
        for name in (*self.workers, "sink", "ticker"):
            self.processes.add(name, (self._old_program, name.partition("-")[0]), variables)
            self.processes.start(name)
        progress, results = GroupProgress(self.settings.kafka), [self.settings.kafka.topic("fluvial.trending_hour")]

        def has_rows_of_last_pipeline() -> bool:
            return (
                sum(max(p.committed, 0) for p in progress.positions(self.settings.sink.group, results))
                > self.size.hours
            )

        assert self.wait_until(has_rows_of_last_pipeline, START_SECONDS)

        def has_read_pings() -> bool:
            topics = [self.settings.kafka.topic(topic) for topic in self._pings.sent]
            committed = sum(max(p.committed, 0) for p in progress.positions(self.settings.worker.group, topics))
            return committed >= sum(map(len, self._pings.sent.values()))

        assert self._is_version_0_1 or self.wait_until(has_read_pings, START_SECONDS)
        if self._had_views:
            self._delete_processed_rides(settings)
        return producer

    def _start_rides(self, stack: ExitStack, settings: Settings) -> None:
        self._rides = rides.RideProducer(settings, load_catalog(settings), random.Random(self.rng.random()), 0.1)
        self._tolls = tolls.TollProducer(settings, load_catalog(settings), random.Random(self.rng.random()))
        now_ms = int(time.time() * 1000)
        for producer in (self._rides, self._tolls):
            for time_ms in range(now_ms - HOUR_MS, now_ms, HOUR_MS // OLD_RIDES):
                producer.advance(time_ms)
            stack.callback(producer.stopped.set)
            producer.start()

    def _delete_processed_rides(self, settings: Settings) -> None:
        """Do what retention does to tables and shuffles, so that only the old version's checkpoints have the history."""
        tables = [settings.kafka.topic(name) for name in (rides.RIDES, rides.TOLLS, rides.RIDERS)]
        catalog = load_catalog(settings)
        views = catalog.original.views if self._had_copies_of_tables else catalog.views
        topics = [*tables, *{view.shuffle_topic for view in views if SHUFFLE in view.topics}]

        def list_checkpointed() -> list[TopicPartition]:
            return [
                TopicPartition(place.topic, place.partition, manifest.next_offset)
                for place, manifest in read_deployed(settings, topics).manifests.items()
                if place.topic in topics and manifest.next_offset
            ]

        def has_stored_history() -> bool:
            positions = list_checkpointed()
            event_count = sum(position.offset for position in positions if position.topic in tables[:2])
            return event_count >= 2 * OLD_RIDES and {position.topic for position in positions} == set(topics)

        assert self.wait_until(has_stored_history, self.size.converge_seconds)
        admin = admin_client(settings.kafka)
        for deletion in admin.delete_records(list_checkpointed()).values():
            assert deletion.result(START_SECONDS).low_watermark > 0
