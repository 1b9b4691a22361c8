"""What a replay covers: windows, event times, partitions and late events."""

from typing import Literal

from fluvial.base.query.table_scan import WindowRange
from fluvial.pipelines.engine import layout as k
from fluvial.pipelines.plan.planned import PlannedPipeline

# The source partition of rows that combine all partitions.
ALL_PARTITIONS = -1

# The allowed lateness: as the pipeline declares, a number of ms, or without limit.
Lateness = Literal["declared", "unlimited"] | int


def overlapping_windows(pipeline: PlannedPipeline, begin: int, end: int) -> WindowRange:
    """Return the windows that overlap ``begin`` ≤ t < ``end``; for sessions, those that start there."""
    window = pipeline.window
    return WindowRange(begin if window.is_merging else window.first_start(begin), window.next_start(end))


def event_times(pipeline: PlannedPipeline, span: WindowRange) -> tuple[int, int | None]:
    """Return the half-open range of event times in the span's windows (None: sessions have no greatest length)."""
    window = pipeline.window
    if window.is_merging:
        return span.begin - window.merge_gap_ms, None
    return span.begin, window.last_end(span.end - 1)


def input_times(pipeline: PlannedPipeline, span: WindowRange) -> tuple[int, int | None]:
    """Return the event times on which the span's rows depend: with ordered aggregates, also all earlier ones."""
    begin, end = event_times(pipeline, span)
    return (k.NO_TIME if pipeline.named_aggregates.ordered() else begin), end
