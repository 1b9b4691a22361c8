"""Ends a bounded run (``--until-caught-up``) although events keep arriving.

Such a run normally ends when nothing is left to read, and only then publishes its last changed rows. Under traffic, that moment
may never come. So the run then refreshes its views regularly, as a live worker does. It notes the current ends of the topics, and
stops when the results of the records before these ends have passed through all topics into Cassandra.
"""

import asyncio
import logging
from collections.abc import Collection

from faust.types import TP

from fluvial.base.transport.groups import GroupProgress, Patience
from fluvial.deployment.changes.progress import RebuildProgress, list_awaited_steps
from fluvial.settings import Settings
from fluvial.sinks.app import Sink
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.tasks.flusher import FLUSH_SECONDS

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
# So many polls must find new events. After a single burst, the run ends in the usual way.
POLLS_WITH_EVENTS = 3


async def catch_up_under_traffic(settings: Settings, catalog: Catalog, worker: Worker, sink: Sink) -> None:
    """Return when Cassandra has the results of the current records. If no further events arrive, it never returns."""
    names = settings.worker.pipelines
    plans = worker.context.factory.plans
    await _wait_for_traffic(settings, worker, [topic for topic, plan in plans.items() if not plan.upstream])
    log.info("events keep arriving: the run ends when the current ones are in Cassandra")
    sink.expects_more = lambda topic: False
    catalog = await asyncio.to_thread(read_deployed_catalog, settings, catalog, worker.context.factory.deployment)
    progress = await asyncio.to_thread(
        RebuildProgress, settings, worker.context.factory.deployment, list_awaited_steps(catalog, names)
    )
    while await asyncio.to_thread(progress.poll) is not None:
        for state in worker.context.list_states():
            if worker.app.flow_control.is_active():
                await asyncio.wait([worker.context.start_visit(state, worker.flusher.flush_if_due)])
        if worker.app.flow_control.is_active():
            worker.extension(ViewTasks).write_barriers()
        await asyncio.sleep(FLUSH_SECONDS)
        await worker.checkpoints.write_each(worker.context.list_states())
    await worker.checkpoints.finish()
    await GroupProgress(settings.kafka).wait_for_sink(settings.sink.group, sink.topics, Patience())


def _find_origin_offsets(stage: PartitionStage) -> tuple[int, ...]:
    """Return how far a task has received each partition of the table's own topic, from which a router copies."""
    return stage.operators_of(TableOperator)[0].table.history.origin_offsets


async def _wait_for_traffic(settings: Settings, worker: Worker, topics: Collection[str]) -> None:
    """Return when the worker has read what ``topics`` had at its start, and several polls have found further events."""
    await worker.assigned.wait()
    await asyncio.sleep(POLL_SECONDS)
    origins = {topic: worker.context.plans[topic].origin_topic for topic in topics}
    logs = await asyncio.to_thread(read_logs, settings, {*topics, *origins.values()})
    ends = {TP(topic, partition): end for topic in logs for partition, end in enumerate(logs[topic].end_offsets)}
    event_counts = set[int]()
    while len(event_counts) <= POLLS_WITH_EVENTS:
        stages = {tp: stage for tp, stage in worker.stages.items() if tp in ends}
        origin_offsets = {tp: _find_origin_offsets(stage) for tp, stage in stages.items() if stage.plan.is_routed}
        has_routed = all(sum(origin_offsets[tp]) >= sum(logs[origins[tp.topic]].end_offsets) for tp in origin_offsets)
        if has_routed and all(stage.live_offset >= ends[tp] for tp, stage in stages.items()):
            # Marks do not count, because the run writes them itself.
            event_counts.add(sum(stage.records - stage.ticks for stage in stages.values()))
        await asyncio.sleep(POLL_SECONDS)
