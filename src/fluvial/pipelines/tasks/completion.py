"""The ticks that complete an import; see `fluvial.producers.ticks`."""

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Spans
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.partitioner import partition_for
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.producers.ticks import NO_TICK, CompletionTicks
from fluvial.stream_apps.plan.lineage import event_topics_of, lineage

# Windows up to this length are completed even if they have not ended yet.
LONGEST_AHEAD_MS = HOUR_MS


def completion_ticks(
    keys: Spans,
    latest: I64,
    topic: str,
    pipelines: Sequence[PlannedPipeline],
    partitions: int,
    now_ms: int,
) -> CompletionTicks:
    """Return the ticks that complete an import into ``topic``.

    ``keys`` are the different record keys, ``latest`` the latest event time of each (epoch ms). ``pipelines`` are all
    declared pipelines, including those of other topics. ``now_ms`` is the current time.
    """
    completed = [
        steps
        for steps in (lineage(p, pipelines) for p in pipelines if topic in event_topics_of(p, pipelines))
        if all(step.closed_by == "import" and step.window.becomes_final for step in steps)
    ]
    per_partition = np.full(partitions, NO_TICK, np.int64)
    if not len(keys):
        return CompletionTicks(keys, latest, per_partition)
    instants = np.full(len(keys), NO_TICK, np.int64)
    everywhere = NO_TICK
    for steps in completed:
        times = latest
        if any(step.window.length_ms > LONGEST_AHEAD_MS for step in steps):
            times = np.minimum(latest, _last_closable(steps, now_ms))
        if steps[-1].rekey is None:
            instants = np.maximum(instants, closing_instant(times, steps))
        else:
            everywhere = max(everywhere, int(closing_instant(times.max(keepdims=True), steps)[0]))
    np.maximum.at(per_partition, partition_for(keys, partitions), instants)
    has_tick = instants > NO_TICK
    return CompletionTicks(keys.take(has_tick), instants[has_tick], np.maximum(per_partition, everywhere))


def closing_instant(times: I64, steps: Sequence[PlannedPipeline]) -> I64:
    """Return the time that an event topic must reach for the last window of each event to be final in the last step.

    ``steps`` are the `lineage` of a pipeline.
    """
    for step in steps[:-1]:
        times = step.window.last_start(times)
    instant = steps[-1].window.last_end(times) + steps[-1].lateness_ms
    for step in reversed(steps[:-1]):
        # A step announces an instant when all of its windows that start before it are final: rule R22.
        instant = step.window.last_end(instant - 1) + step.lateness_ms
    return instant + (steps[0].stream_join.delay_ms if steps[0].stream_join else 0)


def _last_closable(steps: Sequence[PlannedPipeline], now_ms: int) -> int:
    """Return the greatest event time whose `closing_instant` is not in the future."""
    times = range(EARLIEST_MS, now_ms)
    return EARLIEST_MS - 1 + bisect_right(times, now_ms, key=lambda t: int(closing_instant(np.array([t]), steps)[0]))
