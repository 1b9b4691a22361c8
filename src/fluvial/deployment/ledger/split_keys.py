"""Finds keys whose events are in several partitions, with the cause and the remedy. Worker, doctor and audit all use this.

Each partition aggregates its own events, so the rows of such a key overwrite each other. Workers count the events that are
not in the partition of their key (`fluvial.stream_apps.worker.placement`). Only if there are any, the keys in the checkpoints
of all partitions are compared: a topic whose producers all use another partitioner has no split keys.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice

import numpy as np

from fluvial.base.cassandra import CassandraError, connected
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.durations import SECOND_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms, ms_from_datetime
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.ledger.partitioners import explain_placement
from fluvial.deployment.ledger.sampled_keys import sample_split_keys
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.windows import stored_keys
from fluvial.pipelines.oracle.comparison import Identity
from fluvial.pipelines.oracle.recompute import Values
from fluvial.pipelines.oracle.split_windows import WindowPart
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.plan import first_complete_time
from fluvial.pipelines.replay.ranges import overlapping_windows
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower, Clocks, read_clocks, read_topic
from fluvial.stream_apps.log.replays import DONE, ReplayError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.log.sources import log_extent
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.placement import EventPlacement, key_fields

log = logging.getLogger(__name__)

# The number of keys from which the partitioner is guessed.
EXAMINED_KEYS = 200


@dataclass(frozen=True, slots=True)
class SplitPipeline:
    """The keys of a pipeline that have events in several partitions.

    Attributes:
        pipeline: its name.
        keys: their number.
        examples: the partitions of some values of the record key's field.
        begin_ms: the first event time that a replay must include.
        end_ms: the event time after the last one.
        is_repairable: False for latest events and views, which no replay can correct.
        is_view: whether it is a view.
    """

    pipeline: str
    keys: int
    examples: Mapping[bytes, Sequence[int]]
    begin_ms: int
    end_ms: int
    is_repairable: bool = True
    is_view: bool = False

    @property
    def command(self) -> str:
        """The command that corrects its rows."""
        if self.is_view:
            return f"fluvial apply --rebuild {self.pipeline}"
        begin, end = self.begin_ms // SECOND_MS * SECOND_MS, -(-self.end_ms // SECOND_MS) * SECOND_MS
        return f"fluvial replay {self.pipeline} --across-partitions --from {iso_from_ms(begin)} --to {iso_from_ms(end)}"


@dataclass(frozen=True, slots=True)
class SplitTopic:
    """A topic with split keys whose rows no replay has corrected.

    Attributes:
        topic: its name.
        key_field: the field that should be the record key.
        partitions: its number of partitions.
        pipelines: those with split keys.
        without_key: the number of misplaced events that have no record key.
        with_other_key: the number of those with another record key than ``key_field``.
        with_right_key: the number of the remaining ones; None if workers have not counted them.
    """

    topic: str
    key_field: str
    partitions: int
    pipelines: tuple[SplitPipeline, ...]
    without_key: int = 0
    with_other_key: int = 0
    with_right_key: int | None = None

    @property
    def problem(self) -> str:
        """What is wrong."""
        most = max(self.pipelines, key=lambda split: split.keys)
        key, partitions = next(iter(most.examples.items()))
        return (
            f"{self.topic} has keys with events in several partitions, so rows of "
            f"{', '.join(split.pipeline for split in self.pipelines)} may lack events: {most.keys:,} in {most.pipeline}, such as "
            f"{self.key_field} {key.decode(errors='replace')!r} in partitions {' and '.join(map(str, partitions))}"
        )

    @property
    def cause(self) -> str:
        """What the producers have done."""
        causes = []
        if self.without_key:
            causes.append(f"{self.without_key:,} misplaced events have no record key")
        if self.with_other_key:
            causes.append(f"{self.with_other_key:,} misplaced events have another record key than {self.key_field}")
        if self.with_right_key != 0:
            examples = {key: partitions for split in self.pipelines for key, partitions in split.examples.items()}
            placed = [(key, partition) for key, partitions in examples.items() for partition in partitions]
            if partitioner := explain_placement(placed, self.partitions):
                causes.append(f"events were placed by {partitioner}")
            elif self.with_right_key is None:
                causes.append("a producer uses no record key, another one, or an unknown partitioner")
            else:
                causes.append("a producer uses another partitioner than murmur2, or chooses partitions itself")
        return "; ".join(causes)

    @property
    def remedy(self) -> str:
        """What the operator should do."""
        commands = ", ".join(f"`{split.command}`" for split in self.pipelines if split.is_repairable)
        latest = ", ".join(split.pipeline for split in self.pipelines if not split.is_repairable and not split.is_view)
        steps = f", wait until the windows have closed, then run {commands}" if commands else ""
        if latest:
            steps += f". To correct {latest}, run `fluvial apply --rebuild …` after retention has deleted the misplaced events"
        if views := ", ".join(split.pipeline for split in self.pipelines if split.is_view):
            steps += f". To correct {views}, publish the records to a new table, or let the key of a table of events allow null"
        return (
            f"let all producers use {self.key_field} as the record key and partitioner=murmur2_random (the default of Java "
            f"clients){steps}. If you cannot change the producers, declare "
            "the Topic with key=None and run `fluvial apply`: workers then repartition its events"
        )


def find_split_topics(settings: Settings, catalog: Catalog) -> list[SplitTopic]:
    """Return the topics with split keys, as of the newest checkpoints of the configured pipelines. Blocking.

    Raises:
        FluvialError: Kafka does not answer, or a topic is missing.
    """
    kafka, plans = settings.kafka, catalog.plans(settings.worker.pipelines)
    keyed = key_fields(catalog, plans)
    checkpoints = kafka.topic(checkpoint_topic(settings.worker.group))
    counts = partition_counts(kafka, {*keyed, checkpoints})
    states = [StateId(topic, p, settings.worker.generation) for topic in keyed for p in range(counts[topic])]
    manifests = CheckpointFollower(kafka, checkpoints, counts[checkpoints], states).poll()
    split_topics = []
    for topic, key_field in keyed.items():
        plan = plans[topic]
        own = [state for state in manifests if state.topic == topic]
        placements = {state.partition: EventPlacement.of_checkpoint(manifests[state].values) for state in own}
        misplaced = sum(placement.misplaced for placement in placements.values())
        if not misplaced:
            continue
        stored = read_clocks(partial(read_topic, kafka, checkpoints), own, counts[checkpoints])
        clocks = {state.partition: components for state, components in stored.items()}
        overlaps = {p.name: compare_keys(p, key_field, clocks) for p in plan.pipelines}
        pipelines = _uncorrected(settings, plan, overlaps, placements) + _split_views(
            settings, catalog, plan, key_field, placements
        )
        if pipelines:
            without_key = sum(placement.without_key for placement in placements.values())
            with_other_key = sum(placement.with_other_key for placement in placements.values())
            with_right_key = misplaced - without_key - with_other_key
            split_topics.append(
                SplitTopic(topic, key_field, counts[topic], pipelines, without_key, with_other_key, with_right_key)
            )
    return split_topics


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


def _uncorrected(
    settings: Settings,
    plan: TopicPlan,
    overlaps: Mapping[str, KeyOverlap | None],
    placements: Mapping[int, EventPlacement],
) -> tuple[SplitPipeline, ...]:
    """Return the pipelines with split keys that a replay can still correct."""
    split = [(pipeline, overlap) for pipeline in plan.pipelines if (overlap := overlaps[pipeline.name])]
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


def _split_views(
    settings: Settings, catalog: Catalog, plan: TopicPlan, key_field: str, placements: Mapping[int, EventPlacement]
) -> tuple[SplitPipeline, ...]:
    if not plan.keyed_views:
        return ()
    with open_registry(settings.registry) as registry:
        decoder = Decoder(catalog.schema_of(plan.topic), registry)
        keys = asyncio.run(sample_split_keys(settings.kafka, plan.topic, key_field, decoder, placements))
    examples = dict(islice(keys.items(), EXAMINED_KEYS))
    return tuple(
        SplitPipeline(view.name, len(keys), examples, 0, 0, is_repairable=False, is_view=True)
        for view in plan.keyed_views
        if keys
    )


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
