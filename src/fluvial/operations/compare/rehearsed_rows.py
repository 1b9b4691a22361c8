"""Computes edited views as `fluvial apply` and the workers would: from the same seeds, but in this process.

`fluvial compare` does this if plain queries do not suffice. Only this way shows what edited tables, the totals of expired events,
and rows that fail mean for the result.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.results.rows import restore_rows
from fluvial.base.transport.admin import TopicShape
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.erased import read_skipped_by_views
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.provision.topics import topic_specs
from fluvial.deployment.snapshots.in_flight import InFlightRecords, capture_in_flight
from fluvial.operations.apply.changes import ChangePlan
from fluvial.operations.apply.loading.loader import StateLoader, select_plans
from fluvial.operations.apply.loading.rows import ContinuedRows
from fluvial.operations.apply.loading.states import StoredStates
from fluvial.operations.apply.seeding.present_views import add_present_views
from fluvial.operations.apply.seeding.tables import SeedWriter, make_seeds
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.worker.rebuilds import StageRebuilds, view_generations
from fluvial.stream_apps.worker.stage import PartitionStage

_TITLE = "new rows"


class _LocalSeeds(SeedWriter):
    """Keeps the seeds of each partition as one state, where `SeedWriter` would store them. Their files stay in the disk cache."""

    changes_servers = False

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self.states: dict[PartitionId, dict[str, Any]] = {}

    def write(
        self, number: int, shape: TopicShape, stages: Iterable[PartitionStage], rows: Mapping[str, State] = {}
    ) -> dict[str, list[int]]:
        offsets: dict[str, list[int]] = {}
        for stage in stages:
            stage.join_views()
            state = stage.state()
            components = self.states.setdefault((stage.plan.topic, stage.partition), state)["components"]
            components |= {
                name: one | {"arrays": arrays_of(one["arrays"])} for name, one in state["components"].items()
            }
            for branch in stage.branches:
                offsets.setdefault(branch.step.name, []).append(branch.next_offset)
        return offsets


class RehearsedRows:
    """The new and rebuilt views of a plan. Blocking; methods raise `FluvialError`, and change nothing on any server.

    Attributes:
        deployment: after `read_inputs`, the record with which workers would begin.
    """

    deployment: DeploymentRecord

    def __init__(self, settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> None:
        self._settings = settings
        self._catalog = catalog
        self._plan = plan
        self._report = report
        # All new and rebuilt views, because views may share their seeds.
        names = {change.name for change in plan.changes if change.action in ("add", "rebuild")}
        self._views = [view for view in catalog.views if view.name in names]
        self._plans = select_plans(catalog, self._views)
        self._seeds = _LocalSeeds(settings)
        self._rows = ContinuedRows(settings, {})

    def read_inputs(self) -> None:
        """Make the seeds, and read the records that follow them."""
        settings = self._settings
        plan = self._plan
        if plan.seeds.continuations:
            plan = add_present_views(settings, self._catalog, plan, self._report)
        if plan.seeds.replayed_views is not None:
            self._rows = plan.seeds.replayed_views.rows
        seeded = make_seeds(settings, self._catalog, plan, self._report, self._seeds)
        # A held view would keep its rows in its state.
        self.deployment = seeded.with_rebuilds(
            {name: replace(one, is_held=False) for name, one in seeded.rebuilds.items()}
        )
        self._logs = read_logs(settings, self._plans)
        self._in_flight = self._read_in_flight()

    def compute(self) -> None:
        """Run the views until they have processed all that `read_inputs` has read."""
        settings = self._settings
        self._report(ProgressUpdate(_TITLE, "running the plans of the views"))
        for view in self._views:
            self._rows.collect(view)
        specs = topic_specs(self._catalog, settings.kafka, settings.worker.group)
        new_logs = {spec.name: Log("", (0,) * spec.partitions, (0,) * spec.partitions) for spec in specs}
        logs = {topic: self._logs.get(topic) or new_logs[topic] for topic in self._plans}
        origins = [plan.origin_topic for plan in self._plans.values() if plan.tables]
        erased = read_skipped_by_views(settings.kafka, origins, view_generations(self._plans.values(), self.deployment))
        loader = StateLoader(settings, self._catalog, self._views, self._rows, _TITLE)
        loader.load(StoredStates(self.deployment, self._seeds.states, logs), self._in_flight, erased)
        loader.settler.drain()
        self._report(ProgressUpdate.finished(_TITLE, "computed"))

    def read_values(self, view: PlannedView) -> Iterator[pa.Table]:
        """Yield the rows of a view in parts."""
        return (restore_rows(view.layout, cells) for cells in self._rows.read_cells(view))

    def _read_in_flight(self) -> InFlightRecords:
        in_flight, gap = capture_in_flight(self._settings, self._logs, dict(self._find_first_offsets()))
        if gap:
            hint = "let the workers catch up, and repeat this command"
            raise ChangeError(f"cannot compute the new rows, because {gap}", hint=hint)
        return in_flight

    def _find_first_offsets(self) -> Iterator[tuple[PartitionId, int]]:
        for topic, log in self._logs.items():
            plan = self._plans[topic]
            for partition in range(len(log.end_offsets)):
                if state := self._seeds.states.get((topic, partition)):
                    yield (topic, partition), min(one["next_offset"] for one in state["components"].values())
                elif plan.tables:  # a view without a seed needs no shuffled record of the workers
                    rebuilds = StageRebuilds(plan, partition, self.deployment)
                    yield (topic, partition), min(rebuilds.first_offset(step.name) for step in plan.steps)
