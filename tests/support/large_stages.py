"""Partition stages with a large state, without a decoder or a topic."""

from collections.abc import Iterator

import numpy as np

from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import EventColumns
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.stage import PartitionStage
from support.shipped import SENSOR_MINUTE

BEGIN_MS = 1_760_000_000_000
BATCH = 50_000


class _NoDecoder:
    def decode(self, records: object) -> EventColumns:
        raise NotImplementedError


def stage() -> PartitionStage:
    """Return an empty stage of the shipped ``sensor_minute``."""
    plan = plan_topics([SENSOR_MINUTE])[SENSOR_MINUTE.source]
    limit = DeadLetterLimit(ratio=0.5, run=10_000)
    return PartitionStage(plan, 0, _NoDecoder(), limit=limit, max_ahead_ms=300_000)


def readings(first: int, sensors: range, *, per_second: int) -> StageBatch:
    """Return one reading per sensor, at offsets from ``first``. Event time advances by a second per ``per_second`` offsets."""
    n = len(sensors)
    offset = np.arange(first, first + n)
    names = spans_from_strings([f"sensor-{i:07d}" for i in sensors])
    columns = {
        "sensor_id": names,
        "metric": repeat_text("temperature", n),
        "event_time": longs(BEGIN_MS + offset * 1000 // per_second),
        "value": doubles(20 + 5 * np.random.default_rng(first).random(n)),
        "sequence": longs(offset),
    }
    return StageBatch(
        kind=np.zeros(n, np.uint8),
        offset=offset,
        tick=np.zeros(n, np.int64),
        record_key=names,
        upstream=np.full(n, -1, np.int64),
        events=EventColumns(columns, np.ones(n, np.bool_), ()),
    )


def fold(s: PartitionStage, batch: StageBatch) -> None:
    """Process decoded events, as the stage does after its decoder."""
    for aggregation in aggregations_of(s).values():
        aggregation.process(batch)
    s.records += len(batch)
    for branch in s.branches:
        branch.next_offset = int(batch.offset[-1]) + 1
        branch.records += len(batch)


def batches(windows: int, first: int = 0) -> Iterator[StageBatch]:
    """Yield one reading for each of ``windows`` sensors, at offsets from ``first``. All windows open at about the same time."""
    for a in range(0, windows, BATCH):
        yield readings(first + a, range(a, min(a + BATCH, windows)), per_second=windows)
