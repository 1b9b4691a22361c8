"""Read from the ledger in which partitions the workers forget keys, or may have begun to since their checkpoints.

A replay only writes the windows that are closed both with and without forgetting. So it may assume too early a beginning, but not
too late a one: the worker's clock of a key is that without forgetting until it forgets the key, and the assumed one from then on.
"""

import logging
from collections.abc import Mapping

from fluvial.base.transport.admin import partition_counts
from fluvial.errors import ProvisioningError
from fluvial.pipelines.operators.windows.forgetting import (
    FORGET_EVERY_OFFSETS,
    ForgettingOffsets,
    can_forget_keys,
)
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.plan import ReplayPlan
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower

log = logging.getLogger(__name__)


def read_forgetting(settings: Settings, plan: ReplayPlan, generation: int) -> dict[int, ForgettingOffsets]:
    """Return the offsets of the partitions in which a generation of a plan's pipeline may have a horizon. Blocking."""
    pipeline = plan.pipeline
    ends = {
        StateId(pipeline.source, partition, settings.worker.generation): end
        for partition, (_, end) in plan.stretches.items()
        if end > FORGET_EVERY_OFFSETS
    }
    if pipeline.time != "key" or not ends:
        return {}
    manifests = _read_manifests(settings, list(ends))
    forgetting = {}
    for place, end in ends.items():
        offsets = _predict_offsets(pipeline, _find_ledger(manifests.get(place), pipeline.name, generation))
        if 0 < offsets.forgets_from < end:
            forgetting[place.partition] = offsets
    return forgetting


def _read_manifests(settings: Settings, places: list[StateId]) -> dict[StateId, Manifest]:
    topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    try:
        partition_count = partition_counts(settings.kafka, {topic})[topic]
    except ProvisioningError as error:
        log.warning("%s: the replay assumes that workers forget idle keys", error)
        return {}
    return CheckpointFollower(settings.kafka, topic, partition_count, places).poll()


def _find_ledger(manifest: Manifest | None, pipeline: str, generation: int) -> Mapping[str, int]:
    """Return a pipeline's ledger; an empty one if it has no checkpoint, or only one from before a rebuild."""
    if manifest is None or pipeline not in manifest.ledger:
        return {}
    stored_generation = manifest.values["components"][pipeline].get("generation", manifest.values["generation"])
    return manifest.ledger[pipeline] if stored_generation == generation else {}


def _predict_offsets(pipeline: PlannedPipeline, ledger: Mapping[str, int]) -> ForgettingOffsets:
    """Return the offsets of a worker that continues from a ledger, and begins to forget as early as it can."""
    covered = ledger.get("covered", 0)
    if "forgets_from" in ledger:
        next_end = 0 if can_forget_keys(pipeline) else covered
        return ForgettingOffsets(ledger["forgets_from"], ledger.get("forgets_until", next_end))
    if not can_forget_keys(pipeline):
        return ForgettingOffsets()
    # A worker decides at the first valid record of a period. Only their count proves that the current period has had one.
    valid_records = ledger.get("records", 0) - ledger.get("dead_lettered", 0)
    decided_period = max(valid_records - 1, 0) // FORGET_EVERY_OFFSETS
    return ForgettingOffsets(max(decided_period + 1, covered // FORGET_EVERY_OFFSETS) * FORGET_EVERY_OFFSETS)
