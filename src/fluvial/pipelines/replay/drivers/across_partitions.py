"""The driver for keys with events in several partitions: partitions were added, or producers use different partitioners.

The live rows of such a key come from one partition only, the last writer's.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask, Spans
from fluvial.pipelines.engine.layout import NO_TIME, UNKNOWN
from fluvial.pipelines.engine.rows import Rows
from fluvial.pipelines.replay.drivers.single_pass import SinglePass
from fluvial.stream_apps.worker.operators.batch import StageBatch


class AcrossPartitions(SinglePass):
    """Aggregates the events of all partitions together. Process whole partitions in ascending order.

    With ``time="key"``, the partition with the greatest time of a key closes its windows: its events go there now. With
    ``time="partition"``, all partitions that have the key must have closed them.
    """

    def _aggregate(self, partition: int, batch: StageBatch) -> None:
        """Process the next records of a partition."""
        # Values are added in the order of their offsets, so the offsets of a partition follow those of the partitions before.
        earlier_offsets = sum(end for other, end in self.task.ends.items() if other < partition)
        super()._aggregate(partition, replace(batch, offset=batch.offset + earlier_offsets))

    def _closed_through(self, keys: list[Spans]) -> I64:
        if self.task.pipeline.time == "key":
            return self._closed_by_newest_partition(keys)
        closed_through = np.full(len(keys[0]), -NO_TIME, np.int64)
        for has_key, _, own_closed_through in self._read_clocks(keys):
            np.minimum(closed_through, own_closed_through, out=closed_through, where=has_key)
        return closed_through

    def _closed_by_newest_partition(self, keys: list[Spans]) -> I64:
        newest_times = np.full(len(keys[0]), NO_TIME, np.int64)
        closed_through = newest_times.copy()
        for has_key, times, own_closed_through in self._read_clocks(keys):
            wins_tie = (times == newest_times) & (own_closed_through > closed_through)
            is_newer = has_key & ((times > newest_times) | wins_tie)
            newest_times[is_newer] = times[is_newer]
            closed_through[is_newer] = own_closed_through[is_newer]
        return closed_through

    def _count_split_windows(self, rows: Rows) -> int:
        partition_counts = np.zeros(len(rows), np.int64)
        for has_key, _, _ in self._read_clocks(self._windows.key_columns(rows["key"])):
            partition_counts += has_key
        return int((partition_counts > 1).sum())

    def _read_clocks(self, keys: list[Spans]) -> Iterator[tuple[Mask, I64, I64]]:
        """Yield for each partition which keys it has events of, their times, and through when their windows are closed."""
        for partition, clock in self._clocks.items():
            key_ids = clock.key_ids(keys)
            states = clock.windows.keys
            slots = np.minimum(key_ids, len(states) - 1)
            has_key = (key_ids < len(states)) & (states["sibling"][slots] != UNKNOWN)
            closed_through = clock.closed_for(key_ids)
            if forgetting_clock := self._forgetting_clocks.get(partition):
                closed_through = np.minimum(closed_through, forgetting_clock.closed_for(keys))
            yield has_key, states["time"][slots], closed_through
