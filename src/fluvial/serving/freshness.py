"""Finds out from Kafka's offsets how up to date views and external tables are, and waits for them.

A view that is not complete through a given time is "stale". Each observation reads the positions of copiers, routers, workers and
sinks, and passes them to a tracker for each view.

A table is read from its own topic, so it can only be behind if it is external: its topic is then a copy that a copier writes. A
table goes by its `raw_name` here, because a view may have the same name.
"""

import logging
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

from fluvial.base.diagnostics.housekeeping import Housekeeping, isolated
from fluvial.base.transport.bad_ranges import BadRange, BadRangeError
from fluvial.base.transport.deployment import DeploymentRecord, deployment_topic, read_deployment
from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.base.transport.pause_watch import PATIENCE_SECONDS, PauseWatch
from fluvial.base.transport.polling import growing_pauses
from fluvial.base.web.keys import RAW_PREFIX, raw_name
from fluvial.errors import FluvialError, PipelineError, StaleViewError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.copy_names import copier_id
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.freshness.tracking import CopyTracker, FreshnessTracker, Offsets, ViewFreshness
from fluvial.stream_apps.views.freshness.waits import WaitAnnouncer
from fluvial.stream_apps.views.routing.positions import router_group

log = logging.getLogger(__name__)

POLL_SECONDS = 0.2
TIMEOUT_SECONDS = 4.0


class FreshnessObserver:
    """Measures the freshness of views, from the first `observe` on.

    One thread at a time may call `observe`; any thread may read the results. ``copies`` has the topic of each external table to
    observe, as `list_copies` returns them.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        views: Sequence[PlannedView],
        timeout_seconds: float = TIMEOUT_SECONDS,
        copies: Mapping[str, str] | None = None,
    ) -> None:
        self._copies = copies or {}
        self._copy_trackers = {name: CopyTracker() for name in self._copies}
        self._timeout_seconds = timeout_seconds
        self._settings = settings
        self._views = views
        #: The catalog with the plans and task topics that were deployed at the last `observe`.
        self.catalog = catalog
        table_topics = {table.topic for view in views for table in view.tables.values()}
        table_topics.update(self._copies.values())
        self._sources = {
            copy.name: copy.source.topic
            for copy in catalog.external_topics()
            if copy.source and copy.name in table_topics
        }
        self._trackers = {view.name: FreshnessTracker(view) for view in views}
        self._deployment = DeploymentRecord()
        self._deployment_ends: list[int] = []
        self._failure: str | None = None
        self._housekeeping = Housekeeping(log, "the freshness of views is unknown")
        self._announcer = WaitAnnouncer(settings)
        self._pause_watch = PauseWatch(settings.kafka)
        # By view or table: the bad range at which it stands, and for how many seconds it was seen there.
        self._pauses: dict[str, tuple[BadRange, float]] = {}

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._settings.kafka, self._timeout_seconds)

    def observe(self, awaited_names: Collection[str] = ()) -> list[ViewFreshness]:
        """Return the freshness of all views. While Kafka fails, their last known times stay. Blocking.

        Workers are asked to refresh the views in ``awaited_names`` at once for the next moments, even if these declare a lag.
        """
        if not self._views and not self._copies:
            return []
        with self._housekeeping.attempt():
            self._update()
        if self._failure is None:
            awaited = (view for view in self._views if view.name in awaited_names)
            self._announcer.announce(view for view in awaited if self._trackers[view.name].freshness.waiting_for)
        return list(map(self.describe, self._trackers))

    def _update(self) -> None:
        try:
            offsets = self._read_offsets()
        except FluvialError as error:
            self._failure = f"Kafka ({error.message})"
            return
        self._failure = None
        for name, tracker in self._trackers.items():
            with isolated(name):
                tracker.update(offsets)
        for name, topic in self._copies.items():
            self._copy_trackers[name].update(offsets.time_ms, offsets.copiers[topic])
        self._find_pauses(offsets)

    def _find_pauses(self, offsets: Offsets) -> None:
        positions = {name: offsets.copiers[topic] for name, topic in self._copies.items()}
        positions |= {view.name: offsets.select_positions(view) for view in self._views}
        seconds = self._pause_watch.measure_pauses(at for own in positions.values() for at in own)
        self._pauses = {
            name: (bad_range, seconds[bad_range])
            for name, own in (positions.items() if seconds else ())
            for at in own
            if (bad_range := at.notes.bad_range) is not None and bad_range in seconds
        }

    def describe(self, view: str) -> ViewFreshness:
        """Return the last freshness of a view."""
        freshness = self._trackers[view].freshness
        for failure in self._housekeeping.list_lasting_failures():
            if failure.subject in (view, ""):
                cause = f"a check of its freshness, which fails with {failure.error}"
                return ViewFreshness(view, freshness.complete_through, cause, cause, failure.seconds)
        return replace(freshness, waiting_for=self._failure, cause=self._failure) if self._failure else freshness

    def find_stale(self, names: Iterable[str], time_ms: int) -> str | None:
        """Return one of ``names`` that may still lack events acknowledged at ``time_ms`` (from `now_ms`), or None."""
        for name in names:
            if (self._copy_trackers.get(name) or self._trackers[name]).confirmed_ms <= time_ms:
                return name
        return None

    def find_blocked(self, names: Iterable[str], time_ms: int) -> str | None:
        """Return a stale view or table that has been paused at a bad range for a while, so that waiting is useless."""
        pauses = self._pauses
        blocked_names = [name for name in names if name in pauses and pauses[name][1] >= PATIENCE_SECONDS]
        return self.find_stale(blocked_names, time_ms)

    def explain_timeout(self, name: str, seconds: float) -> StaleViewError:
        """Return the error for a view or table that is still stale."""
        subject = f"table {name.removeprefix(RAW_PREFIX)}" if name in self._copies else f"view {name}"
        if pause := self._pauses.get(name):
            error = BadRangeError(pause[0])
            return StaleViewError(f"{subject} is not up to date, because {error.message}", hint=error.hint)
        if name in self._copies:
            waiting_for = self._failure or f"the copier of {self._sources[self._copies[name]]}"
        else:
            waiting_for = self.describe(name).cause or "an answer of Kafka"
        message = f"{subject} is not up to date after {seconds:g} s: it waits for {waiting_for}"
        return StaleViewError(message, hint="check `fluvial status`, or wait longer")

    def _read_offsets(self) -> Offsets:
        settings = self._settings
        time_ms = now_ms()
        copiers = {
            topic: self._progress.positions(copier_id(settings.kafka, topic), [source])
            for topic, source in self._sources.items()
        }
        if not self._views:
            return Offsets(time_ms, copiers, {}, {})
        tables = {table.topic: table for view in self._views for table in view.tables.values()}
        routers = {
            topic: self._progress.positions(router_group(settings, table), [topic])
            for topic, table in tables.items()
            if table.division.is_routed
        }
        record_topic = settings.kafka.topic(deployment_topic(settings.worker.group))
        topics = self._list_topics()
        workers = _group_by_topic(self._progress.positions(settings.worker.group, [*topics, record_topic]))
        result_topics = [view.result_topic for view in self._views]
        sinks = _group_by_topic(self._progress.read_sink_positions(settings.sink.group, result_topics))
        if (ends := [at.end for at in workers.get(record_topic, ())]) != self._deployment_ends:
            self._follow_deployment()
            self._deployment_ends = ends
            if not self._list_topics() <= topics:
                return self._read_offsets()
        rebuilding = {name for name, rebuild in self._deployment.rebuilds.items() if rebuild.is_unfinished}
        if self._deployment.is_sealed:
            rebuilding.update(self._trackers)
        # An open transaction holds readers back. Copies are not checked, because the transactions of copiers are short.
        readers = [{**workers, **routers}.get(topic, []) for topic in tables.keys() - copiers.keys()]
        open_transactions = self._progress.list_open_transactions([at for own in readers for at in own if at.lag])
        return Offsets(time_ms, copiers, workers, sinks, rebuilding, routers, open_transactions)

    def _list_topics(self) -> set[str]:
        return {topic for view in self._views for topic in view.topics.values()}

    def _follow_deployment(self) -> None:
        self._deployment = read_deployment(self._settings)
        self.catalog = read_deployed_catalog(self._settings, self.catalog, self._deployment)
        self._views = self.catalog.select_views(",".join(self._trackers))
        for view in self._views:
            self._trackers[view.name].use_version(view)


def _group_by_topic(positions: Iterable[GroupPosition]) -> dict[str, list[GroupPosition]]:
    by_topic: dict[str, list[GroupPosition]] = {}
    for position in positions:
        by_topic.setdefault(position.topic, []).append(position)
    return by_topic


def now_ms() -> int:
    """Return this process's time in epoch ms, with which observations are stamped."""
    return int(1000 * time.time())


def list_copies(catalog: Catalog) -> dict[str, str]:
    """Return the topic of each external table's copy, by the `raw_name` of the table."""
    copied_topics = {copy.name for copy in catalog.external_topics()}
    return {raw_name(name): table.topic for name, table in catalog.tables.items() if table.topic in copied_topics}


def find_awaited_views(catalog: Catalog, names: Iterable[str]) -> list[PlannedView]:
    """Return the views with some names.

    Raises:
        PipelineError: one is neither a view nor an external table.
    """
    views = {view.name: view for view in catalog.views}
    copies = list_copies(catalog)
    awaited = []
    for name in (name for name in names if name not in copies):
        if name not in views:
            raise PipelineError(
                f"cannot wait for {name[:100]}, which is no declared view",
                hint="read it without waiting; if it is a view, set worker.declarations as for the workers",
            )
        awaited.append(views[name])
    return awaited


def wait_for_views(settings: Settings, catalog: Catalog, names: Collection[str], seconds: float) -> None:
    """Return when some views and external tables have all that was acknowledged before this call. Blocking.

    Raises:
        PipelineError: a name is neither a view nor an external table, or the time limit is not positive.
        StaleViewError: the time is up, or one waits at a bad range.
    """
    if isinstance(seconds, bool) or not seconds > 0:
        raise PipelineError(f"cannot wait for {seconds} seconds", hint="give a time limit, such as 30")
    deadline = time.monotonic() + seconds
    copies = {name: topic for name, topic in list_copies(catalog).items() if name in names}
    observer = FreshnessObserver(settings, catalog, find_awaited_views(catalog, names), copies=copies)
    observer.observe(names)
    pauses = growing_pauses(POLL_SECONDS)
    while name := observer.find_stale(names, 0):
        blocked_name = observer.find_blocked(names, 0)
        if blocked_name or time.monotonic() >= deadline:
            raise observer.explain_timeout(blocked_name or name, seconds)
        time.sleep(next(pauses))
        observer.observe(names)
