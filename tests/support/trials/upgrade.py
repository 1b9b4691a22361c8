"""Upgrade a running deployment of a released version as CHANGELOG.md describes, while events keep arriving."""

import random
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

from fluvial.settings import Settings
from fluvial.stream_apps.loading import load_catalog
from fluvial.transport.groups import GroupProgress
from support.all_tables import EXAMPLES, expected_tables
from support.commands import environment
from support.deployment import configured
from support.trials.convergence import RULES, ConvergenceTrial, Size
from support.trials.plain_producer import PlainProducer
from support.trials.trial import START_SECONDS

SHIPPED_TOPICS = ("iot.readings", "social.posts")
OLD_EVENTS = 2_000
RULES_OF_0_1 = "\n".join(line for line in RULES.splitlines() if "hashtag_authors" not in line)


class UpgradeTrial(ConvergenceTrial):
    """``old_program`` is the command `fluvial` of the old version."""

    ROW, TITLE = 29, "upgrade of a running deployment"

    def __init__(self, size: Size, seed: int, settings: Settings, folder: Path, old_program: Path) -> None:
        super().__init__(size, seed, settings, folder)
        self._old_program = old_program
        self._is_version_0_1 = " 0.1." in subprocess.check_output([old_program, "--version"], text=True)
        self._old_log_lengths: dict[str, int] = {}

    def run_phases(self, stack: ExitStack) -> None:
        """Let the old version compute rows, upgrade it, and send late events for these rows. All tables must equal SQL."""
        self._separate(stack)
        old_traffic = self._run_old_version(stack)
        self._end_phase("old version at work")

        self._declare(EXAMPLES)
        for names in (["sink"], self.workers, ["ticker"]):
            for name in names:
                self.stop(name)
                self._old_log_lengths[name] = len((self.folder / f"{name}.log").read_text())
            for name in names:
                self._start_service(name)
        old_traffic.stop()
        producer = self._start_producer(stack)
        self._require_continued_checkpoints()

        self._finish_sending(producer)
        events = {topic: [*old_traffic.sent.get(topic, ()), *sent] for topic, sent in producer.sent.items()}
        self._require_convergence(events, expected_tables(events))

    def _run_old_version(self, stack: ExitStack) -> PlainProducer:
        """Its events are in order and have no duplicates, because version 0.1 neither repairs nor has identities in site_day."""
        rules = self.folder / "rules.py"
        rules.write_text(RULES_OF_0_1 if self._is_version_0_1 else RULES)
        # The old version does not know the setting of bulk loads.
        settings = configured(self.settings, worker={"declarations": str(rules)}, cassandra={"bulk_load": False})
        # Importing this version has told numba where its own kernels are.
        variables = {name: value for name, value in environment(settings).items() if "NUMBA_CACHE" not in name}
        subprocess.run([self._old_program, "init", "--quiet"], env=variables, cwd=self.folder, check=True)
        producer = PlainProducer(
            self.settings, load_catalog(self.settings), SHIPPED_TOPICS, random.Random(self.rng.random())
        )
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
        return producer

    def _require_continued_checkpoints(self) -> None:
        """The tables would also be right if the new workers started again from the first record."""
        logs = "".join((self.folder / f"{name}.log").read_text() for name in self.workers)
        for pipeline in ("sensor_minute", "sensor_hour", "site_day", "author_sessions", "hashtag_minute"):
            if f": {pipeline} has no checkpoint" in logs:
                self.add_violation(f"{pipeline} has not continued from its checkpoint")
        lacks_latest = "sensor_latest has no checkpoint" in logs
        if self._is_version_0_1 and not lacks_latest:
            self.add_violation("no worker has restored a checkpoint that lacks the new pipelines")
        if not self._is_version_0_1 and lacks_latest:
            self.add_violation("sensor_latest has not continued from its checkpoint")
        new_logs = "".join(
            (self.folder / f"{name}.log").read_text()[self._old_log_lengths[name] :] for name in self.workers
        )
        starts = re.findall(r"iot\.readings: reading (.*)", new_logs)
        if not starts or any(re.search(r"from 0\b", offsets) for offsets in starts):
            self.add_violation(f"the new workers have not continued after the old ones: {starts}")
