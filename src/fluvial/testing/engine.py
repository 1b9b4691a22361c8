"""What the engine of pipelines adds to the test kit."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from fluvial.base.facets import Facet
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.worker.operators.protocol import EngineTables
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.inputs import TopicInput
from fluvial.testing.memory import Deployment, MemoryWorker
from fluvial.testing.timeline import TimelineWorker

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.app import Worker
    from fluvial.stream_apps.worker.extensions import WorkerExtension
    from fluvial.testing.simulation import Simulation


class KitFacet(Facet):
    """See `Facet`."""

    layer = "testing"

    def load_versions(self, deployment: Deployment, versions: Mapping[str, TopicInput]) -> EngineTables | None:
        """Return lookups whose versions, by name, all pipelines know from their start."""
        return None

    def new_worker(self, deployment: Deployment, lookups: EngineTables | None, clock_ms: int | None) -> MemoryWorker:
        """Return a worker in memory."""
        return MemoryWorker(deployment, lookups, clock_ms)

    def new_timeline_worker(
        self, deployment: Deployment, lookups: EngineTables | None, clock_ms: int
    ) -> TimelineWorker:
        """Return a worker in memory whose clock advances."""
        return TimelineWorker(deployment, lookups, clock_ms)

    def remove_retentions(self, pipelines: Sequence[PipelineOutline]) -> Sequence[PipelineOutline]:
        """Return pipelines whose rows do not expire."""
        return pipelines

    def list_extensions(self, simulation: "Simulation") -> "list[Callable[[Worker], WorkerExtension]]":
        """Return what creates the engine's extensions of a simulated worker."""
        return []

    def has_due_repairs(self, stage: PartitionStage) -> bool:
        """Return whether rows of a stage can be repaired now."""
        return False

    def check_pipelines(self, simulation: "Simulation") -> Iterable[str]:
        """Return what the pipelines of a finished simulation have done wrong."""
        return ()
