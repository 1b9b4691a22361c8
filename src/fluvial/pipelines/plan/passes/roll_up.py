"""Check that a rollup can be computed from the rows of its source, and choose the aggregates that merge their states.

Input:  days with Mean("mean"), over hours with {"mean": Mean("value")}
Output: Mean("mean", merges_states=True), which is the mean of the day's events
"""

import math
from dataclasses import replace

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates import Mean, TimeWeightedMean
from fluvial.pipelines.aggregates.named import NamedAggregates
from fluvial.pipelines.declare.windows import Tumbling
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.windows import AlignedWindow

# The years 2000 to 2099 decide. Earlier, most zones had offsets into which not even minutes fit.
_FROM_MS = 946_684_800_000
_UNTIL_MS = 4_102_444_800_000
# More than the days of these years. Shorter windows have a fixed length, so the first ones stand for all.
_MOST_STARTS = 50_000


def roll_up(_graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Adapt a pipeline that reads rows to the pipeline that writes them."""
    if not isinstance(draft.source, PlannedPipeline):
        return
    rollup = draft.pipeline
    _check_nesting(rollup, draft.source)
    _check_weights(rollup, draft.source)
    if isinstance(rollup.aggregates, NamedAggregates):
        draft.pipeline = replace(rollup, aggregates=rollup.aggregates.over_rows_of(draft.source.named_aggregates))


def _check_nesting(rollup: PlannedPipeline, source: PlannedPipeline) -> None:
    """Check that every row of a source lies completely inside or outside each window of a rollup.

    Sessions are exempt: as a source they count by their start, and as a rollup they have no edges.

    Raises:
        PipelineError: it does not. The hint names a window that fits.
    """
    inner = source.window
    outer = rollup.window
    if not isinstance(inner, AlignedWindow):
        return
    starts = _starts(outer if isinstance(outer, AlignedWindow) else inner)
    divided = starts[inner.last_start(starts) != starts]
    if not inner.is_tiled:
        problem = "overlap, so events would count several times"
    elif len(divided):
        problem = (
            f"do not nest in its own ({outer.describe()}): one of them spans the edge at {iso_from_ms(int(divided[0]))}"
        )
    else:
        return
    if outer.time_zone and inner.step_ms > 12 * HOUR_MS:
        fitting = f'Calendar("day", "{outer.time_zone}")'
    else:
        fitting = _tumbling_that_fits(inner, starts).declaration()
    raise PipelineError(
        f"pipeline {rollup.name}: the windows of {source.name} ({inner.describe()}) {problem}",
        hint=f"read a pipeline with window={fitting}, or the events themselves",
    )


def _check_weights(rollup: PlannedPipeline, source: PlannedPipeline) -> None:
    """Check that a rollup does not average time-weighted means over time. Across the keys of one window, it may.

    Raises:
        PipelineError: it does. Windows without a reading have no row, so their time would be left out.
    """
    if rollup.window == source.window:
        return
    for name, aggregate in rollup.named_aggregates.items():
        if isinstance(aggregate, Mean) and isinstance(source.named_aggregates.get(aggregate.field), TimeWeightedMean):
            raise PipelineError(
                f"pipeline {rollup.name}: {name} is a mean of the time-weighted means of {source.name}, which would leave "
                "out the windows in which a value held without a new reading",
                hint="compute TimeWeightedMean from the events, in a pipeline with this window",
            )


def _starts(window: AlignedWindow) -> I64:
    count = min(_MOST_STARTS, (_UNTIL_MS - _FROM_MS) // window.step_ms + 2)
    return window.next_start(_FROM_MS + window.step_ms * np.arange(count))


def _tumbling_that_fits(inner: AlignedWindow, starts: I64) -> Tumbling:
    """Return the longest windows that divide the present ones, and have an edge at each of the starts."""
    size_ms = math.gcd(DAY_MS if inner.time_zone else inner.step_ms, int(np.gcd.reduce(np.diff(starts))))
    return Tumbling(size_ms, offset=int(starts[0]))
