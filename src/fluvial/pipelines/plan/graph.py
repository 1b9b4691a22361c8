"""The pipelines of a catalog, as their engine sees them."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

from fluvial.base.facets import Facet
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.plan.fingerprints import pipeline_fingerprint, rekey_fingerprint
from fluvial.pipelines.plan.passes.place_copies import place_copies
from fluvial.pipelines.plan.passes.place_joins import place_joins
from fluvial.pipelines.plan.passes.place_windows import place_windows
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey, as_planned
from fluvial.pipelines.plan.result_table import PipelineResult
from fluvial.pipelines.plan.steps import PipelineWorkload, reader_of
from fluvial.pipelines.plan.topics import has_row_rules, is_closed_by_ticks
from fluvial.pipelines.rebuild.steps import RebuildUnit, plan_steps
from fluvial.stream_apps.plan.drafts import Placement, Workload
from fluvial.stream_apps.plan.engine_graph import EngineGraph
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.plans import TopicPlan, plan_workload
from fluvial.stream_apps.plan.results import ResultTable

# `PipelineGraph.place_steps` runs these. The steps of a topic run in this order.
STEP_PASSES = (
    place_copies,
    place_joins,
    place_windows,
)


@dataclass(frozen=True)
class PipelineGraph(EngineGraph):
    """See `EngineGraph`. Tables that declare no retention have the catalog's ``retention_days``."""

    pipelines: tuple[PlannedPipeline, ...] = ()
    rekeys: tuple[PlannedRekey, ...] = ()
    lookups: Mapping[str, Lookup] = field(default_factory=dict)
    alerts: tuple[AlertRule, ...] = ()

    @classmethod
    def of(
        cls, pipelines: Sequence[PlannedPipeline], lookups: Mapping[str, Lookup], alerts: Iterable[AlertRule]
    ) -> Self:
        """Return the graph of some pipelines, with what writes their rekeyed topics."""
        rekeys = {p.source: p.rekey for p in pipelines if p.rekey is not None}.values()
        join_inputs = (rekey.join_input for rekey in rekeys if rekey.join)
        return cls(tuple(pipelines), (*rekeys, *join_inputs), lookups, tuple(alerts))

    def load_facet[FacetT: Facet](self, kind: type[FacetT]) -> FacetT:
        return kind.load()

    def list_results(self, schemas: Mapping[str, Mapping[str, Any]]) -> Sequence[ResultTable]:
        return [PipelineResult(one, schemas[one.result_topic], self.pipelines) for one in self.pipelines]

    def place_steps(self, pipelines: Sequence[PipelineOutline]) -> Iterator[Placement]:
        workload = PipelineWorkload(tuple(map(as_planned, pipelines)), self.alerts)
        for place in STEP_PASSES:
            yield from place(workload)

    def list_units(self, pipelines: Sequence[PipelineOutline]) -> dict[str, RebuildUnit]:
        return plan_steps([as_planned(pipeline) for pipeline in pipelines])

    def list_digests(self, plans: Mapping[str, TopicPlan], partitions: Mapping[str, int]) -> Iterator[tuple[str, str]]:
        for pipeline in self.pipelines:
            upstream = plans[pipeline.source].upstream
            upstream_partitions = partitions.get(upstream, 0) if upstream else 0
            yield pipeline.name, pipeline_fingerprint(pipeline, upstream_partitions).digest
        for rekey in self.rekeys:
            yield reader_of(rekey), rekey_fingerprint(rekey).digest

    def corrects_alerts(self, plan: TopicPlan, pipeline: PipelineOutline) -> bool:
        return has_row_rules(plan, as_planned(pipeline))

    def closes_silent_keys(self, plan: TopicPlan, pipeline: PipelineOutline) -> bool:
        return is_closed_by_ticks(plan, as_planned(pipeline))


def graph_of(catalog: Catalog) -> PipelineGraph:
    """Return the engine's part of a catalog."""
    return catalog.engine if isinstance(catalog.engine, PipelineGraph) else PipelineGraph()


def select_planned(catalog: Catalog, names: str) -> tuple[PlannedPipeline, ...]:
    """Return `Catalog.select`."""
    return tuple(map(as_planned, catalog.select(names)))


def plan_topics(pipelines: Iterable[PlannedPipeline], alerts: Iterable[AlertRule] = ()) -> dict[str, TopicPlan]:
    """Return the plan of every topic that the pipelines read, by topic; rules on other pipelines are ignored."""
    return plan_workload(Workload(PipelineGraph(alerts=tuple(alerts)), tuple(pipelines)))
