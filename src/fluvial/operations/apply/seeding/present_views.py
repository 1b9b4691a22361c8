"""Reads the present state and rows of the unchanged views that `fluvial apply` continues. Workers go on meanwhile.

Such a view is rebuilt with its table, but computing it again would lose the results of expired events. So its checkpoints are
loaded into this process instead.

This needs no ``storage.url``. The reads have the order of a snapshot: checkpoints, the last rows, and then the in-flight records.
So the rows have all that the checkpoints have published, and none that a replay of the in-flight records does not repeat.

If a run was interrupted before it had published the rows, workers may have discarded those checkpoints. The next run then begins
with the seeds of that run, which have the rows too.
"""

from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.erased import read_skipped_by_views
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.snapshots.in_flight import InFlightRecords, capture_in_flight
from fluvial.errors import FluvialError, StorageUnavailableError
from fluvial.operations.apply.changes import ChangePlan
from fluvial.operations.apply.loading.loader import StateLoader, select_plans
from fluvial.operations.apply.loading.rows import ContinuedRows
from fluvial.operations.apply.loading.states import States, StoredStates, read_states
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.saved.folder import retry_if_replaced
from fluvial.stream_apps.worker.rebuilds import view_generations

_TITLE = "stored state"


def add_present_views(settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> ChangePlan:
    """Return a plan with the states that its unchanged views continue. Blocking; only a lease keeps their files.

    Raises:
        ChangeError: one of them cannot continue. Nothing is changed then.
        FluvialError: a server or the storage does not answer.
    """
    replayed = _PresentViews(settings, catalog, plan, report).load()
    # The seeds of a converted table read the whole log anyway, and begin with the declaration of its checkpoints.
    tables = (
        one if one.recipe.converts else replace(one, replayed=replayed.tables[one.recipe.step.table.name])
        for one in plan.seeds.tables
    )
    return replace(plan, seeds=replace(plan.seeds, replayed_views=replayed, tables=tuple(tables)))


class _PresentViews:
    """Loads the views from the workers' checkpoints, or from the seeds of an interrupted run."""

    def __init__(self, settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> None:
        self._settings = settings
        self._report = report
        self._continuations = plan.seeds.continuations
        self._views = [continuation.stored_view for continuation in plan.seeds.continuations.values()]
        self._plans = select_plans(catalog, self._views)
        self._deployment = read_deployment(settings)
        self._rows = ContinuedRows(settings, {})
        self._loader = StateLoader(settings, catalog, self._views, self._rows, _TITLE)
        for continuation in plan.seeds.continuations.values():
            self._loader.deployed_tables |= continuation.deployed_tables

    def load(self) -> StateLoader:
        """Return the views at the ends of the logs."""
        is_resumed = any(continuation.is_resumed for continuation in self._continuations.values())
        stored, in_flight = self._read_seeds() if is_resumed else self._read_checkpoints()
        self._report(ProgressUpdate(_TITLE, "reading the records after the checkpoints"))
        origins = [plan.origin_topic for plan in self._plans.values() if plan.tables]
        generations = view_generations(self._plans.values(), self._deployment)
        try:
            self._loader.load(stored, in_flight, read_skipped_by_views(self._settings.kafka, origins, generations))
        except StorageUnavailableError:
            raise
        except FluvialError as error:
            raise _refuse(self._continuations, error.message, error.hint) from None
        for name, obstacle in self._loader.obstacles.items():
            raise _refuse([name], obstacle, None)
        return self._loader

    def _read_checkpoints(self) -> tuple[StoredStates, InFlightRecords]:
        # Most rows are read first, so that the in-flight records do not grow meanwhile.
        histories = []
        for view in self._views:
            self._report(ProgressUpdate(_TITLE, f"reading the rows of {view.name}"))
            histories.append(retry_if_replaced(partial(self._rows.read_published, view)))
        states = self._read_states(0)
        for history in histories:
            self._rows.read_newer(history)
        stored = StoredStates(self._deployment, states, read_logs(self._settings, list(self._plans)))
        for view in self._views:
            for obstacle in stored.find_obstacles(view):
                raise _refuse([view.name], obstacle, APPLY_HINT)
        in_flight, gap = capture_in_flight(self._settings, stored.logs, dict(self._find_in_flight_starts(stored)))
        if gap:
            raise _refuse(self._continuations, gap, "let the workers catch up, and repeat this command")
        return stored, in_flight

    def _read_seeds(self) -> tuple[StoredStates, InFlightRecords]:
        states = self._read_states(max(self._deployment.rebuilds[view.name].inputs[0].seed for view in self._views))
        stored = StoredStates(self._deployment, states, read_logs(self._settings, list(self._plans)))
        for view in self._views:
            if any(stored.find_missing_states(view.name, view.topics.values())):
                raise _refuse(self._continuations, "the seeds of the interrupted rebuild are lost", None)
            for component in stored.list_components(view.name):
                self._rows.restore(view.name, component["arrays"])
        return stored, InFlightRecords()

    def _read_states(self, seed: int) -> States:
        counts = KafkaAdmin.connect(self._settings.kafka).partition_counts(self._plans)
        return read_states(self._settings, counts, seed)

    def _find_in_flight_starts(self, stored: StoredStates) -> Iterator[tuple[PartitionId, int]]:
        for topic, plan in self._plans.items():
            for number in range(len(stored.logs[topic].end_offsets)):
                state = stored.states.get((topic, number))
                offsets = [state["components"][step.name]["next_offset"] for step in plan.steps] if state else [0]
                yield (topic, number), min(offsets)


def _refuse(names: Collection[str], obstacle: str, remedy: str | None) -> ChangeError:
    listed = ",".join(names)
    alternative = f"`fluvial plan --rebuild {listed} --incomplete` shows what computing the rows again would lose"
    return ChangeError(
        f"nothing was changed, because the state of {listed} cannot be continued: {obstacle}",
        hint=f"{remedy}. {alternative}" if remedy else alternative,
    )
