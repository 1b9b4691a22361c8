"""Find out which windows a worker that forgets keys has closed (R120).

A keyed tick does not reach a forgotten key. That worker may have a window open that a driver, which knows all keys, has closed.
"""

import numpy as np

from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.windows.forgetting import ForgettingOffsets, KeyForgetting
from fluvial.stream_apps.worker.operators.batch import StageBatch, take_batch


class ForgettingClock:
    """Forgets the keys of one partition like a worker with some offsets."""

    def __init__(self, clock: Aggregation, offsets: ForgettingOffsets) -> None:
        self._clock = clock
        self._forgetting = KeyForgetting(clock)
        self._forgetting.original = lambda: offsets

    def add(self, batch: StageBatch) -> None:
        """Process the next records."""
        if not len(batch):
            return
        for positions in np.split(np.arange(len(batch)), self._forgetting.find_boundaries(batch)):
            self._forgetting.forget_before(int(batch.offset[positions[0]]))
            self._clock.fold(batch if len(positions) == len(batch) else take_batch(batch, positions))

    def closed_for(self, keys: list[Spans]) -> I64:
        """Return the time through which the windows of each key are closed. Call it after the last batch."""
        return self._clock.closed_for(self._clock.key_ids(keys))
