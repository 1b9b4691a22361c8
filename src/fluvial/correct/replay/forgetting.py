"""Read from the ledger in which partitions the workers forget keys."""

import logging

from fluvial.correct.replay.plan import ReplayPlan
from fluvial.errors import ProvisioningError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StateId, checkpoint_topic
from fluvial.stream_apps.operators.windows.forgetting import FORGET_EVERY_OFFSETS, ForgettingOffsets
from fluvial.transport.admin import partition_counts

log = logging.getLogger(__name__)


def read_forgetting(settings: Settings, plan: ReplayPlan) -> dict[int, ForgettingOffsets]:
    """Return the offsets of the partitions in which a plan's pipeline has a horizon. Blocking."""
    pipeline = plan.pipeline
    places = [
        StateId(pipeline.source, partition, settings.worker.generation)
        for partition, (_, end) in plan.stretches.items()
        if end > FORGET_EVERY_OFFSETS
    ]
    if pipeline.time != "key" or not places:
        return {}
    topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    try:
        partition_count = partition_counts(settings.kafka, {topic})[topic]
    except ProvisioningError as error:
        log.warning("%s: the replay assumes that no worker has forgotten keys of %s", error, pipeline.name)
        return {}
    ledgers = CheckpointStore(settings.kafka, topic, partition_count).ledgers(places)
    return {
        place.partition: ForgettingOffsets(counts["forgets_from"], counts.get("forgets_until", 0))
        for place, (_, ledger) in ledgers.items()
        if "forgets_from" in (counts := ledger.get(pipeline.name, {}))
    }
