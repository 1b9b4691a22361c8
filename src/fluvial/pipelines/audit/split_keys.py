"""Finds the keys of pipelines whose events are in several partitions, and the replays that correct their rows."""

import logging
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from fluvial.base.cassandra import CassandraError, connected
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.ledger.split_topics import EXAMINED_KEYS, SplitPipeline
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.windows import stored_keys
from fluvial.pipelines.oracle.comparison import Identity
from fluvial.pipelines.oracle.recompute import Values
from fluvial.pipelines.oracle.split_windows import WindowPart
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.pipelines.replay.plan import first_complete_time
from fluvial.pipelines.replay.ranges import overlapping_windows
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import Clocks
from fluvial.stream_apps.log.replays import DONE, ReplayError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.log.sources import log_extent
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.placement import EventPlacement

log = logging.getLogger(__name__)


def split_pipeline(
    pipeline: PlannedPipeline, key_field: str, windows: Mapping[Identity, Collection[WindowPart]]
) -> SplitPipeline:
    """Return the split keys of a pipeline from its recomputed windows."""
    partitions: dict[Values, set[int]] = defaultdict(set)
    for (values, _), parts in windows.items():
        partitions[values] |= {part.partition for part in parts}
    field = pipeline.key.index(key_field)
    examples = {
        values[field] if isinstance(values[field], bytes) else str(values[field]).encode(): sorted(owners)
        for values, owners in islice(partitions.items(), EXAMINED_KEYS)
    }
    starts = [part.start for parts in windows.values() for part in parts]
    return SplitPipeline(
        pipeline.name, len(partitions), examples, min(starts), max(starts) + 1, pipeline.window.is_repairable
    )


@dataclass(frozen=True, slots=True)
class KeyOverlap:
    """The keys of a pipeline that several partitions know.

    Attributes:
        keys: their number.
        examples: see `SplitPipeline`.
        until_ms: after this event time, the events of each key are in one partition. None: keys have no time of their own.
    """

    keys: int
    examples: Mapping[bytes, Sequence[int]]
    until_ms: int | None


def compare_keys(pipeline: PlannedPipeline, key_field: str, clocks: Mapping[int, Clocks]) -> KeyOverlap | None:
    """Return the keys that the checkpoints of several partitions have; None if there are none."""
    interner = Interner(len(pipeline.key))
    ids, times = {}, {}
    for partition, components in sorted(clocks.items()):
        if pipeline.name in components:
            columns, times[partition] = stored_keys(pipeline, components[pipeline.name][1])
            ids[partition] = interner.ids(columns)
    owners = np.zeros(interner.count, np.int64)
    latest, second_latest = np.full((2, interner.count), NO_TIME, np.int64)
    for partition, own in ids.items():
        owners[own] += 1
        second_latest[own] = np.maximum(second_latest[own], np.minimum(latest[own], times[partition]))
        latest[own] = np.maximum(latest[own], times[partition])
    split = np.flatnonzero(owners > 1)
    if not len(split):
        return None
    examined = split[:EXAMINED_KEYS]
    is_owner = {partition: np.isin(examined, own) for partition, own in ids.items()}
    examples = {
        value or b"": [partition for partition, owns in is_owner.items() if owns[row]]
        for row, value in enumerate(interner.column(pipeline.key.index(key_field), examined).tolist())
    }
    has_times = bool((second_latest[split] > NO_TIME).all())
    return KeyOverlap(len(split), examples, int(second_latest[split].max()) if has_times else None)


@dataclass(frozen=True, slots=True)
class ReplayScope:
    """What a replay must include to correct a pipeline.

    Attributes:
        begin_ms: the first event time.
        end_ms: the event time after the last one.
        offsets: the last offset to read in each partition.
    """

    begin_ms: int
    end_ms: int
    offsets: Mapping[int, int]

    def is_corrected_by(self, replay: ReplayRecord, pipeline: PlannedPipeline) -> bool:
        """Return whether a replay has recomputed all of it."""
        span = overlapping_windows(pipeline, self.begin_ms, self.end_ms)
        return (
            replay.status == DONE
            and replay.across_partitions
            and replay.into_result_topic
            and ms_from_datetime(replay.range_begin) <= span.begin
            and ms_from_datetime(replay.range_end) >= span.end
            # A promotion has no offsets.
            and all(offset < replay.ends.get(p, 0) for p, offset in self.offsets.items() if replay.ends)
        )


def assess_damage(
    pipeline: PlannedPipeline,
    overlap: KeyOverlap,
    placements: Mapping[int, EventPlacement],
    complete_from_ms: int | None,
) -> ReplayScope:
    """Return what to replay. Windows before ``complete_from_ms`` are left out, unless there are no others.

    A window with events in several partitions has at least one that is misplaced.
    """
    begin = min(placement.first_misplaced_ms for placement in placements.values())
    last = max(placement.last_misplaced_ms for placement in placements.values())
    offsets = {p: placement.last_misplaced_offset for p, placement in placements.items() if placement.misplaced}
    if overlap.until_ms is not None and overlap.until_ms < last:
        # The producers have since agreed on another partitioner, so newer misplaced events need no replay.
        begin, last, offsets = min(begin, overlap.until_ms), overlap.until_ms, {}
    if pipeline.window.is_merging:
        # A session may have begun at any time before, and another part of it up to one gap later.
        begin = min(placement.first_event_ms for placement in placements.values())
        last += pipeline.window.merge_gap_ms
    if complete_from_ms is not None and begin < complete_from_ms <= last:
        begin = complete_from_ms
    return ReplayScope(begin, last + 1, offsets)


def list_uncorrected(
    settings: Settings,
    plan: TopicPlan,
    overlaps: Mapping[str, KeyOverlap | None],
    placements: Mapping[int, EventPlacement],
) -> tuple[SplitPipeline, ...]:
    """Return the pipelines with split keys that a replay can still correct."""
    split = [(pipeline, overlap) for pipeline in pipelines_in(plan) if (overlap := overlaps[pipeline.name])]
    if not split:
        return ()
    extent = log_extent(settings.kafka, plan.topic)
    if all(placement.last_misplaced_offset < extent.bounds[p][0] for p, placement in placements.items()):
        return ()  # retention has deleted all misplaced events
    replays = _read_replays(settings, [pipeline.name for pipeline, _ in split])
    uncorrected = []
    for pipeline, overlap in split:
        damage = assess_damage(pipeline, overlap, placements, first_complete_time(settings, pipeline, plan, extent))
        if not any(damage.is_corrected_by(replay, pipeline) for replay in replays if replay.pipeline == pipeline.name):
            uncorrected.append(
                SplitPipeline(
                    pipeline.name,
                    overlap.keys,
                    overlap.examples,
                    damage.begin_ms,
                    damage.end_ms,
                    pipeline.window.is_repairable,
                )
            )
    return tuple(uncorrected)


def _read_replays(settings: Settings, pipelines: Sequence[str]) -> list[ReplayRecord]:
    """Return the replays whose rows take precedence over those of the workers; none if they cannot be read."""
    try:
        with connected(settings.cassandra, "read") as session:
            records = ReplayRecords(session, settings.cassandra.keyspace)
            replays = [replay for name in pipelines for replay in records.of(name)]
    except (CassandraError, ReplayError) as e:
        log.warning("cannot check whether a replay has corrected the rows of split keys: %s", e.message)
        return []
    deployment = read_deployment(settings)
    return [replay for replay in replays if replay.generation > deployment.generation(replay.pipeline)]
