"""What the engine of pipelines adds to workers, gateways and imports."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fluvial.base.facets import Facet
from fluvial.base.formats.columnar.records import I64, RecordColumns, Spans
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.plans import TopicPlan

if TYPE_CHECKING:
    from fluvial.base.transport.deployment import DeploymentRecord
    from fluvial.base.transport.registry import Registry
    from fluvial.producers.gateway.validation import EventValidator
    from fluvial.producers.ticks import CompletionTicks
    from fluvial.services.engine_tasks import EngineTasks
    from fluvial.stream_apps.worker.app import Worker
    from fluvial.stream_apps.worker.encoding import TopicEncoders
    from fluvial.stream_apps.worker.operators.protocol import EngineTables
    from fluvial.stream_apps.worker.stage import PartitionStage


class ServicesFacet(Facet):
    """See `Facet`."""

    layer = "services"

    def prepare_tasks(
        self, settings: Settings, catalog: Catalog, plans: Mapping[str, TopicPlan]
    ) -> "Callable[[Worker], EngineTasks]":
        """Return what creates the engine's extension of a worker."""
        from fluvial.services.engine_tasks import EngineTasks  # loads Faust

        return EngineTasks

    def load_tables(
        self, settings: Settings, catalog: Catalog, registry: "Registry", deployment: "DeploymentRecord"
    ) -> "EngineTables | None":
        """Return the lookups of a worker. Blocking."""
        return None

    def list_version_validators(
        self, settings: Settings, catalog: Catalog, registry: "Registry"
    ) -> "dict[str, EventValidator]":
        """Return the validator of every lookup, by the name of its topic without the prefix. Blocking."""
        return {}

    def plan_completion(
        self, keys: Spans, latest: I64, topic: str, pipelines: Sequence[PipelineOutline], partitions: int, now_ms: int
    ) -> "CompletionTicks":
        """Return the ticks that close the windows of imported events. ``latest`` has the latest time of each key."""
        from fluvial.producers.ticks import NO_TICK, CompletionTicks  # loads Arrow

        return CompletionTicks(keys.take(np.zeros(0, np.int64)), latest[:0], np.full(partitions, NO_TICK, np.int64))

    def list_state_fields(self, plan: TopicPlan) -> list[str]:
        """Return the fields that generated records must leave null, because arbitrary bytes are no state."""
        return []

    def warm_up_stage(self, stage: "PartitionStage", records: RecordColumns, writers: "TopicEncoders") -> None:
        """Run the kernels that the generated records, which a stage has just processed, have not reached."""

    def compile_repairs(self) -> None:
        """Fill the cache with the kernels of repairs."""

    def compile_aggregates(self) -> None:
        """Fill the cache with the kernels of every built-in aggregate."""

    def compile_samples(self, topic: Topic, schema: dict[str, Any]) -> None:
        """Fill the cache with the kernels of every kind of pipeline over a sample topic."""
