"""Reads the horizons of a table outside a worker. That needs neither its files nor more permissions than an import has.

An import uses them. Each is taken from the task's newest checkpoint, and raised by the expiry marks that the log has after that
checkpoint.
"""

import asyncio
from collections.abc import Mapping

from fluvial.base.transport.admin import KafkaAdmin, partition_counts, partitions_of
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.messages.expiry_marks import read_horizons

# Disconnecting waits for the last fetch, which finds no records.
FETCH_WAIT_MS = 5


def read_current_horizons(settings: Settings, table: SqlTable) -> list[int]:
    """Return the horizon of each task at the end of its log, in epoch ms; 0 is none. Blocking.

    Raises:
        FluvialError: Kafka does not answer, or refuses a request.
    """
    kafka = settings.kafka
    task_topic = read_deployment(settings).division.name_task_topic(table.topic)
    checkpoints = kafka.topic(checkpoint_topic(settings.worker.group))
    counts = partition_counts(kafka, {task_topic, checkpoints})
    places = partitions_of({task_topic: counts[task_topic]})
    states = [StateId(*place, settings.worker.generation) for place in places]
    manifests = CheckpointFollower(kafka, checkpoints, counts[checkpoints], states).poll()
    admin = KafkaAdmin.connect(kafka)
    firsts = admin.first_offsets(places)
    ends = admin.last_stable_offsets(places)
    horizons = [0] * len(places)
    for state, manifest in manifests.items():
        if component := manifest.values["components"].get(TableStep(table).name):
            place = (task_topic, state.partition)
            horizons[state.partition] = component["history"].get("horizon_ms", 0)
            firsts[place] = max(firsts[place], component["next_offset"])
    unread_ranges = {
        number: (first, ends[topic, number]) for (topic, number), first in firsts.items() if first < ends[topic, number]
    }
    if unread_ranges:
        asyncio.run(_apply_marks(kafka, task_topic, unread_ranges, horizons))
    return horizons


async def _apply_marks(
    kafka: KafkaSettings, topic: str, ranges: Mapping[int, tuple[int, int]], horizons: list[int]
) -> None:
    async with open_log_reader(kafka, {topic}, wait_ms=FETCH_WAIT_MS) as log:
        async for batch in read_batches(log, topic, ranges):
            marked_horizons = read_horizons(batch.columns()).values()
            horizons[batch.partition] = max([horizons[batch.partition], *marked_horizons])
