"""Chooses the views whose state a restore, an undo or the `fluvial apply` after a gap takes from a snapshot.

A view that continues its state in a snapshot keeps the results of expired events, which a rebuild could not compute. A view is
given up if it has an obstacle, such as an edit, a damaged file, or a later erasure that cannot be repeated.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import PRESENT_STATE, DeploymentRecord, read_deployment
from fluvial.deployment.changes.views.edits.declarations import TableEdit, find_edit
from fluvial.deployment.provision.topics import topic_specs
from fluvial.deployment.snapshots.model import RestoredTable, Snapshot, group_by_table, list_stored_files
from fluvial.errors import FluvialError, StorageUnavailableError
from fluvial.operations.apply.edits.renamed_views import Renames
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.kept_partitions import with_kept_partitions
from fluvial.operations.apply.loading.erasures import read_later_marks
from fluvial.operations.apply.loading.loader import StateLoader
from fluvial.operations.apply.loading.rows import ContinuedRows
from fluvial.operations.apply.loading.states import StoredStates, name_steps
from fluvial.operations.backups.restore import Survey
from fluvial.operations.backups.undo import list_other_declarations
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.readable import can_read_output
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.messages.marks import ErasureMark


class SnapshotViews:
    """The declared views, as one snapshot has them. Blocking.

    Attributes:
        digests: the digest of the plan that has written each view's state, by name.
        renames: the columns that were renamed since the snapshot.
        renamed_views: the views in which nothing else has changed, with the plans of their states, by name.
        loader: has the views that can continue, with the names that their columns have in the snapshot.
    """

    def __init__(self, settings: Settings, catalog: Catalog, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self._settings = settings
        self._stored = stored = StoredStates.of_snapshot(snapshot)
        self._tables = group_by_table(snapshot.tables.values())
        self.digests: dict[str, str] = {
            view.name: one["fingerprint"] for view in catalog.views for one in stored.list_components(view.name)
        }
        self._edited = set(list_other_declarations(snapshot, catalog))
        plan_digests = {name: with_installed_duckdb(digest) for name, digest in self.digests.items()}
        catalog = catalog.with_division(snapshot.deployment.division)
        edits = dict(self._find_edits(catalog))
        self.renames = self._find_renames(catalog, edits)
        versions = (self.renames.find_version(one, [plan_digests.get(one.name, "")]) for one in catalog.newest.views)
        self.renamed_views = {view.name: view for view in versions if view is not None}
        self._edited -= {f"view {name}" for name in self.renamed_views}
        plan_digests |= {name: view.digest for name, view in self.renamed_views.items()}
        self._catalog = catalog = catalog.with_versions(plan_digests)
        views = [
            self.renames.undo(view) if view.name in self.renamed_views else view
            for view in catalog.select_views(settings.worker.pipelines)
        ]
        self.loader = StateLoader(settings, catalog, views, ContinuedRows(settings, snapshot.saved_views), "snapshot")
        for name, edit in edits.items():
            self.loader.deployed_tables[name] = _add_later_names(edit.deployed, self.renames.of_tables.get(name, {}))
        self.loader.exclude(self._find_obstacles)

    def count_partitions(self) -> dict[str, int]:
        """Return the numbers of partitions that the topics of its views have had."""
        topics = {topic for view in self.loader.views.values() for topic in view.topics.values()}
        return {topic: len(self.snapshot.logs[topic].end_offsets) for topic in topics}

    def exclude_other_tables(self, tables: Mapping[str, Sequence[ListedTable]], deployment: DeploymentRecord) -> None:
        """Give up the views of a table that has expired events and was rebuilt since the snapshot.

        The rebuild may have given its events other ids, and the expired events cannot get these.
        """

        def find_obstacles(view: PlannedView) -> Iterator[str]:
            if deployment.view_rebuild(view.name).snapshot == self.snapshot.summary.id:
                return  # an interrupted run has rebuilt them from this snapshot
            for name in view.tables:
                partitions = (*self._tables.get(name, ()), *tables.get(name, ()))
                is_unchanged = len({(one.topic_id, one.component["generation"]) for one in partitions}) <= 1
                has_horizon = any(one.component["history"].get("horizon_ms") for one in partitions)
                is_only_resized = (
                    TABLE_PREFIX + name in deployment.rebuilds and not deployment.table_rebuild(name).has_rewritten_rows
                )
                if has_horizon and not is_unchanged and not is_only_resized:
                    yield f"table {name} was rebuilt after the snapshot"

        self.loader.exclude(find_obstacles)

    def exclude_damaged(self, is_intact: Callable[[Iterable[StoredFile]], bool]) -> None:
        """Keep the views that have all their files."""

        def find_obstacles(view: PlannedView) -> Iterator[str]:
            components = (one for name in name_steps([view]) for one in self._stored.list_components(name))
            files = [file for component in components for file in list_stored_files(component)]
            if saved := self.snapshot.saved_views.get(view.name):
                files += saved.files
            if not is_intact(files):
                yield "a file of the snapshot is missing or damaged"

        self.loader.exclude(find_obstacles)

    def require_erasures(self) -> None:
        """Keep the views for which Kafka has the marks of all later erasures. Call it if erasures have followed."""
        loader = self.loader
        number = self.snapshot.summary.erasure_number
        for name in sorted({name for view in loader.views.values() for name in view.tables}):
            topic = self._catalog.tables[name].topic
            if (marks := read_later_marks(self._settings, topic, self._tables.get(name, ()), number)) is not None:
                loader.later_erasures[name] = marks
        loader.exclude(
            lambda view: (
                f"the snapshot is older than an erasure, which Kafka cannot repeat for table {name}"
                for name in view.tables
                if name not in loader.later_erasures
            )
        )

    def repeat_erasures(self, marks: Mapping[str, Sequence[ErasureMark]]) -> None:
        """Take the marks of all later erasures from the caller, by table, instead of reading the tables' topics."""
        for name in self._catalog.tables.keys() & marks.keys():
            new_names = self._catalog.tables[name].new_names
            self.loader.later_erasures[name] = [mark.rename_column(new_names) for mark in marks[name]]

    def load(self) -> None:
        """Load the views into the deployed tasks. If that fails, none of them continues."""
        loader = self.loader
        try:
            if loader.views:
                loader.load(self._stored, self.snapshot.read_in_flight(), {})
            if loader.views:
                deployed = self._catalog.with_division(read_deployment(self._settings).division)
                loader.divide(deployed.division, count_deployed_partitions(self._settings, deployed))
        except StorageUnavailableError:
            raise
        except FluvialError as error:
            obstacle = f"the snapshot cannot be loaded: {error.message}"
            loader.exclude(lambda _: [obstacle])
            loader.tables.clear()

    def _find_edits(self, catalog: Catalog) -> Iterator[tuple[str, TableEdit]]:
        for name, partitions in self._tables.items():
            if f"table {name}" in self._edited and name in catalog.tables and name in self.snapshot.schemas:
                components = [one.component for one in partitions]
                schemas = [self.snapshot.schemas[name]]
                edit = find_edit(catalog.tables[name], schemas, components, partitions[0].description)
                if edit.is_known:
                    yield name, edit

    def _find_renames(self, catalog: Catalog, edits: Mapping[str, TableEdit]) -> Renames:
        of_tables = {}
        for name, edit in edits.items():
            stored_names = {column for one in self._tables[name] for column in one.component["history"]["types"]}
            # The table of the snapshot would take the later values of a reused name for those of its own column.
            of_tables[name] = {new: old for old, new in edit.new_names.items() if new not in stored_names}
        of_views = {
            view.name: {new: old for old, new in ViewEdit(view, saved.rows.layout).new_names.items()}
            for view in catalog.views
            if (saved := self.snapshot.saved_views.get(view.name))
        }
        return Renames(of_tables, of_views)

    def _find_obstacles(self, view: PlannedView) -> Iterator[str]:
        snapshot = self.snapshot
        if snapshot.summary.tail_gap:
            yield f"the snapshot lacks the records that were in flight: {snapshot.summary.tail_gap}"
        unknown_tables = view.tables.keys() - self.loader.deployed_tables.keys()
        for name in sorted(self._edited & {f"view {view.name}", *(f"table {table}" for table in unknown_tables)}):
            yield f"the snapshot has another declaration of {name}"
        if view.name not in self.digests:
            yield "the snapshot lacks its state"
        yield from (f"in the snapshot, {obstacle}" for obstacle in self._stored.find_obstacles(view))
        if self._stored.has_stopped(view.name):
            yield "in the snapshot, it is paused or left out"
        saved = snapshot.saved_views.get(view.name)
        if saved is None:
            tables = [table for name in view.tables for table in self._tables.get(name, ())]
            has_horizon = any(table.component["history"].get("horizon_ms") for table in tables)
            if has_horizon or not can_read_output(view):
                yield "the snapshot lacks its rows"
        elif view.name in snapshot.summary.unsaved_views:
            yield "the snapshot lacks its newest rows"
        elif (saved.rows.layout, saved.rows.generation) != (view.layout, snapshot.deployment.row_generation(view.name)):
            yield "the snapshot has its rows with other columns or options"


def _add_later_names(table: SqlTable, old_names: Mapping[str, str]) -> SqlTable:
    """Return a previous table that understands the later records, deletions and erasures."""
    later_names = {old: (new,) for new, old in old_names.items()}
    columns = (replace(one, old_names=later_names.get(one.name, ()) + one.old_names) for one in table.columns)
    return replace(table, columns=tuple(columns))


def choose_snapshot(
    settings: Settings,
    catalog: Catalog,
    survey: Survey,
    snapshots: Sequence[Snapshot],
    restored: Mapping[str, RestoredTable],
) -> SnapshotViews | None:
    """Return the newest of some snapshots from which the most views can continue. Blocking."""
    tables = group_by_table(survey.present.values()) | {name: one.partitions for name, one in restored.items()}
    best: SnapshotViews | None = None
    for snapshot in sorted(snapshots, key=lambda one: one.summary.id, reverse=True):
        is_before_erasure = snapshot.summary.erasure_number < survey.erasure_number
        has_erasure_records = is_before_erasure and not survey.erasures.find_snapshot_obstacle(snapshot)
        if is_before_erasure and not (has_erasure_records or survey.can_repeat_erasures_from_kafka(snapshot)):
            continue
        candidate = SnapshotViews(settings, catalog, snapshot)
        candidate.exclude_other_tables(tables, survey.deployment)
        if best is None or len(candidate.loader.views) > len(best.loader.views):  # the next check reads all files
            candidate.exclude_damaged(survey.has_files)
            if has_erasure_records:
                candidate.repeat_erasures(survey.erasures.list_snapshot_marks(snapshot))
            elif is_before_erasure:
                candidate.require_erasures()
            best = max(best or candidate, candidate, key=lambda one: len(one.loader.views))
    return best


def load_own_snapshot(settings: Settings, catalog: Catalog, names: Collection[str]) -> SnapshotViews | None:
    """Return some views, as the best snapshot in ``storage.url`` has them. Blocking."""
    survey = Survey(settings, catalog, None)
    snapshots = [snapshot for _, snapshot in survey.snapshots]
    rebuilds = map(survey.deployment.view_rebuild, survey.deployment.rebuilds)
    # An interrupted undo must end with the snapshot that the user has chosen.
    if begun_ids := {one.unpublished_state for one in rebuilds} - {"", PRESENT_STATE}:
        snapshots = [snapshot for snapshot in snapshots if snapshot.summary.id in begun_ids]
    else:
        snapshots = [snapshot for snapshot in snapshots if not survey.writes.revives_any(snapshot)]
    chosen = choose_snapshot(settings, catalog, survey, snapshots, {})
    if chosen is not None:
        chosen.loader.exclude(lambda view: () if view.name in names else ["it does not need a snapshot"])
        chosen.load()
    return chosen


def count_deployed_partitions(settings: Settings, catalog: Catalog) -> dict[str, int]:
    """Return how many partitions each topic has, or gets when it is created. Blocking."""
    specs = topic_specs(catalog, with_kept_partitions(settings, catalog).kafka, settings.worker.group)
    counts = {spec.name: spec.partitions for spec in specs}
    return counts | KafkaAdmin.connect(settings.kafka).find_partition_counts(counts)
