"""In long windows, ordered aggregates keep only recent readings (R64), and their rows stay exact."""

import random
from dataclasses import replace
from itertools import pairwise

import pytest

from fluvial import Calendar, Increase, Pipeline, Table, TimeWeightedMean
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.oracle import run as run_oracle
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.testing import run as run_in_memory
from support import meters
from support.aggregates import FIELDS, MEASURES, Rises, measures, records_of
from support.engine import batch_of, run_batches
from support.sql import differences, query

MONTHS = PlannedPipeline(
    source=MEASURES,
    key="station",
    window=Calendar("month", "Europe/Berlin"),
    aggregates={
        "used": Increase("total", max_rate=200),
        "held": TimeWeightedMean("total", hold=HOUR_MS),
        "rises": Rises("total"),
    },
    table=Table("months", ("station",)),
    identity=(),
    early_ms=DAY_MS,
)


@pytest.mark.trial
def test_state_does_not_grow_with_the_readings_of_a_month() -> None:
    aggregation, sizes = Aggregation(MONTHS, partition=0), []
    events = measures(1, 28 * 1_000, step_ms=DAY_MS // 1_000, disorder=0)
    records = records_of(events)
    for first in range(0, len(records), 500):
        aggregation.process(batch_of(records[first : first + 500], FIELDS))
        sizes.append(sum(getattr(part, "array", part).nbytes for part in aggregation.state().values()))

    # A key has two days of readings and those of a batch, in a region that can be twice as large. All would take 1 MB.
    readings = 2 * (2 * 750 + 500)
    assert max(sizes) < len(MONTHS.aggregates) * readings * 16 + 20_000


@pytest.mark.trial
@pytest.mark.parametrize(("time", "lateness_ms"), [("key", MINUTE_MS), ("key", 3 * DAY_MS), ("partition", HOUR_MS)])
def test_rows_equal_those_of_the_oracle_which_keeps_all_readings(time: str, lateness_ms: int) -> None:
    pipeline, rng = replace(MONTHS, time=time, lateness_ms=lateness_ms, idle_timeout_ms=40 * DAY_MS), random.Random(2)
    events = measures(2, 7_000, step_ms=10 * MINUTE_MS)
    for at in rng.sample(range(len(events)), 60):
        events[at] = events[at] | {"event_time": events[at]["event_time"] - rng.randrange(6 * DAY_MS)}
    log = records_of(events)
    batches = [log[first:end] for first, end in pairwise([0, *sorted(rng.sample(range(len(log)), 40)), len(log)])]

    rows, late, _ = run_batches(pipeline, batches, FIELDS, restart=True, exhausted=True)

    expected = run_oracle(pipeline, log, exhausted=True)
    by_window = {
        (row["station"], row["window_start"], row["source_offset"], row["final"]): row for row in expected.rows
    }
    assert [by_window[row["station"], row["window_start"], row["source_offset"], row["final"]] for row in rows] == rows
    assert sum(row["final"] for row in rows) >= 4
    assert late == [(event.offset, event.late_by_ms) for event in expected.late] != []


@pytest.mark.parametrize("seed", [1, 2])
def test_months_equal_sql_although_readings_are_days_late_or_repeated(seed: int) -> None:
    aggregates = {"used": Increase("amount"), "held": TimeWeightedMean("amount", hold=5 * HOUR_MS)}
    pipeline = Pipeline(
        source=meters.READINGS, key="meter", window=Calendar("month", "UTC"), aggregates=aggregates, table="months"
    )
    rng, template, events = random.Random(seed), meters.readings()[0], []
    for meter in "ab":
        total = 1_000.0
        for number in range(400):
            total = rng.uniform(0, 5) if rng.random() < 0.01 else total + rng.uniform(-0.2, 9)
            at = meters.START + number * 4 * HOUR_MS + rng.randrange(3 * HOUR_MS)
            event = template | {"meter": meter, "at": at, "sequence": number, "amount": total}
            events += [event] * rng.choice([1] * 9 + [2])
    events.sort(key=lambda event: event["at"] + (rng.random() < 0.05) * rng.randrange(9 * DAY_MS))

    result = run_in_memory(meters.declaration(pipeline), events, until=meters.START + 120 * DAY_MS)

    month, held = "date_trunc('month', epoch_ms(t))::TIMESTAMP", "least(next_t, t + 18000000, w_end) - greatest(t, w)"
    expected = query(
        f"""WITH points AS (
            SELECT *, lag(amount) OVER series AS previous, lead(t) OVER series AS next_t,
                epoch_ms({month}) AS own, epoch_ms({month} + INTERVAL 1 MONTH) AS own_end
            FROM (SELECT DISTINCT meter, "at" AS t, amount FROM readings) WINDOW series AS (PARTITION BY meter ORDER BY t))
        SELECT meter, w AS window_start,
            sum(if(amount < 0.9 * previous, amount, amount - previous)) FILTER (own = w) AS used,
            sum(amount * ({held})) FILTER ({held} > 0) / sum({held}) FILTER ({held} > 0) AS held
        FROM points JOIN (SELECT DISTINCT meter, own AS w, own_end AS w_end FROM points) USING (meter) GROUP BY ALL""",
        readings=meters.as_table(events),
    )
    assert len(result.late) > 10
    assert differences(["meter"], result.rows, expected) == []
