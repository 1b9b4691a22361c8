"""The extension of a simulated worker."""

import asyncio
from collections.abc import Callable
from functools import partial

from faust.types import TP

from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.tasks.extension import PipelineTasks
from fluvial.pipelines.testing.alert_history import MemoryHistory
from fluvial.pipelines.testing.repair_log import SimulatedRepairLog
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.worker.app import Worker
from fluvial.testing.simulation import SINKS_GROUP, Simulation


def prepare_tasks(simulation: Simulation) -> Callable[[Worker], PipelineTasks]:
    """Return what creates it."""
    return partial(
        PipelineTasks,
        repair_log=SimulatedRepairLog(simulation.kafka, simulation.fetching) if simulation.plan.repairs else None,
        alert_history=MemoryHistory(simulation.cassandra.read_rows, partial(_wait_until_written, simulation)),
    )


async def _wait_until_written(simulation: Simulation, pipeline: PlannedPipeline) -> None:
    """Wait until the sinks have committed the current rows of a pipeline, and the current alerts."""
    topics = {topic: simulation.kafka.topics[topic] for topic in (pipeline.result_topic, ALERTS_TOPIC)}
    ends = {TP(topic, p): log.end for topic, logs in topics.items() for p, log in enumerate(logs)}
    while any(simulation.group(SINKS_GROUP).committed.get(tp, 0) < end for tp, end in ends.items()):  # noqa: ASYNC110 (polls)
        await asyncio.sleep(1.0)
