"""What pipelines add to the test kit."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from fluvial.pipelines.plan.planned import as_planned
from fluvial.pipelines.repair.protocol import repairs_in
from fluvial.pipelines.testing.memory import PipelineTimelineWorker, PipelineWorker, lookups_in_memory
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.worker.operators.protocol import EngineTables
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.engine import KitFacet
from fluvial.testing.inputs import TopicInput
from fluvial.testing.memory import Deployment, MemoryWorker
from fluvial.testing.timeline import TimelineWorker

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.app import Worker
    from fluvial.stream_apps.worker.extensions import WorkerExtension
    from fluvial.testing.simulation import Simulation


class PipelineTesting(KitFacet):
    """See `KitFacet`."""

    def load_versions(self, deployment: Deployment, versions: Mapping[str, TopicInput]) -> EngineTables | None:
        return lookups_in_memory(deployment, versions)

    def new_worker(self, deployment: Deployment, lookups: EngineTables | None, clock_ms: int | None) -> MemoryWorker:
        return PipelineWorker(deployment, lookups, clock_ms)

    def new_timeline_worker(
        self, deployment: Deployment, lookups: EngineTables | None, clock_ms: int
    ) -> TimelineWorker:
        return PipelineTimelineWorker(deployment, lookups, clock_ms)

    def remove_retentions(self, pipelines: Sequence[PipelineOutline]) -> Sequence[PipelineOutline]:
        return [replace(as_planned(one), table=replace(one.table, retention_days=0)) for one in pipelines]

    def list_extensions(self, simulation: "Simulation") -> "list[Callable[[Worker], WorkerExtension]]":
        from fluvial.pipelines.testing.simulation import prepare_tasks  # loads the services

        return [prepare_tasks(simulation)]

    def has_due_repairs(self, stage: PartitionStage) -> bool:
        return any(repairs.due for repairs in repairs_in(stage).values())

    def check_pipelines(self, simulation: "Simulation") -> Iterable[str]:
        from fluvial.pipelines.testing.checks import PipelineChecks  # loads the services

        return PipelineChecks(simulation).pipelines()


FACET = PipelineTesting()
