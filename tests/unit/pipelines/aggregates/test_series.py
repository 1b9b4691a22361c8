"""`Increase` and `TimeWeightedMean`: results worked out by hand, and data sets with the faults of real meters."""

import random
from datetime import timedelta
from itertools import pairwise
from typing import Any

import pytest

from fluvial import Aggregate, Calendar, Hopping, Increase, Session, Table, TimeWeightedMean, Tumbling
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.oracle import Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline
from support.engine import batch_of, run_batches
from support.real_data import smart_home, water_meters
from support.sql import query

FIELDS = {"meter": str, "at": int, "value": float}


def pipeline_of(aggregate: Aggregate, window: Any, **more: Any) -> PlannedPipeline:
    options = {
        "event_time": "at",
        "early_ms": 0,
        "lateness_ms": 2 * HOUR_MS,
        "table": Table("meters", ("meter",)),
    } | more
    return PlannedPipeline("meters", "test.Reading", "meter", window, {"result": aggregate}, **options)


def records_of(readings: list[tuple[str, int, float | None]]) -> list[Record]:
    return [
        Record(i, 1 << 60, "event", r[0].encode(), dict(zip(FIELDS, r, strict=True))) for i, r in enumerate(readings)
    ]


def table_of(
    pipeline: PlannedPipeline, readings: list[Any], batch: int = 10_000
) -> dict[tuple[str, int], float | None]:
    log = records_of(readings)
    batches = [log[first : first + batch] for first in range(0, len(log), batch)]
    rows, late, _ = run_batches(pipeline, batches, FIELDS, restart=True, exhausted=True)
    assert late == []
    return dict(sorted({(row["meter"], row["window_start"]): row["result"] for row in rows}.items()))


@pytest.mark.parametrize(
    ("options", "hourly_readings", "steps"),
    [
        pytest.param({}, [100, 110, 125], [0, 10, 15], id="first reading"),
        pytest.param({}, [100, 95, 101], [0, -5, 6], id="small fall"),
        pytest.param({}, [100, 3, 8], [0, 3, 5], id="reset"),
        pytest.param({}, [100, None, 108], [0, None, 8], id="null"),
        pytest.param({}, [-100, -95, -120], [0, 5, -25], id="negative meter"),
        pytest.param({"reset_below": 0}, [100, 3, -4], [0, -97, -7], id="no resets"),
        pytest.param({"wraps_at": 1_000}, [990, 5, 9], [0, 15, 4], id="wrap"),
        pytest.param({"wraps_at": 1_000, "max_rate": 50}, [500, 5, 9], [0, 5, 4], id="reset of a meter that wraps"),
        pytest.param({"max_rate": 50}, [100, 9_000, 130], [0, 0, 30], id="foreign reading"),
        pytest.param({"max_rate": 50}, [100, 150, 201, 250], [0, 50, 0, 100], id="exactly the rate"),
        pytest.param({"max_rate": 50}, [9_000, 3, 8], [0, 3, 5], id="reset with a rate"),
        pytest.param({"max_rate": 50}, [9_000, 0, 9_020, 9_025], [0, 0, 20, 5], id="zero once"),
        pytest.param({"max_rate": 50}, [9_000, 0, 0, 9_020], [0, 0, 0, 20], id="zero twice"),
        pytest.param({"max_rate": 50}, [9_000, 7, 9_020], [0, 7, 13], id="reset taken back"),
        pytest.param({"max_rate": 50}, [9_000, 3, 8, 9_020, 12], [0, 3, 5, 0, 4], id="foreign reading after a reset"),
        pytest.param({}, [9_000, 0, 9_020], [0, 0, 9_020], id="zero without a rate"),
        pytest.param({"max_rate": 50}, [0, 9_000, 9_001, 9_003], [0, 0, 1, 2], id="first reading is zero"),
        pytest.param({"max_rate": 50}, [99_999, 700, 701, 703], [0, 0, 1, 2], id="first reading is foreign"),
        pytest.param({"max_rate": 50}, [9_000, 60, 61, 63], [0, 0, 1, 2], id="new meter is lower"),
        pytest.param({"max_rate": 50}, [100, 300, 300, 300, 300, 301], [0, 0, 0, 0, 0, 1], id="new meter is higher"),
        pytest.param({"max_rate": 50}, [9_000, 8_500, 8_501], [0, 0, 1], id="new meter is a little lower"),
        pytest.param({"max_rate": 50}, [9_000, 0, 500, 501], [0, 0, 0, 1], id="zero during an exchange"),
        pytest.param({"max_rate": 50}, [10, 9_000, 9_001, 9_003, 18], [0, 0, 1, 2, 5], id="exchange taken back"),
        pytest.param({"max_rate": 50}, [10, 10, 10, 130, 131, 132], [0, 0, 0, 0, 0, 122], id="stuck reading"),
        pytest.param({"max_rate": 50}, [100, None, None, 240], [0, None, None, 140], id="gap"),
    ],
)
def test_steps_of_a_meter(options: dict[str, Any], hourly_readings: list[Any], steps: list[Any]) -> None:
    pipeline = pipeline_of(Increase("value", **options), Tumbling(HOUR_MS))
    readings = [("m", hour * HOUR_MS, v if v is None else float(v)) for hour, v in enumerate(hourly_readings)]

    assert list(table_of(pipeline, readings, batch=1).values()) == steps
    assert [row["result"] for row in run(pipeline, records_of(readings), exhausted=True).rows] == steps


@pytest.mark.parametrize(
    ("hold", "means"),
    [
        (None, {0: (10 * 4 + 20 * 4) / 8, 20: (20 * 5 + 40 * 5) / 10, 30: 40.0}),
        (timedelta(milliseconds=2), {0: (10 * 2 + 20 * 2) / 4, 20: 40.0, 30: None}),
    ],
)
def test_a_reading_holds_until_the_next_one_also_across_windows(hold: Any, means: dict[int, Any]) -> None:
    pipeline = pipeline_of(TimeWeightedMean("value", hold=hold), Tumbling(10))
    table = table_of(pipeline, [("m", 25, 40.0), ("m", 6, 20.0), ("m", 2, 10.0), ("m", 33, None)])
    assert {start: mean for (_, start), mean in table.items()} == means


@pytest.mark.extended
@pytest.mark.parametrize("window", [Tumbling(40), Hopping(60, 20), Session(8)], ids=lambda w: type(w).__name__)
def test_early_and_final_rows_of_a_faulty_meter_equal_the_oracle(window: Any) -> None:
    rng, total, readings = random.Random(3), 100.0, []
    for i in range(600):
        total = rng.random() if rng.random() < 0.05 else (total + rng.uniform(-1, 9)) % 300
        readings.append((rng.choice("ab"), 2 * i + rng.randrange(15), rng.choice([total] * 9 + [0.0, 5e3, None])))
    increase = Increase("value", wraps_at=300, max_rate=6 * HOUR_MS)
    pipeline = pipeline_of(increase, window, lateness_ms=4, early_ms=0 if isinstance(window, Session) else 3)
    log = records_of(readings)

    rows, _, _ = run_batches(pipeline, [[record] for record in log], FIELDS)

    assert sorted(map(repr, rows)) == sorted(map(repr, run(pipeline, log).rows))


def test_coarse_steps_of_frequent_readings_are_no_exchange() -> None:
    readings = [("m", second * 1_000, 100.0 + second // 600) for second in range(0, 7_200, 10)]

    assert list(table_of(pipeline_of(Increase("value", max_rate=30), Tumbling(HOUR_MS)), readings).values()) == [5, 6]


@pytest.mark.parametrize("options", [{}, {"wraps_at": 1_000}, {"reset_below": 0}], ids=str)
def test_meters_that_replace_each_other_equal_the_oracle(options: dict[str, Any]) -> None:
    rng = random.Random(1)
    totals = [0.0, 50.0, 400.0, 900.0]
    meter = 0
    readings = []
    for number in range(1_500):
        meter = rng.randrange(4) if rng.random() < 0.2 else meter
        totals[meter] = (totals[meter] + rng.choice((0, 0, 3.3, 9.1))) % 1_000
        readings.append(("m", number * HOUR_MS // 2, 0.0 if rng.random() < 0.04 else totals[meter]))
    pipeline = pipeline_of(Increase("value", max_rate=20, **options), Tumbling(HOUR_MS))

    expected = [row["result"] for row in run(pipeline, records_of(readings), exhausted=True).rows]
    assert list(table_of(pipeline, readings, batch=400).values()) == expected


def test_readings_are_kept_only_until_their_window_closes() -> None:
    aggregation, sizes = Aggregation(pipeline_of(Increase("value"), Tumbling(100), lateness_ms=0), partition=0), []
    for first in range(0, 20_000, 5_000):
        aggregation.fold(batch_of(records_of([("m", at, float(at)) for at in range(first, first + 5_000)]), FIELDS))
        sizes.append(aggregation.state_bytes())
    assert len(set(sizes)) == 1


@pytest.mark.extended
def test_hours_days_and_months_of_water_meters_add_up_to_last_minus_first() -> None:
    readings = query(
        f"""SELECT "user key" AS meter, epoch_ms(datetime) AS time, "meter reading"::DOUBLE AS value
        FROM read_csv('{water_meters()}', timestampformat = '%d/%m/%Y %H:%M:%S') ORDER BY time, meter, value"""
    )
    by_meter = query("SELECT meter, last(value) - first(value) AS used FROM readings GROUP BY meter", readings=readings)
    expected, readings = {row["meter"]: row["used"] for row in by_meter}, [tuple(row.values()) for row in readings]

    def totals(increase: Increase, window: Any) -> dict[str, float]:
        sums = dict.fromkeys(expected, 0.0)
        for (meter, _), used in table_of(pipeline_of(increase, window), readings).items():
            sums[meter] += used or 0.0
        return sums

    assert len(expected) == 12
    assert totals(Increase("value", max_rate=20_000), Tumbling(HOUR_MS)) == expected
    assert totals(Increase("value", max_rate=20_000), Calendar("day", "Europe/Madrid")) == expected
    assert totals(Increase("value", max_rate=20_000), Calendar("month", "Europe/Madrid")) == expected
    # One meter has readings of another one.
    assert sum(used == expected[meter] for meter, used in totals(Increase("value"), Tumbling(DAY_MS)).items()) == 11


@pytest.mark.trial
def test_time_weighted_means_of_a_smart_home_equal_sql() -> None:
    source = f"(SELECT series, 1000 * unix_time AS time, value::DOUBLE AS value FROM '{smart_home()}')"
    readings = [tuple(row.values()) for row in query(f"SELECT * FROM {source} ORDER BY time, series")]
    assert all(one[:2] != other[:2] for one, other in pairwise(readings))
    held = f"least(next_time, time + {6 * HOUR_MS}, start + {DAY_MS}) - greatest(time, start)"
    expected = query(
        f"""SELECT series, start, sum(value * ({held})) / sum({held}) AS mean
        FROM (SELECT DISTINCT series, time // {DAY_MS} * {DAY_MS} AS start FROM {source})
        JOIN (SELECT *, lead(time) OVER (PARTITION BY series ORDER BY time) AS next_time FROM {source}) USING (series)
        WHERE {held} > 0 GROUP BY ALL"""
    )

    table = table_of(pipeline_of(TimeWeightedMean("value", hold=timedelta(hours=6)), Tumbling(DAY_MS)), readings)

    assert table == pytest.approx({(row["series"], row["start"]): row["mean"] for row in expected}, rel=1e-9)
