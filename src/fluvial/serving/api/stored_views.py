"""Reads what a live stream needs to begin with the current rows of a view, its snapshot.

That is the view's Cassandra table, the offsets that the sink has committed in its result topic, and its generation, which a
rebuild raises. `fluvial.serving.api.live_snapshots` combines them.
"""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from threading import Lock
from typing import Any

from fluvial.base.query.tables import stored_layouts
from fluvial.base.results.layout import ViewLayout
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.serving.api.live_rows import LiveRow, Positions
from fluvial.serving.api.live_snapshots import StoredView, StreamEndedError, ViewGeneration
from fluvial.serving.api.live_topics import encode_stored_rows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView


class StoredViews:
    """The views of a catalog. It connects to Kafka for the first snapshot."""

    def __init__(self, settings: Settings, catalog: Catalog, session: Any) -> None:
        self.settings = settings
        self.session = session
        self.views = {view.name: view for view in catalog.views}
        self._lock = Lock()
        self._deployment = DeploymentRecord()
        self._deployment_read_at = -math.inf

    def open(self, view: str, keys: Sequence[Sequence[str]]) -> StoredView:
        """Return a reader of some keys of a view; without keys, of all its rows."""
        return _StoredView(self, self.views[view], keys)

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self.settings.kafka)

    def read_sink_positions(self, topic: str) -> Positions:
        """Return the first offset of each partition that the sink has yet to commit. Blocking."""
        with self._lock:
            positions = self._progress.positions(self.settings.sink.group, [topic])
        return {position.partition: max(position.committed, position.begin) for position in positions}

    def read_deployment(self, max_age_seconds: float) -> DeploymentRecord:
        """Return the record of the deployment, which all streams share. Blocking."""
        oldest = time.monotonic() - max_age_seconds
        with self._lock:
            if self._deployment_read_at < oldest:
                began_at = time.monotonic()
                self._deployment = read_deployment(self.settings)
                self._deployment_read_at = began_at
            return self._deployment


@dataclass(frozen=True, slots=True)
class _StoredView:
    """Implements `StoredView`."""

    views: StoredViews
    view: PlannedView
    keys: Sequence[Sequence[str]]

    def read_sink_positions(self) -> Positions:
        return self.views.read_sink_positions(self.view.result_topic)

    def read_generation(self, max_age_seconds: float) -> ViewGeneration:
        deployment = self.views.read_deployment(max_age_seconds)
        name = self.view.name
        return ViewGeneration(deployment.row_generation(name), deployment.awaits_new_generation(name))

    def read_rows(self) -> Iterator[Sequence[LiveRow]]:
        from fluvial.base.query.views.versions import VERSION, read_versions  # loads DuckDB

        session = self.views.session
        keyspace = self.views.settings.cassandra.keyspace
        layout = self.view.layout
        stored_layout = stored_layouts(session, keyspace, layout.name).get(layout.name)
        if stored_layout is None or _describe_rows(stored_layout) != _describe_rows(layout):
            raise StreamEndedError(
                "the Cassandra table differs from the declaration of the view, as during `fluvial apply`"
            )
        for cells in read_versions(session, keyspace, layout, self.keys):
            yield encode_stored_rows(layout, cells, cells[VERSION].to_numpy())


def _describe_rows(layout: ViewLayout) -> object:
    return layout.columns, layout.partition_key, layout.clustering
