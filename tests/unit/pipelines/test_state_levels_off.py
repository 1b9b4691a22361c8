"""With the default settings, the state stops growing with keys that never return, and with a session that never ends.

`pytest -s` prints the sizes.
"""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from fluvial import Count, Declaration, Increase, Pipeline, Quantile, Session, Sum
from fluvial.base.formats.columnar.columns import longs, repeat_text
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import I64, Doubles, EventColumns
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS, SECOND_MS
from fluvial.pipelines.shipped import SENSOR_MINUTE
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, arrays_of
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.operators.protocol import Flow, StageOutput
from support.stages import Stages, fetch

BATCH_EVENTS = 20_000
USUAL_KEYS = 100_000


def measure_state(pipeline: Pipeline, events: int, interval_ms: int, sensor_of: Callable[[I64], I64]) -> list[float]:
    """Return the greatest size of the checkpoint in each fifth of the events, in MB."""
    stage = Stages(Declaration((pipeline,))).new(READINGS.name)
    operator = stage.branches[0].head
    is_valid = np.ones(BATCH_EVENTS, np.bool_)
    zeros = np.zeros(BATCH_EVENTS, np.int64)
    sizes = []
    for offsets in np.arange(events).reshape(-1, BATCH_EVENTS):
        sensors = as_key_text(longs(10**7 + sensor_of(offsets)))
        columns = {
            "sensor_id": sensors,
            "metric": repeat_text("power", BATCH_EVENTS),
            "event_time": longs(offsets * interval_ms),
            "value": Doubles(offsets % 100.0, is_valid),
            "sequence": longs(offsets),
        }
        batch = StageBatch(
            zeros.astype(np.uint8), offsets, zeros, sensors, zeros - 1, EventColumns(columns, is_valid, ())
        )
        records = replace(fetch(stage, []), offset=offsets, next_offset=int(offsets[-1]) + 1)
        for part in operator.split(Flow(records, batch, events, StageOutput())):
            operator.process(part)
        sizes.append(sum(array.nbytes for array in arrays_of(operator.state(SnapshotBuffer(0))).values()) / 1e6)
    assert operator.ledger()["aggregated"] == events
    peaks = np.reshape(sizes, (5, -1)).max(axis=1).round(2).tolist()
    print(f"{pipeline.name}, MB in each fifth of {events:,} events: {peaks}")
    return peaks


@pytest.mark.trial
def test_thirty_times_the_usual_number_of_short_lived_keys():
    """The extents of forgotten keys (R121) fill during the first third."""
    peaks = measure_state(SENSOR_MINUTE, 30 * USUAL_KEYS, DAY_MS // 10_000, lambda offsets: offsets)
    assert peaks[-1] < 1.1 * peaks[2]


@pytest.mark.slow
def test_an_endless_session():
    aggregates = {"n": Count(), "total": Sum("value"), "median": Quantile("value", 0.5), "used": Increase("value")}
    pipeline = Pipeline(
        READINGS, key=("sensor_id", "metric"), window=Session(30 * MINUTE_MS), aggregates=aggregates, table="runs"
    )
    peaks = measure_state(pipeline, 1_000_000, SECOND_MS, np.zeros_like)
    assert peaks[-1] < 1.1 * peaks[0]
