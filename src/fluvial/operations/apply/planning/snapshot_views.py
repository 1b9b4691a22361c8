"""Finds the views whose state a restore can take from a snapshot, and replays the snapshot's in-flight records with them."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.snapshots.model import Snapshot, list_stored_files
from fluvial.errors import FluvialError, StorageUnavailableError
from fluvial.operations.apply.planning.continued_rows import ContinuedRows
from fluvial.operations.apply.planning.replayed_views import ReplayedViews, StoredStates, name_steps
from fluvial.operations.backups.undo import list_other_declarations
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.readable import can_read_output
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED


class SnapshotViews(ReplayedViews):
    """The declared views, as one snapshot has them. Blocking.

    Attributes:
        digests: those of their states, by name.
    """

    def __init__(self, settings: Settings, catalog: Catalog, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self._states = {
            (one.topic, one.partition): one.state for one in snapshot.checkpoints if one.source == "checkpoint"
        }
        self.digests: dict[str, str] = {
            view.name: one["fingerprint"] for view in catalog.views for one in self._list_components(view.name)
        }
        self._edited = set(list_other_declarations(snapshot, catalog))
        plan_digests = {name: with_installed_duckdb(digest) for name, digest in self.digests.items()}
        catalog = catalog.with_division(snapshot.deployment.division).with_versions(plan_digests)
        views = catalog.select_views(settings.worker.pipelines)
        super().__init__(settings, catalog, views, ContinuedRows(settings, snapshot.saved_views), "snapshot")
        self._exclude(self._find_obstacles)

    def count_partitions(self) -> dict[str, int]:
        """Return the numbers of partitions that the topics of its views have had."""
        topics = {topic for view in self.views.values() for topic in view.topics.values()}
        return {topic: len(self.snapshot.logs[topic].end_offsets) for topic in topics}

    def exclude_other_tables(self, tables: Mapping[str, Sequence[ListedTable]], deployment: DeploymentRecord) -> None:
        """Keep the views whose tables have only got further records since, and so have kept the ids of their events."""

        def find_obstacles(view: PlannedView) -> Iterator[str]:
            rebuild = deployment.rebuilds.get(view.name)
            if rebuild is not None and rebuild.snapshot == self.snapshot.summary.id:
                return  # an interrupted run has rebuilt them from this snapshot
            for name in view.tables:
                former = [table for place, table in self.snapshot.tables.items() if place.name == name]
                if len({(one.topic_id, one.component["generation"]) for one in (*former, *tables.get(name, ()))}) > 1:
                    yield f"table {name} was rebuilt or resized after the snapshot"

        self._exclude(find_obstacles)

    def exclude_damaged(self, is_intact: Callable[[Iterable[StoredFile]], bool]) -> None:
        """Keep the views that have all their files."""

        def find_obstacles(view: PlannedView) -> Iterator[str]:
            components = (one for name in name_steps([view]) for one in self._list_components(name))
            files = [file for component in components for file in list_stored_files(component)]
            if saved := self.snapshot.saved_views.get(view.name):
                files += saved.files
            if not is_intact(files):
                yield "a file of the snapshot is missing or damaged"

        self._exclude(find_obstacles)

    def replay(self) -> None:
        """Bring the views and their tables to the ends of the in-flight records. If that fails, none of them continues."""
        snapshot = self.snapshot
        try:
            if self.views:
                self.replay_in_flight(
                    StoredStates(snapshot.deployment, self._states, snapshot.logs, snapshot.read_in_flight())
                )
        except StorageUnavailableError:
            raise
        except FluvialError as error:
            self.obstacles |= dict.fromkeys(self.views, f"the snapshot cannot be replayed: {error.message}")
            self.views.clear()
            self.tables.clear()

    def _exclude(self, find_obstacles: Callable[[PlannedView], Iterator[str]]) -> None:
        for name, view in list(self.views.items()):
            if obstacle := next(find_obstacles(view), ""):
                self.obstacles[name] = obstacle
                del self.views[name]

    def _list_components(self, name: str) -> list[Mapping[str, Any]]:
        components = filter(None, (state["components"].get(name) for state in self._states.values()))
        return [one for one in components if one["generation"] == self.snapshot.deployment.generation(name)]

    def _find_obstacles(self, view: PlannedView) -> Iterator[str]:
        snapshot = self.snapshot
        if snapshot.summary.tail_gap:
            yield f"the snapshot lacks the records that were in flight: {snapshot.summary.tail_gap}"
        for name in sorted(self._edited & {f"view {view.name}", *(f"table {table}" for table in view.tables)}):
            yield f"the snapshot has another declaration of {name}"
        if not view.has_shared_shuffle:
            yield "it has a plan of release 0.3"
        rebuilds = filter(None, map(snapshot.deployment.rebuilds.get, name_steps([view])))
        if any(rebuild.status != "done" for rebuild in rebuilds):
            yield "it was being rebuilt when the snapshot was taken"
        components = self._list_components(view.name)
        if any(PAUSED in one or one.get(IS_LEFT_OUT) for one in components):
            yield "it was paused or left out when the snapshot was taken"
        if not components or not all(self._has_all_partitions(view, place) for place in view.topics):
            yield "the snapshot lacks its state"
        saved = snapshot.saved_views.get(view.name)
        if saved is None:
            tables = [table for place, table in snapshot.tables.items() if place.name in view.tables]
            has_horizon = any(table.component["history"].get("horizon_ms") for table in tables)
            if has_horizon or not can_read_output(view):
                yield "the snapshot lacks its rows"
        elif view.name in snapshot.summary.unsaved_views:
            yield "the snapshot lacks its newest rows"
        elif (saved.rows.layout, saved.rows.generation) != (view.layout, snapshot.deployment.generation(view.name)):
            yield "the snapshot has its rows with other columns or options"

    def _has_all_partitions(self, view: PlannedView, place: str) -> bool:
        """A partition without a checkpoint is empty, unless it has begun with a seed. Its tail is its whole log."""
        topic = view.topics[place]
        deployment = self.snapshot.deployment
        if (log := self.snapshot.logs.get(topic)) is None:
            return False
        names = [view.name, *([TABLE_PREFIX + place] if place in view.tables else [])]
        states = [state for (name, _), state in self._states.items() if name == topic]
        for state in states:
            generations = [state["components"].get(name, {}).get("generation") for name in names]
            has_same_log = (state.get("topic_id"), state.get("partitions")) == (log.topic_id, len(log.end_offsets))
            if not has_same_log or generations != list(map(deployment.generation, names)):
                return False
        inputs = (one for name in names if name in deployment.rebuilds for one in deployment.rebuilds[name].tables)
        return len(states) == len(log.end_offsets) or not any(one.seed for one in inputs if one.topic == topic)
