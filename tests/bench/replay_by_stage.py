"""Compare the drivers of `fluvial replay` with the alternative: a worker's stage and its repairs, run offline.

Run ``PYTHONPATH=tests python tests/bench/replay_by_stage.py``. It needs no servers.
docs/decisions.md#replays explains the choice.
"""

import time
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from fluvial import Count, Declaration, Hopping, Increase, Pipeline, Session, Sum, Tumbling
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import Column, RecordColumns, take_columns
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.messages import columns_of
from fluvial.pipelines.repair.offline import run_repairs
from fluvial.pipelines.repair.slices import Surroundings
from fluvial.pipelines.replay.drivers.choice import new_driver
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.pipelines.replay.ranges import Lateness
from fluvial.stream_apps.declare.topics import READINGS
from support.engine import rows_of
from support.stages import Stages

SUMS = {"events": Count(), "total": Sum("value")}
KINDS = {
    "tumbling": (Tumbling(MINUTE_MS), SUMS),
    "hopping": (Hopping(5 * MINUTE_MS, MINUTE_MS), SUMS),
    "session": (Session(10_000), SUMS),
    "ordered": (Tumbling(MINUTE_MS), {"used": Increase("value")}),
}
WHOLE_LOG = WindowRange(0, HOUR_MS)
RANDOM_LOGS = 25
RUNS = 5

Log = list[RecordColumns]
# Rows in the order in which they are written. Deletions are not final.
Writes = list[Mapping[str, Column]]


def declare(kind: str, lateness: Lateness) -> Stages:
    window, aggregates = KINDS[kind]
    pipeline = Pipeline(READINGS, key="sensor_id", window=window, aggregates=aggregates, table=kind)
    if isinstance(lateness, int):
        pipeline = replace(pipeline, lateness_ms=lateness)
    return Stages(Declaration([replace(pipeline, early_ms=0, late="repair" if lateness == "unlimited" else "drop")]))


def draw_log(seed: int, count: int, keys: int, delayed_share: float) -> Log:
    """Return an hour of readings in 20 batches. Some are delayed by up to 20 minutes."""
    rng = np.random.default_rng(seed)
    times = rng.integers(HOUR_MS, size=count)
    arrivals = times + (rng.random(count) < delayed_share) * rng.integers(20 * MINUTE_MS, size=count)
    events = [
        {"sensor_id": f"s{at % keys}", "metric": "m", "site": "", "event_time": at, "value": rng.random()}
        for at in times[np.argsort(arrivals)].tolist()
    ]
    records = declare("tumbling", "declared").log_of(READINGS.name, events)
    records = [record._replace(offset=offset) for offset, record in enumerate(records)]
    size = count // 20
    return [columns_of(READINGS.name, 0, records[at : at + size], at + size) for at in range(0, count, size)]


def overlapping_batches(log: Log, begin: int, end: int) -> Log:
    return [records for records in log if records.offset[0] < end and records.next_offset > begin]


def replay_by_driver(stages: Stages, log: Log, span: WindowRange, lateness: Lateness) -> Writes:
    stage = stages.new(READINGS.name)
    driver = new_driver(ReplayTask(stage.plan.pipelines[0], span, lateness, {0: log[-1].next_offset}))
    for records in log:
        driver.process(0, stage.validate(records)[0])
    if offsets := driver.offsets_to_repeat():
        for records in overlapping_batches(log, *offsets):
            driver.process_again(stage.validate(records)[0])
    return [driver.finish(0).columns]


def replay_by_stage(stages: Stages, log: Log, span: WindowRange) -> Writes:
    stage = stages.new(READINGS.name)
    end = log[-1].next_offset
    writes = [rows_within(span, rows) for records in log for _, rows in stage.process(records, end).rows]
    for correction in run_repairs(stage, Surroundings([(0, end)]), lambda offsets: overlapping_batches(log, *offsets)):
        not_final = longs(np.zeros(len(correction.deleted["window_start"])))
        writes += [rows_within(span, correction.rows), {**correction.deleted, "final": not_final}]
    return writes


def rows_within(span: WindowRange, rows: Mapping[str, Column]) -> dict[str, Column]:
    inside = np.flatnonzero(span.holds(rows["window_start"].values))
    return take_columns(rows, inside)


def final_rows(writes: Writes) -> dict[tuple[str, int], dict[str, Any]]:
    table = {(row["sensor_id"], row["window_start"]): row for rows in writes for row in rows_of(rows)}
    return {key: row for key, row in table.items() if row["final"]}


def count_differences(kind: str, lateness: Lateness, logs: int = RANDOM_LOGS) -> Counter[str]:
    """Return the number of rows of random logs, by how the alternative differs."""
    stages = declare(kind, lateness)
    outcomes = Counter[str]()
    for seed in range(logs):
        log = draw_log(seed, count=600, keys=3, delayed_share=0.05)
        by_driver = final_rows(replay_by_driver(stages, log, WHOLE_LOG, lateness))
        by_stage = final_rows(replay_by_stage(stages, log, WHOLE_LOG))
        outcomes["on one side only"] += len(by_driver.keys() ^ by_stage.keys())
        for key in by_driver.keys() & by_stage.keys():
            columns = [name for name, value in by_driver[key].items() if repr(value) != repr(by_stage[key][name])]
            outcomes[", ".join(columns) or "equal"] += 1
    return +outcomes


def measure(replays: Mapping[str, Callable[[], Writes]]) -> Iterator[str]:
    """Yield the least CPU time and the peak of allocated memory of each. They take turns, so that noise affects all."""
    seconds = dict.fromkeys(replays, np.inf)
    for _, name in product(range(RUNS), replays):
        started = time.process_time()
        replays[name]()
        seconds[name] = min(seconds[name], time.process_time() - started)
    for name, replay in replays.items():
        tracemalloc.start()
        replay()
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        yield f"{name:>8} {seconds[name] * 1000:5.0f} ms {peak_bytes / 1e6:4.0f} MB"


def main() -> None:
    for lateness, kind in product(("declared", "unlimited"), KINDS):
        print(f"{lateness:10}{kind:10}{dict(count_differences(kind, lateness))}")
    log = draw_log(0, count=300_000, keys=200, delayed_share=0.01)
    for lateness, kind in product(("declared", "unlimited"), KINDS):
        stages = declare(kind, lateness)
        replays = {
            "driver": partial(replay_by_driver, stages, log, WHOLE_LOG, lateness),
            "stage": partial(replay_by_stage, stages, log, WHOLE_LOG),
        }
        print(f"{lateness:10}{kind:10}", *measure(replays))


if __name__ == "__main__":
    main()
