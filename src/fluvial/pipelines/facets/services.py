"""What pipelines add to workers, gateways and imports."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.columnar.records import I64, RecordColumns, Spans
from fluvial.pipelines.aggregates.named import state_column
from fluvial.pipelines.plan.graph import select_planned
from fluvial.pipelines.plan.planned import as_planned
from fluvial.pipelines.plan.topics import pipelines_in, rules_in
from fluvial.services.engine import ServicesFacet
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


class PipelineServices(ServicesFacet):
    """See `ServicesFacet`."""

    def prepare_tasks(
        self, settings: Settings, catalog: Catalog, plans: Mapping[str, TopicPlan]
    ) -> "Callable[[Worker], EngineTasks]":
        from fluvial.pipelines.repair.deferred_log import DeferredLog
        from fluvial.pipelines.tasks.extension import PipelineTasks

        history = None
        if any(map(rules_in, plans.values())):
            from fluvial.pipelines.alerts.history import StoredHistory  # slow to import

            history = StoredHistory(settings)
        return partial(PipelineTasks, repair_log=DeferredLog(settings, catalog), alert_history=history)

    def load_tables(
        self, settings: Settings, catalog: Catalog, registry: "Registry", deployment: "DeploymentRecord"
    ) -> "EngineTables | None":
        from fluvial.pipelines.lookups.loading import load_started_lookups

        return load_started_lookups(settings, registry, select_planned(catalog, settings.worker.pipelines), deployment)

    def list_version_validators(
        self, settings: Settings, catalog: Catalog, registry: "Registry"
    ) -> "dict[str, EventValidator]":
        from fluvial.pipelines.lookups.validation import version_validators

        return version_validators(settings, catalog, registry)

    def plan_completion(
        self, keys: Spans, latest: I64, topic: str, pipelines: Sequence[PipelineOutline], partitions: int, now_ms: int
    ) -> "CompletionTicks":
        from fluvial.pipelines.tasks.completion import completion_ticks

        return completion_ticks(keys, latest, topic, [as_planned(one) for one in pipelines], partitions, now_ms)

    def list_state_fields(self, plan: TopicPlan) -> list[str]:
        return [state_column(name) for one in pipelines_in(plan) for name in one.named_aggregates.merged_columns()]

    def warm_up_stage(self, stage: "PartitionStage", records: RecordColumns, writers: "TopicEncoders") -> None:
        from fluvial.pipelines.tasks.warm_up import warm_up_stage

        warm_up_stage(stage, records, writers)

    def compile_repairs(self) -> None:
        from fluvial.pipelines.repair.ranges import compile_search

        compile_search()

    def compile_aggregates(self) -> None:
        from fluvial.pipelines.tasks.warm_up import compile_built_in_aggregates

        compile_built_in_aggregates()

    def compile_samples(self, topic: Topic, schema: dict[str, Any]) -> None:
        from fluvial.pipelines.tasks.precompile import compile_samples

        compile_samples(topic, schema)


FACET = PipelineServices()
