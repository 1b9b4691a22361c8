"""Windows with many events find the same duplicates as a set, in little memory."""

import random
from dataclasses import replace

import pytest

from fluvial.base.formats.durations import HOUR_MS
from fluvial.pipelines.declare.windows import Hopping, Tumbling
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.oracle import Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.tables import Table
from support.engine import batch_of, run_batches

FIELDS = {"device": str, "at": int, "sequence": int, "value": float}
HOURS = PlannedPipeline(
    source="events", event="test.Event", event_time="at", key=("device",), window=Tumbling(HOUR_MS),
    identity=("sequence", "value"), aggregates=("count",), early_ms=0, table=Table("hours", ("device",)),
)  # fmt: skip
# Their differences need every length from 1 to 8 bytes, and some overflow.
EXTREMES = [n for bits in range(7, 64, 8) for n in (0, 2**bits - 1, 2 ** (bits - 1), -(2**bits))]


def records(events):
    return [Record(i, 0, "event", e[0].encode(), dict(zip(FIELDS, e, strict=True))) for i, e in enumerate(events)]


@pytest.mark.parametrize("start", [-HOUR_MS, 480_000 * HOUR_MS])
@pytest.mark.parametrize("disorder", [1, 20, 2_000])
@pytest.mark.parametrize("numbers", ["counter", "extremes", "values", "mixed"])
def test_duplicates_equal_those_of_a_set(start, disorder, numbers):
    rng, events = random.Random(disorder), []
    for i in range(2_000):
        if events and rng.random() < 0.2:
            events.append(rng.choice(events[-disorder:]))
            continue
        sequence = {"counter": i, "extremes": rng.choice(EXTREMES), "values": None, "mixed": i % 300 or None}[numbers]
        at = start + (i + rng.randrange(disorder)) // 4 * 1_000
        events.append((rng.choice("ab"), at, sequence, rng.gauss(0, 1) if sequence is None else 0.0))
    log = records(events)

    rows, _, _ = run_batches(HOURS, [log[:50], log[50:900], log[900:]], FIELDS, restart=True, exhausted=True)

    sent = {device: [e for e in events if e[0] == device] for device in "ab"}
    expected = {device: (len(set(own)), len(own) - len(set(own))) for device, own in sent.items()}
    assert {r["device"]: (r["count"], r["duplicates"]) for r in rows} == expected


def test_numbered_readings_take_less_than_ten_bytes_each_even_if_all_are_repeated():
    events = [(f"d{device}", 10_000 * i, i, 0.0) for i in range(360) for device in range(100)]
    aggregation, batch = Aggregation(HOURS, partition=0), batch_of(records(events), FIELDS)

    aggregation.fold(batch)
    aggregation.fold(batch)

    assert aggregation.windows.counts["duplicates"] == len(events)
    assert aggregation.state_bytes() < 10 * len(events)


DAYS = replace(HOURS, window=Tumbling(24 * HOUR_MS), idle_timeout_ms=48 * HOUR_MS, identity_ms=600_000)


@pytest.mark.extended
@pytest.mark.parametrize("start", [-24 * HOUR_MS, 480_000 * HOUR_MS])
@pytest.mark.parametrize("disorder", [1, 100, 1_000])
@pytest.mark.parametrize("numbers", ["counter", "extremes", "values", "mixed", "texts"])
def test_events_older_than_the_remembered_identities_are_late_and_no_duplicate_counts(start, disorder, numbers):
    rng, events = random.Random(disorder), []
    for i in range(4_000):
        if events and rng.random() < 0.2:
            events.append(rng.choice(events[-1_500:]))
            continue
        choices = {"counter": i, "extremes": rng.choice(EXTREMES), "mixed": i % 300 or None, "texts": f"n{i}"}
        at = start + (i + rng.randrange(disorder)) // 2 * 2_000
        events.append((rng.choice("ab"), at, choices.get(numbers), rng.gauss(0, 1)))
    log, fields = records(events), FIELDS | ({"sequence": str} if numbers == "texts" else {})

    rows, late, counts = run_batches(DAYS, [log[:50], log[50:900], log[900:]], fields, restart=True, exhausted=True)

    expected = run(DAYS, log, max_ahead_ms=2**62, exhausted=True)
    assert {r["device"]: r for r in rows} == {r["device"]: r for r in expected.rows}
    assert late == [(event.offset, event.late_by_ms) for event in expected.late]
    assert min(len(late), counts["duplicates"]) > 100
    assert counts["aggregated"] <= len(set(events))


@pytest.mark.parametrize("has_gaps_in_sequence", [False, True], ids=["log", "table"])
def test_memory_of_a_long_window_does_not_grow_with_its_events(has_gaps_in_sequence):
    aggregation, sizes = Aggregation(DAYS, partition=0), []
    for hours in (range(2), range(2, 24)):
        numbers = range(360 * hours.start, 360 * hours.stop)
        events = [(d, 10_000 * i, None if has_gaps_in_sequence and i % 2 else i, 0.5) for i in numbers for d in "abc"]
        aggregation.fold(batch_of(records(events), FIELDS))
        sizes.append(aggregation.state_bytes())

    assert aggregation.windows.counts["aggregated"] == 3 * 8_640
    assert sizes[1] == sizes[0]


def test_event_counts_in_hundreds_of_hopping_windows():
    last_day = replace(HOURS, window=Hopping(24 * HOUR_MS, 300_000), idle_timeout_ms=48 * HOUR_MS)
    log = records([(f"d{device}", i, i, 0.0) for i in range(2) for device in range(10)])

    rows, _, _ = run_batches(last_day, [log[:10], log[10:]], FIELDS, restart=True, exhausted=True)

    assert [r["count"] for r in rows] == [2] * 10 * 288


def test_quantiles_of_frequent_values_equal_the_oracles():
    pipeline, rng = replace(HOURS, value="value", aggregates=("p50", "p95", "p99")), random.Random(1)
    # Each device has two values about 256 times each, where a counter overflows. The median depends on every event.
    events = [(f"d{i}-{n}", 0, 1.02**i) for i in range(8) for n in (255, 256, 257) for _ in range(n)]
    events += [(f"d{i}-{n}", 0, -(1.02**i)) for i in range(8) for n in (255, 256, 257) for _ in range(256)]
    rng.shuffle(events)
    log = records([(device, at, i, value) for i, (device, at, value) in enumerate(events)])

    rows, _, _ = run_batches(pipeline, [log], FIELDS, exhausted=True)

    assert {r["device"]: r for r in rows} == {r["device"]: r for r in run(pipeline, log, exhausted=True).rows}


@pytest.mark.trial
def test_more_than_a_million_open_windows_have_a_row_each():
    aggregation = Aggregation(replace(HOURS, window=Hopping(1_024, 1), identity=()), partition=0)
    aggregation.fold(batch_of(records([(f"d{device}", 0, 0, 0.0) for device in range(1_025)]), FIELDS))

    rows = aggregation.still_open(0)

    assert len(rows) == rows["count"].sum() == 1_025 * 1_024
