"""Reads the freshness of views from Kafka, and waits for it."""

import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import cached_property

from fluvial.errors import FluvialError, PipelineError, StaleViewError
from fluvial.plan.copy_names import copier_id
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.freshness.tracking import FreshnessTracker, Offsets, ViewFreshness
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.transport.deployment import DeploymentRecord, deployment_topic, read_deployment
from fluvial.transport.groups import GroupPosition, GroupProgress
from fluvial.transport.polling import growing_pauses

POLL_SECONDS = 0.2
TIMEOUT_SECONDS = 4.0
# Services commit a little more often.
COMMIT_SECONDS = 4.0


class FreshnessObserver:
    """It connects at the first `observe`. Only one thread at a time may call that; any may read the results."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        views: Sequence[PlannedView],
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        self._timeout_seconds = timeout_seconds
        self._settings = settings
        self._views = views
        #: With the versions and the division that were deployed at the last `observe`.
        self.catalog = catalog
        table_topics = {table.topic for view in views for table in view.tables.values()}
        self._sources = {
            copy.name: copy.source.topic
            for copy in catalog.external_topics()
            if copy.source and copy.name in table_topics
        }
        self._trackers = {view.name: FreshnessTracker(view) for view in views}
        self._deployment = DeploymentRecord()
        self._deployment_ends: list[int] = []
        self._failure: str | None = None

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._settings.kafka, self._timeout_seconds)

    def observe(self) -> list[ViewFreshness]:
        """Return the freshness of all views. While Kafka fails, their times stay. Blocking."""
        if not self._views:
            return []
        try:
            offsets = self._read_offsets()
        except FluvialError as error:
            self._failure = f"Kafka ({error.message})"
        else:
            self._failure = None
            for tracker in self._trackers.values():
                tracker.update(offsets)
        return list(map(self.describe, self._trackers))

    def describe(self, view: str) -> ViewFreshness:
        """Return the last freshness of a view."""
        freshness = self._trackers[view].freshness
        return replace(freshness, waiting_for=self._failure, cause=self._failure) if self._failure else freshness

    def find_stale(self, views: Iterable[str], time_ms: int) -> str | None:
        """Return a view that may still lack what was acknowledged at a time of this process."""
        return next((view for view in views if self._trackers[view].confirmed_ms <= time_ms), None)

    def explain_timeout(self, view: str, seconds: float) -> StaleViewError:
        """Return the error for a view that is still stale."""
        waiting_for = self.describe(view).cause or "an answer of Kafka"
        message = f"view {view} is not up to date after {seconds:g} s: it waits for {waiting_for}"
        return StaleViewError(message, hint="check `fluvial status`, or wait longer")

    def _read_offsets(self) -> Offsets:
        settings = self._settings
        time_ms = now_ms()
        copiers = {
            topic: self._progress.positions(copier_id(settings.kafka, topic), [source])
            for topic, source in self._sources.items()
        }
        tables = {table.topic: table for view in self._views for table in view.tables.values()}
        routers = {
            topic: self._progress.positions(router_group(settings, table), [topic])
            for topic, table in tables.items()
            if table.division.is_routed
        }
        record_topic = settings.kafka.topic(deployment_topic(settings.worker.group))
        topics = self._list_topics()
        workers = self._read_group(settings.worker.group, [*topics, record_topic])
        sinks = self._read_group(settings.sink.group, [view.result_topic for view in self._views])
        if (ends := [at.end for at in workers.get(record_topic, ())]) != self._deployment_ends:
            self._follow_deployment()
            self._deployment_ends = ends
            if not self._list_topics() <= topics:
                return self._read_offsets()
        rebuilding = {name for name, rebuild in self._deployment.rebuilds.items() if rebuild.is_unfinished}
        if self._deployment.is_sealed:
            rebuilding.update(self._trackers)
        return Offsets(time_ms, copiers, workers, sinks, rebuilding, routers)

    def _list_topics(self) -> set[str]:
        return {topic for view in self._views for topic in view.topics.values()}

    def _follow_deployment(self) -> None:
        self._deployment = read_deployment(self._settings)
        self.catalog = read_deployed_catalog(self._settings, self.catalog, self._deployment)
        self._views = self.catalog.select_views(",".join(self._trackers))
        for view in self._views:
            self._trackers[view.name].use_version(view)

    def _read_group(self, group: str, topics: Iterable[str]) -> dict[str, list[GroupPosition]]:
        by_topic: dict[str, list[GroupPosition]] = {}
        for position in self._progress.positions(group, topics):
            by_topic.setdefault(position.topic, []).append(position)
        return by_topic


def now_ms() -> int:
    """Return the time by which probes are named."""
    return int(1000 * time.time())


def read_freshness(settings: Settings, catalog: Catalog) -> list[ViewFreshness]:
    """Return the freshness of the configured views. Under traffic, it is only known after the sinks' next commit. Blocking."""
    observer = FreshnessObserver(settings, catalog, catalog.select_views(settings.worker.pipelines))
    deadline = time.monotonic() + COMMIT_SECONDS
    while True:
        views = observer.observe()
        if all(one.complete_through for one in views) or time.monotonic() >= deadline:
            return views
        time.sleep(POLL_SECONDS)


def find_awaited_views(catalog: Catalog, names: Iterable[str]) -> list[PlannedView]:
    """Return the views with some names.

    Raises:
        PipelineError: one is no view.
    """
    views = {view.name: view for view in catalog.views}
    awaited = []
    for name in names:
        if name not in views:
            raise PipelineError(
                f"cannot wait for {name[:100]}, which is no declared view",
                hint="read it without waiting; if it is a view, set worker.declarations as for the workers",
            )
        awaited.append(views[name])
    return awaited


def wait_for_views(settings: Settings, catalog: Catalog, names: Collection[str], seconds: float) -> None:
    """Return when the tables of some views have all that was acknowledged before this call. Blocking.

    Raises:
        PipelineError: a name is no view, or the time limit is not positive.
        StaleViewError: the time is up.
    """
    if isinstance(seconds, bool) or not seconds > 0:
        raise PipelineError(f"cannot wait for {seconds} seconds", hint="give a time limit, such as 30")
    deadline = time.monotonic() + seconds
    observer = FreshnessObserver(settings, catalog, find_awaited_views(catalog, names))
    observer.observe()
    pauses = growing_pauses(POLL_SECONDS)
    while view := observer.find_stale(names, 0):
        if time.monotonic() >= deadline:
            raise observer.explain_timeout(view, seconds)
        time.sleep(next(pauses))
        observer.observe()
