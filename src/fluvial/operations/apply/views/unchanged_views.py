"""Decides whether an unchanged view can continue its present state, instead of computing that again without expired events.

`fluvial apply` asks this when a view must be rebuilt, for example with its table. The present state is that in the workers'
checkpoints. Each obstacle is a text for the plan. A view in which only the names of columns change counts as unchanged.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.transport.deployment import PRESENT_STATE
from fluvial.deployment.changes.compare import find_state_failures, list_deployed_digests, lost_checkpoints
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints
from fluvial.operations.apply.edits.renamed_views import Renames
from fluvial.operations.apply.histories import Continuation, Obstacle
from fluvial.operations.apply.loading.states import UNFINISHED, StoredStates
from fluvial.operations.apply.views.continuation import list_reused_names
from fluvial.operations.apply.views.tables import TablePlanner
from fluvial.operations.backups.checking import FileChecker, list_files
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView


class DeployedVersion(NamedTuple):
    """A view with the plan that its state has.

    If columns are renamed now, ``deployed_view`` is that plan with their old names.
    """

    view: PlannedView
    deployed_view: PlannedView | None = None


class PresentStates:
    """Decides which views can continue the checkpoints of the workers.

    Its methods block, and raise a `FluvialError` if a server does not answer.
    """

    def __init__(
        self, deployed: Deployed, checkpoints: DeployedCheckpoints, lost_topics: Collection[str], renames: Renames
    ) -> None:
        self._renames = renames
        self._deployed = deployed
        rebuilds = {name: deployed.deployment.view_rebuild(name) for name in deployed.deployment.rebuilds}
        self._interrupted_names = {name for name, one in rebuilds.items() if one.unpublished_state == PRESENT_STATE}
        self._checkpoints = checkpoints
        self._lost_topics = lost_topics
        self._checker = FileChecker()

    def find_deployed_version(self, view: PlannedView, tables: Sequence[TablePlanner]) -> DeployedVersion | None:
        """Return a view with the plan of its checkpoints, or None if it has changed. The version of DuckDB does not count."""
        digests = set(map(with_installed_duckdb, list_deployed_digests(view, self._deployed)))
        if not digests:
            return None
        is_resumed = view.name in self._interrupted_names  # its seeds have the new names
        if not is_resumed and (renamed := self._renames.find_version(view, digests)):
            return DeployedVersion(renamed, self._renames.undo(renamed))
        version = view.as_deployed(digests)
        is_unchanged = all(map(version.matches, digests)) and not list_reused_names(view, tables)
        return DeployedVersion(version) if is_unchanged else None

    def plan_continuation(self, version: DeployedVersion, tables: Sequence[TablePlanner]) -> Continuation | Obstacle:
        """Return how the deployed version of a view continues, or why it cannot."""
        view = version.view
        if obstacle := next(self._find_obstacles(version.deployed_view or view, tables), ""):
            return Obstacle(obstacle)
        last = self._deployed.deployment.view_rebuild(view.name)
        if version.deployed_view is not None:
            last = self._renames.rename_frozen_rows(view.name, last)
        is_resumed = view.name in self._interrupted_names
        edits = (table.inputs.deployed.edit for table in tables if table.inputs.recipe.converts)
        deployed_tables = {edit.deployed.name: edit.deployed for edit in edits if not (is_resumed and edit.new_names)}
        return Continuation(view, PRESENT_STATE, last, {}, deployed_tables, is_resumed, version.deployed_view)

    def _find_obstacles(self, view: PlannedView, tables: Sequence[TablePlanner]) -> Iterator[str]:
        if self._deployed.is_generation_raised:
            yield "worker.generation is raised"
        for topic in view.topics.values():
            if topic in self._lost_topics or lost_checkpoints(topic, self._deployed):
                yield f"its state does not fit {topic} any more"
        for table in tables:
            yield from _find_table_obstacles(table)
        yield from find_state_failures(view, self._deployed)
        if view.name not in self._interrupted_names:
            # One run begins either with the checkpoints, or with the seeds of an interrupted run.
            if self._interrupted_names:
                yield UNFINISHED
            yield from StoredStates.of_manifests(self._deployed).find_obstacles(view)
        yield from self._find_lost_files(view)

    def _find_lost_files(self, view: PlannedView) -> Iterator[str]:
        for topic in view.topics.values():
            for snapshot in self._checkpoints.load_component(topic, view.name).values():
                yield from filter(None, map(self._checker.find_problem, list_files(snapshot["components"][view.name])))


def _find_table_obstacles(table: TablePlanner) -> Iterator[str]:
    name = table.step.table.name
    inputs = table.inputs
    recipe = inputs.recipe
    if recipe.log != "same" or recipe.has_lost_task_log or inputs.deployed.has_other_topic or inputs.skipped_records:
        yield f"Kafka does not have the records after the checkpoints of table {name}"
    if recipe.redistributes:
        yield f"the rows of table {name} move to other partitions"
    if recipe.converts and not (inputs.deployed.edit.is_known and SQL_TABLE in inputs.schema):
        yield f"the previous declaration of table {name} is not known"


def add_sharing_views(names: Collection[str], candidates: Mapping[str, PlannedView]) -> set[str]:
    """Return some of the candidates, and all others that share work with them.

    Views only go on sharing their work if they continue together.
    """
    chosen = set(names)
    while True:
        part_names = {part.name for name in chosen for part in candidates[name].parts}
        sharing = {name for name, view in candidates.items() if any(part.name in part_names for part in view.parts)}
        if sharing == chosen:
            return chosen
        chosen = sharing
