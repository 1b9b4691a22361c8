"""Runs the checks of a deployment that are too slow to repeat at each refresh of its status. Each yields `Problem` values.

`fluvial status` and `fluvial doctor` run them once, and long-running observers repeat them in a background thread. They look for
missing topics, schemas and tables, unsafe settings, lost rows, unfinished changes, renamed fields, and open dead letters.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.dead_letters.counting import OpenLetterCounter, OpenLetters
from fluvial.deployment.monitoring.inspection.durability import (
    check_keyspace_replicas,
    check_topic_replicas,
    check_topic_settings,
)
from fluvial.deployment.monitoring.inspection.fields import check_copied_fields, check_written_fields
from fluvial.deployment.monitoring.inspection.parts import check_schemas, check_tables, check_topics, find_lost_registry
from fluvial.deployment.monitoring.inspection.state import (
    check_changes,
    check_notifier,
    check_routers,
    check_stores,
)
from fluvial.deployment.monitoring.observations import Inspection, Problem
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS, unreachable
from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

MIN_PAUSE_SECONDS = 15.0
# The pause after an inspection is at least so many times as long as its work, so that it hardly slows a service.
PAUSE_FACTOR = 40
FIRST_WAIT_SECONDS = 3.0
_UNFINISHED = Inspection(
    problems=(Problem("topics, schemas, tables and dead letters are still being checked", "look again in a moment"),)
)

Manifests = Mapping[StateId, Manifest]


class Inspector:
    """Inspects a deployment, at once or in the background. Must be closed."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._letters = OpenLetterCounter(settings.kafka)
        self._pool = ThreadPoolExecutor(1, "fluvial-inspection")
        self._running: Future[None] | None = None
        self._due_at = 0.0
        self._latest = _UNFINISHED
        self._is_closed = False

    def read_latest(self, catalog: Catalog, manifests: Manifests) -> Inspection:
        """Return the last result, and start the next inspection if that is due. Only the first call waits a little."""
        is_first = self._running is None
        if self._running is None or (self._running.done() and self._settings.clients.clock() >= self._due_at):
            self._running = self._pool.submit(self._repeat, catalog, manifests)
        if is_first:
            wait([self._running], FIRST_WAIT_SECONDS)
        return self._latest

    def inspect(self, catalog: Catalog, manifests: Manifests, max_sampled_tables: int) -> Inspection:
        """Run the checks whose servers answer. Blocking.

        ``manifests`` describe the newest checkpoints. If there are more than ``max_sampled_tables`` result tables, their rows are
        not sampled for losses, and the check relies on the samples that the sinks have taken.
        """
        settings = self._settings
        down = {one.server for one in unreachable(settings, ["registry", "cassandra"])}
        problems: list[Problem] = []
        missing_parts: list[Problem] = []
        letter_counts: dict[str, int] = {}
        letter_reasons: list[OpenLetters] = []

        def run(results: list[Problem], area: str, check: Callable[[], Iterable[Problem]]) -> bool:
            findings = [] if self._is_closed else _run_check(area, check)
            results += findings
            return not findings

        def count_letters() -> list[Problem]:
            queues = [topic.name for topic in catalog.topics if topic.role == "dead-letter"]
            with open_registry(settings.registry, timeout_seconds=TIMEOUT_SECONDS) as registry:
                letter_counts.update(self._letters.count(queues, registry))
                letter_reasons.extend(self._letters.list_reasons(registry) if letter_counts else ())
            return []

        run(missing_parts, "topics", lambda: check_topics(settings, catalog))
        has_registry = "registry" not in down and run(
            problems, "registry", lambda: find_lost_registry(settings, catalog)
        )
        if has_registry:
            run(missing_parts, "registry", lambda: check_schemas(settings, catalog))
            run(problems, "dead letters", count_letters)
            run(problems, "fields", lambda: check_written_fields(settings, catalog, manifests))
        if "cassandra" not in down:
            run(missing_parts, "tables", lambda: check_tables(settings, catalog))
            run(problems, "keyspace", lambda: check_keyspace_replicas(settings))
        if has_registry and "cassandra" not in down:
            run(problems, "stores", lambda: check_stores(settings, catalog, max_sampled_tables))
        run(problems, "partitions", lambda: check_routers(settings, catalog))
        run(problems, "topics", lambda: check_topic_settings(settings, catalog))
        run(problems, "replicas", lambda: check_topic_replicas(settings, catalog))
        run(problems, "views", lambda: check_changes(settings, catalog))
        run(problems, "fields", lambda: check_copied_fields(settings, catalog))
        run(problems, "groups", lambda: check_notifier(settings, catalog))
        return Inspection(tuple(problems), tuple(missing_parts), letter_counts, tuple(letter_reasons))

    def close(self) -> None:
        """Wait for the running check."""
        self._is_closed = True
        self._pool.shutdown()

    def _repeat(self, catalog: Catalog, manifests: Manifests) -> None:
        started_at = time.thread_time()
        try:
            self._latest = self.inspect(catalog, manifests, max_sampled_tables=0)
        except Exception as error:
            log.exception("the inspection of the deployment has failed")
            problem = Problem(f"the checks have failed with {type(error).__name__}", "run fluvial doctor")
            self._latest = replace(self._latest, problems=(problem,))
        # The first inspection does not count, because it also compiles and imports.
        work_seconds = time.thread_time() - started_at if self._due_at else 0.0
        self._due_at = self._settings.clients.clock() + max(MIN_PAUSE_SECONDS, PAUSE_FACTOR * work_seconds)


def _run_check(area: str, check: Callable[[], Iterable[Problem]]) -> list[Problem]:
    """Return the problems that a check finds. A failure of the check becomes a problem too, so that the others still run."""
    try:
        return list(check())
    except FluvialError as error:
        message, hint = error.message, error.hint
    except DRIVER_ERRORS as error:
        message, hint = f"{type(error).__name__}: {error}", "check Cassandra's log, and the permissions of the role"
    return [Problem(f"cannot check the {area} ({message})", hint or "try again", "a problem may be hidden", area)]
