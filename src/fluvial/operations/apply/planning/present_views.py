"""Reads the present state and rows of the unchanged views that `fluvial apply` continues. Workers go on meanwhile.

This needs no ``storage.url``. The reads have the order of a snapshot: checkpoints, the last rows, and then the in-flight records.
So the rows have all that the checkpoints have published, and none that a replay of the in-flight records does not repeat.

If a run was interrupted before it had published the rows, workers may have discarded those checkpoints. The next run then begins
with the seeds of that run, which have the rows too.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.query.views.versions import scan_versions
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.erased import read_skipped_by_views
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.snapshots.capture import load_checkpoints
from fluvial.deployment.snapshots.in_flight import InFlightRecords, capture_in_flight
from fluvial.errors import FluvialError, StorageUnavailableError
from fluvial.operations.apply.planning.changes import ChangePlan
from fluvial.operations.apply.planning.continued_rows import ContinuedRows
from fluvial.operations.apply.planning.replayed_views import ReplayedViews, StoredStates, name_steps, select_plans
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.table_lists import with_segments
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.entries import convert_scanned_rows
from fluvial.stream_apps.views.saved.folder import retry_if_replaced
from fluvial.stream_apps.views.saved.history import RowHistory, read_declared_history
from fluvial.stream_apps.views.storage.segments import cache_segment
from fluvial.stream_apps.worker.rebuilds import view_generations

_TITLE = "stored state"
_States = Mapping[PartitionId, Mapping[str, Any]]


def add_present_views(settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> ChangePlan:
    """Return a plan with the states that its unchanged views continue. Blocking; only a lease keeps their files.

    Raises:
        ChangeError: one of them cannot continue. Nothing is changed then.
        FluvialError: a server or the storage does not answer.
    """
    replayed = _PresentViews(settings, catalog, plan, report).replay()
    # The seeds of a converted table read the whole log anyway, and begin with the declaration of its checkpoints.
    recipes = (
        recipe if recipe.converts else replace(recipe, replayed=replayed.tables[recipe.step.table.name])
        for recipe in plan.recipes
    )
    return replace(plan, replayed_views=replayed, recipes=tuple(recipes))


class _PresentViews:
    def __init__(self, settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> None:
        self._settings = settings
        self._catalog = catalog
        self._report = report
        self._continuations = plan.continuations
        self._views = [continuation.view for continuation in plan.continuations.values()]
        self._plans = select_plans(catalog, self._views)
        self._deployment = read_deployment(settings)
        self._store = open_checkpoints(settings)
        self._rows = ContinuedRows(settings, {})

    def replay(self) -> ReplayedViews:
        """Return the views at the ends of the logs."""
        is_resumed = any(continuation.is_resumed for continuation in self._continuations.values())
        stored = self._read_seeds() if is_resumed else self._read_checkpoints()
        self._report(ProgressUpdate(_TITLE, "reading the records after the checkpoints"))
        replayed = ReplayedViews(self._settings, self._catalog, self._views, self._rows, _TITLE)
        try:
            replayed.replay_in_flight(stored)
        except StorageUnavailableError:
            raise
        except FluvialError as error:
            raise self._refuse(self._continuations, error.message, error.hint) from None
        for name, obstacle in replayed.obstacles.items():
            raise self._refuse([name], obstacle, None)
        return replayed

    def _refuse(self, names: Collection[str], obstacle: str, remedy: str | None) -> ChangeError:
        listed = ",".join(names)
        alternative = f"`fluvial plan --rebuild {listed} --incomplete` shows what computing the rows again would lose"
        return ChangeError(
            f"nothing was changed, because the state of {listed} cannot be continued: {obstacle}",
            hint=f"{remedy}. {alternative}" if remedy else alternative,
        )

    def _read_checkpoints(self) -> StoredStates:
        # Most rows are read first, so that the in-flight records do not grow meanwhile.
        histories = [retry_if_replaced(partial(self._read_rows, view)) for view in self._views]
        states = self._load_states("checkpoint")
        for history in histories:
            self._read_newer_rows(history)
        logs = read_logs(self._settings, list(self._plans))
        in_flight, gap = capture_in_flight(self._settings, logs, dict(self._find_in_flight_starts(states, logs)))
        if gap:
            raise self._refuse(self._continuations, gap, "let the workers catch up, and repeat this command")
        return self._describe(states, logs, in_flight)

    def _read_seeds(self) -> StoredStates:
        states = self._load_states("seed")
        for state in states.values():
            for name in state["components"].keys() & self._continuations.keys():
                component = with_segments(state["components"][name], partial(cache_segment, self._settings.worker))
                self._rows.restore(name, component["arrays"])
        logs = read_logs(self._settings, list(self._plans))
        if any((topic, number) not in states for topic in logs for number in range(len(logs[topic].end_offsets))):
            raise self._refuse(self._continuations, "the seeds of the interrupted rebuild are lost", None)
        return self._describe(states, logs, InFlightRecords())

    def _describe(self, states: _States, logs: Mapping[str, Log], in_flight: InFlightRecords) -> StoredStates:
        former_tables = {
            name: table for one in self._continuations.values() for name, table in one.former_tables.items()
        }
        origins = [plan.origin_topic for plan in self._plans.values() if plan.tables]
        generations = view_generations(self._plans.values(), self._deployment)
        erased_offsets = read_skipped_by_views(self._settings.kafka, origins, generations)
        return StoredStates(self._deployment, states, logs, in_flight, former_tables, erased_offsets)

    def _load_states(self, source: str) -> _States:
        """Return the checkpoints or the seeds that have the views, without other views and tables."""
        names = name_steps(self._views)
        states = {}
        for checkpoint in load_checkpoints(self._settings, self._store, self._deployment):
            if checkpoint.source != source or checkpoint.topic not in self._plans:
                continue
            components = {
                name: component
                for name, component in checkpoint.state["components"].items()
                if name in names and component["generation"] == self._deployment.generation(name)
            }
            if source == "seed" and components.keys().isdisjoint(self._continuations):
                continue
            if missing := {step.name for step in self._plans[checkpoint.topic].steps} - components.keys():
                place = f"{checkpoint.topic}[{checkpoint.partition}]"
                raise ChangeError(f"the checkpoint of {place} lacks {min(missing)}", hint=APPLY_HINT)
            states[checkpoint.topic, checkpoint.partition] = {**checkpoint.state, "components": components}
        return states

    def _find_in_flight_starts(self, states: _States, logs: Mapping[str, Log]) -> Iterator[tuple[PartitionId, int]]:
        for topic in self._plans:
            for number in range(len(logs[topic].end_offsets)):
                components: Sequence[Mapping[str, Any]] = states.get((topic, number), {}).get("components", {}).values()
                yield (topic, number), min((component["next_offset"] for component in components), default=0)

    # --- rows

    def _read_rows(self, view: PlannedView) -> RowHistory:
        """Read a view's rows from the storage and the result topic if these have all, because Cassandra may have lost some."""
        self._report(ProgressUpdate(_TITLE, f"reading the rows of {view.name}"))
        self._rows.clear(view.name)
        add = partial(self._rows.add, view.name)
        history = read_declared_history(self._settings, self._store.storage, view.layout).skip_lost_files()
        if history.gap or history.saved.layout != view.layout:
            cassandra = self._settings.cassandra
            with cassandra_errors(), connected(cassandra, "write") as session:
                for cells in scan_versions(session, cassandra.keyspace, view.layout, view.layout.cql_types):
                    add(convert_scanned_rows(view.layout, cells))
            # The topic has what the sinks have written during that scan, and what they have yet to write.
            history = read_declared_history(self._settings, None, view.layout)
        history.read_entries(add)
        return history

    def _read_newer_rows(self, history: RowHistory) -> None:
        log = read_logs(self._settings, [history.topic])[history.topic]
        saved = replace(history.saved, next_offsets=history.log.end_offsets)
        replace(history, saved=saved, log=log).read_topic(partial(self._rows.add, saved.layout.name))
