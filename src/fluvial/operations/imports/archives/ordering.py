"""Merges the partitions of an archive for an import, by the times at which Kafka received their records. Pure.

After partitions were added, the changes of one key are in two of them, and the later change must be published later.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from fluvial.base.formats.columnar.columns import concat_spans
from fluvial.base.formats.columnar.records import I64, Spans


@dataclass(frozen=True, slots=True)
class TimedRecords:
    """The keys and values of n records, and the ``timestamps`` (epoch ms) of the archived records that they repeat.

    ``headers`` has the values of the Kafka headers that belong to each row, by header name.
    """

    keys: Spans
    values: Spans
    timestamps: I64
    headers: Mapping[str, Spans]

    def __len__(self) -> int:
        return len(self.timestamps)

    def take(self, rows: I64) -> Self:
        """Return some of the records."""
        headers = {name: values.take(rows) for name, values in self.headers.items()}
        return type(self)(self.keys.take(rows), self.values.take(rows), self.timestamps[rows], headers)


def merge_partitions(partitions: Iterable[Iterator[TimedRecords]]) -> Iterator[TimedRecords]:
    """Yield all records by their timestamps, but those of one partition in their order. It holds one batch of each."""
    readers = [_with_ascending_timestamps(batches) for batches in partitions]
    waiting = {reader: batch for reader in readers if (batch := next(reader, None)) is not None}
    while waiting:
        complete_until = min(batch.timestamps[-1] for batch in waiting.values())
        ready = []
        for reader, batch in list(waiting.items()):
            count = int(batch.timestamps.searchsorted(complete_until, "right"))
            ready.append(batch.take(np.arange(count)))
            rest = batch.take(np.arange(count, len(batch))) if count < len(batch) else next(reader, None)
            if rest is None:
                del waiting[reader]
            else:
                waiting[reader] = rest
        yield _sort_by_timestamp(ready)


def _with_ascending_timestamps(batches: Iterator[TimedRecords]) -> Iterator[TimedRecords]:
    """Raise timestamps so that they ascend. A broker's clock can go back, and offsets decide within a partition."""
    latest = 0
    for batch in filter(len, batches):
        timestamps = np.maximum.accumulate(np.maximum(batch.timestamps, latest))
        latest = int(timestamps[-1])
        yield replace(batch, timestamps=timestamps)


def _sort_by_timestamp(batches: list[TimedRecords]) -> TimedRecords:
    keys = concat_spans([batch.keys for batch in batches])
    values = concat_spans([batch.values for batch in batches])
    timestamps = np.concatenate([batch.timestamps for batch in batches])
    headers = {name: concat_spans([batch.headers[name] for batch in batches]) for name in batches[0].headers}
    return TimedRecords(keys, values, timestamps, headers).take(np.argsort(timestamps, kind="stable"))
