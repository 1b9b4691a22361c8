"""Measures the consumer lag of a worker's tasks in events. Kafka's own figure counts packs, each of which may have thousands."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import Settings
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.stage import PartitionStage

POLL_SECONDS = 10.0


class TaskPosition(NamedTuple):
    """How far a task has read a table's own topic: up to ``origin_offsets``, by partition.

    ``tasks`` is the number of all tasks.
    """

    task_topic: str
    origin_topic: str
    tasks: int
    origin_offsets: Sequence[int]


class TaskLag(WorkerExtension):
    """Reports how many events the tasks of this worker have yet to process, including those that wait for a router."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        self._lags: Mapping[str, float] = {}
        self._context.tasks.repeat("task-lag", POLL_SECONDS, self._measure, "fluvial_task_lag is outdated")

    def collect_metrics(self) -> Iterable[MetricFamily]:
        lags = self._lags
        group = self._settings.worker.group
        yield MetricFamily(metrics.TASK_LAG, {(group, topic): lag for topic, lag in lags.items()})
        yield MetricFamily(metrics.WORKER_TASK_LAG, {(): sum(lags.values())})

    async def _measure(self) -> None:
        topics = {stage.plan.origin_topic for stage in self._list_routed_stages()}
        ends = await asyncio.to_thread(self._read_ends, topics) if topics else {}
        self._lags = count_lags(map(_find_position, self._list_routed_stages()), ends)

    def _list_routed_stages(self) -> list[PartitionStage]:
        return [stage for stage in self._context.stages.values() if stage.plan.is_routed]

    def _read_ends(self, topics: set[str]) -> dict[PartitionId, int]:
        admin = KafkaAdmin.connect(self._settings.kafka, POLL_SECONDS)
        return admin.last_stable_offsets(partitions_of(admin.find_partition_counts(topics)))


def count_lags(positions: Iterable[TaskPosition], ends: Mapping[PartitionId, int]) -> dict[str, float]:
    """Return the lag of some tasks, by their topics. Each is taken to get an equal share of the records that it has not seen."""
    lags = Counter[str]()
    for position in positions:
        offsets = dict(enumerate(position.origin_offsets))
        own_ends = {partition: end for (topic, partition), end in ends.items() if topic == position.origin_topic}
        unseen_records = sum(max(end - offsets.get(partition, 0), 0) for partition, end in own_ends.items())
        lags[position.task_topic] += unseen_records // position.tasks
    return dict(lags)


def _find_position(stage: PartitionStage) -> TaskPosition:
    from fluvial.stream_apps.views.runtime.table_operator import TableOperator  # loads DuckDB and Arrow

    plan = stage.plan
    [operator] = stage.operators_of(TableOperator)
    history = operator.table.history
    offsets = history.origin_offsets or history.router_start
    return TaskPosition(plan.topic, plan.origin_topic, plan.tables[0].table.division.tasks, offsets)
