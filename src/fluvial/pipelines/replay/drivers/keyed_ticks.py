"""Notice when a replay has started too late in the log to know the effect of a keyed tick.

Such a tick only advances the keys that are known, and the worker may know a key from records that the replay has skipped.
"""

import numpy as np

from fluvial.base.formats.columnar.keys import key_spans
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.stream_apps.worker.operators.batch import EVENT, KEYED_TICK, StageBatch


class KeyedTicks:
    """Watches one partition for a key whose first event is older than an earlier tick of its record key."""

    def __init__(self, windows: Aggregation) -> None:
        self.is_uncertain = False
        self._windows = windows
        self._known_keys = 0
        self._tick_times: dict[bytes | None, int] = {}

    def add(self, batch: StageBatch) -> None:
        """Take note of the batch that the windows have just folded."""
        pipeline = self._windows.pipeline
        known_keys = self._known_keys
        self._known_keys = self._windows.key_count
        if pipeline.time != "key" or self.is_uncertain:
            return
        is_relevant = batch.kind == KEYED_TICK
        if self._known_keys > known_keys and (self._tick_times or is_relevant.any()):
            events = np.flatnonzero(batch.kind == EVENT)
            keys = [field.take(events) for field in key_spans(batch.events.columns, pipeline.key)]
            key_ids, firsts = np.unique(self._windows.key_ids(keys), return_index=True)
            is_relevant[events[firsts[key_ids >= known_keys]]] = True
        times = batch.events.longs(pipeline.event_time).values
        for position in np.flatnonzero(is_relevant).tolist():
            record_key = batch.record_key.bytes_at(position)
            tick_time = self._tick_times.get(record_key, NO_TIME)
            if batch.kind[position] == KEYED_TICK:
                self._tick_times[record_key] = max(tick_time, int(batch.tick[position]))
            elif times[position] < tick_time:
                self.is_uncertain = True
