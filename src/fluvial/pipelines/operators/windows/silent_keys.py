"""Find silent keys whose open windows hold back alerts or rollups, and the keyed ticks that close these windows.

With ``time="key"``, only a key's own events close its windows before the idle timeout. A tick in the log closes them without
making rows depend on a clock. It goes no further than the windows that are open, so a device that later uploads what it has
buffered is late for the rest of these windows only.
"""

from collections.abc import Sequence

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.pipelines.engine.layout import FOREVER, NO_TIME
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.windows.operator import WindowOperator
from fluvial.pipelines.plan.topics import forwards_in, is_closed_by_ticks
from fluvial.stream_apps.worker.operators.protocol import Follower
from fluvial.stream_apps.worker.stage import PartitionStage

# If the partition's time is further behind the timestamps of its records, they are history, and a pause in them means nothing.
LIVE_MS = 60_000


class SilentKeys:
    """Finds the ticks for one stage. Call it between batches."""

    def __init__(self, stage: PartitionStage) -> None:
        self.stage = stage
        # By pipeline, the time of each key at the last call of `overtaken_ticks`, and the numbering of these keys.
        self._key_times: dict[str, I64] = {}
        self._renumberings: dict[str, int] = {}

    def closing_ticks(self, silence_ms: int) -> list[ProducerRecord]:
        """Return ticks that close the windows of silent keys, if alerts or rollups wait for them (R38)."""
        newest_record_ms = self.stage.newest_record_ms
        if self.stage.is_backlog or newest_record_ms is None:
            return []
        return [
            tick
            for aggregation, readers in self._closed_by_ticks()
            for tick in closing_ticks(aggregation, readers, newest_record_ms=newest_record_ms, silence_ms=silence_ms)
        ]

    def overtaken_ticks(self) -> list[ProducerRecord]:
        """Return ticks for the windows that rollups have not waited for, if their keys have paused since the last call (R50)."""
        ticks: list[ProducerRecord] = []
        for aggregation, _ in self._closed_by_ticks():
            name = aggregation.pipeline.name
            if self._renumberings.get(name) == aggregation.renumberings:
                ticks += overtaken_ticks(aggregation, self._key_times[name])
            if name in forwards_in(self.stage.plan):
                self._key_times[name] = aggregation.windows.keys["time"].copy()
                self._renumberings[name] = aggregation.renumberings
        return ticks

    def last_ticks(self) -> list[ProducerRecord]:
        """Return `overtaken_ticks` for the end of a bounded run, when all keys have paused."""
        self.overtaken_ticks()  # notes the current times, so that no key has advanced at the next call
        return self.overtaken_ticks()

    def _closed_by_ticks(self) -> list[tuple[Aggregation, list[Follower]]]:
        return [
            (branch.head.aggregation, branch.followers)
            for branch in self.stage.live_branches()
            if isinstance(branch.head, WindowOperator)
            and is_closed_by_ticks(self.stage.plan, branch.head.aggregation.pipeline)
        ]


def closing_ticks(
    aggregation: Aggregation, readers: Sequence[Follower], *, newest_record_ms: int, silence_ms: int
) -> list[ProducerRecord]:
    """Return ticks for the windows that would have closed ``silence_ms`` ago if their keys had continued to send events.

    ``newest_record_ms`` is the broker's timestamp of the last processed record.
    """
    windows = aggregation.windows
    if windows.partition_time < newest_record_ms - LIVE_MS:
        return []
    # One device with a fast clock advances the partition's time by minutes at once.
    now_ms = min(windows.partition_time, newest_record_ms)
    key_ids = np.flatnonzero(windows.keys["windows"] >= 0)
    keys = windows.keys[key_ids]
    silent_ms = np.maximum(now_ms - keys["seen"], 0)
    is_silent = silent_ms >= silence_ms
    is_watched = np.zeros(len(windows.keys), np.bool_)
    for reader in readers:
        is_watched[key_ids[is_silent]] |= reader.watches(key_ids[is_silent])
    if not is_watched.any():
        return []
    window_keys, _ = aggregation.open_ends()
    return _ticks_within(aggregation, is_watched[window_keys], key_ids, keys["time"] + silent_ms - silence_ms)


def overtaken_ticks(aggregation: Aggregation, earlier_times: I64) -> list[ProducerRecord]:
    """Return ticks for the windows that the partition's time had already passed when their key was last seen.

    A rollup does not wait for such a window, so its final row lacks these events until the window closes. For example, a meter
    uploads readings up to 11:30 of yesterday, and fails. ``earlier_times`` has the time of each key, by id, a while ago: a key
    whose time has advanced since is still uploading, and closes its windows itself.
    """
    keys = aggregation.windows.keys
    is_paused = np.zeros(len(keys), np.bool_)
    is_paused[: len(earlier_times)] = keys["time"][: len(earlier_times)] == earlier_times
    window_keys, ends = aggregation.open_ends()
    is_due = is_paused[window_keys] & (ends + aggregation.pipeline.lateness_ms <= keys["seen"][window_keys])
    if not is_due.any():
        return []
    uploading = np.flatnonzero(~is_paused & (keys["windows"] >= 0))
    return _ticks_within(aggregation, is_due, uploading, keys["time"][uploading])


def _ticks_within(aggregation: Aggregation, is_wanted: Mask, key_ids: I64, key_limits: I64) -> list[ProducerRecord]:
    """Return ticks that close some of the `Aggregation.open_ends`, but advance none of the given keys beyond its limit."""
    record_key_ids = aggregation.record_key_ids()
    # The tick reaches all keys of a record key, so it must not overtake the one that is furthest behind.
    # The last place is that of keys without a record key, to which no tick applies.
    limits = np.full(record_key_ids.max() + 2, FOREVER)
    np.minimum.at(limits, record_key_ids[key_ids], key_limits)
    limits[-1] = NO_TIME
    window_keys, ends = aggregation.open_ends()
    closing_ms = ends + aggregation.pipeline.lateness_ms
    owners = record_key_ids[window_keys]
    is_due = is_wanted & (closing_ms <= limits[owners])
    instants = np.full(len(limits), NO_TIME)
    np.maximum.at(instants, owners[is_due], closing_ms[is_due])
    ticked = np.flatnonzero(instants > NO_TIME)
    return [
        ProducerRecord(record_key, None, ((TICK_HEADER, b"%d" % instant),), aggregation.partition)
        for record_key, instant in zip(aggregation.record_keys(ticked).tolist(), instants[ticked].tolist(), strict=True)
    ]
