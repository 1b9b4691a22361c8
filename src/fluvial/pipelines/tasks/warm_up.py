"""The part of a warm-up that only pipelines need; see `fluvial.services.warm_up`."""

import dataclasses
import logging
from collections.abc import Collection
from functools import cache

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.pipelines import aggregates
from fluvial.pipelines.aggregates.named import NamedAggregates
from fluvial.pipelines.declare.windows import Tumbling
from fluvial.pipelines.engine.accumulators import Accumulators
from fluvial.pipelines.engine.layout import CLOSE, ROW, STEP
from fluvial.pipelines.engine.session_windows import SessionWindows
from fluvial.pipelines.engine.tape import Tape
from fluvial.pipelines.operators.copy.repartition import copy_events
from fluvial.pipelines.operators.join.matching import join_events, left_events, right_events
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.steps import JoinStep
from fluvial.services.warm_up import announced_compilation, warm_up_plans
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)


def try_pipelines(catalog: Catalog, pipelines: Collection[PlannedPipeline]) -> None:
    """Run the topics of some pipelines on generated events, to find mistakes in their functions and aggregates. Blocking.

    Raises:
        PipelineError: one of these fails, or cannot be compiled.
    """
    topics = {p.source for p in pipelines} | {p.rekey.source for p in pipelines if p.rekey is not None}
    topics |= {p.source for p in graph_of(catalog).pipelines if p.result_topic in topics}
    with announced_compilation(log.info):
        warm_up_plans(catalog, {topic: plan for topic, plan in catalog.plans().items() if topic in topics})


@cache
def compile_built_in_aggregates() -> None:
    """Fill the cache with the kernels of every built-in aggregate. They depend neither on fields nor on arguments."""
    samples: dict[str, aggregates.Aggregate] = {}
    for name in aggregates.__all__:
        kind = getattr(aggregates, name)
        if hasattr(kind, "result") or kind is aggregates.Top:
            required = [
                f.name for f in dataclasses.fields(kind) if f.default is dataclasses.MISSING or f.name == "field"
            ]
            samples[name] = kind(*("field" if argument in kind.inputs else 1 for argument in required))
            if hasattr(kind, "merge"):
                samples[f"merged{name}"] = dataclasses.replace(samples[name], merges_states=True)
    accumulators = Accumulators(NamedAggregates(samples), pipeline="built-in", overlap_ms=0)
    steps, no_events = np.array([(CLOSE, 0, 0)], STEP), np.empty(0, np.int64)
    accumulators.run(Tape(steps, no_events, no_events, np.zeros(1, ROW), 1, slots=1, keys=1), accumulators.no_inputs())
    accumulators.settle(no_events, Tumbling(1), partition_time=0, disorder_ms=1)
    for ordered in accumulators.ordered:
        ordered.opened(ordered.states_at(no_events, no_events, ordered.open_readings()), no_events)


def _join_samples(stage: PartitionStage, records: RecordColumns, writers: TopicEncoders) -> None:
    """Join records with themselves. The stage would only do that after ticks of both sides."""
    [rekey] = [step.rekey for step in stage.plan.steps if isinstance(step, JoinStep)]
    copies = stage.validate(records)[0].events
    rows = np.arange(len(records))
    assert rekey.join is not None
    sides = left_events(rekey.join, copies, rows), right_events(rekey.join, copies, rows)
    columns, _ = copy_events(rekey, join_events(rekey.join, *sides, rows, None).batch, rekey.event_time, 0, 0)
    writers.encoders[rekey.topic].encode(columns)


def warm_up_stage(stage: PartitionStage, records: RecordColumns, writers: TopicEncoders) -> None:
    """See `ServicesFacet`."""
    if stage.plan.is_joined:
        _join_samples(stage, records, writers)
    for aggregation in aggregations_of(stage).values():
        if isinstance(aggregation.windows, SessionWindows):
            aggregation.windows.settle(np.empty(0, np.int64))
