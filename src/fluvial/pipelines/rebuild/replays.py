"""The replays whose corrections a rebuild would undo, so that it has to repeat them."""

from collections.abc import Sequence
from typing import NamedTuple

from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.ranges import Lateness
from fluvial.stream_apps.log.replays import DONE, PARTIAL, ReplayRecord


class EarlierReplay(NamedTuple):
    """The request of a replay. Times are epoch ms."""

    begin: int
    end: int
    lateness: Lateness
    across_partitions: bool


def replays_to_repeat(
    pipeline: PlannedPipeline, records: Sequence[ReplayRecord], generation: int | None
) -> list[EarlierReplay]:
    """Return the replays that have not been repeated since a rebuild, oldest first.

    ``generation`` is that of the rebuild; None if it has not begun.
    """
    earlier = list[EarlierReplay]()
    repeated = list[EarlierReplay]()
    for record in sorted(records, key=lambda record: record.generation):
        # A promotion has read no partitions, and cannot be repeated.
        is_correction = record.into_result_topic and record.ends and record.status in (DONE, PARTIAL)
        adds_events = record.across_partitions or (record.lateness != "declared" and not pipeline.is_repaired)
        if is_correction and adds_events and pipeline.window.is_repairable:
            lateness: Lateness = int(record.lateness) if record.lateness.isdecimal() else "unlimited"
            times = ms_from_datetime(record.range_begin), ms_from_datetime(record.range_end)
            is_after = generation is not None and record.generation > generation
            (repeated if is_after else earlier).append(EarlierReplay(*times, lateness, record.across_partitions))
    return [replay for replay in dict.fromkeys(earlier) if not any(_covers(other, replay) for other in repeated)]


def needs_written_rows(pipeline: PlannedPipeline) -> bool:
    """Return whether a replay must wait until a rebuild's rows are in the table: it finds the parts of merged sessions there."""
    return pipeline.window.is_merging


def _covers(other: EarlierReplay, replay: EarlierReplay) -> bool:
    return other.begin <= replay.begin and other.end >= replay.end and other[2:] == replay[2:]
