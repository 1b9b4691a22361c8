"""A replayed range matches the oracle: it has the values of all closed windows with their late events, and no open ones."""

import struct
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from fluvial.base.query.table_scan import WindowRange
from fluvial.pipelines.aggregates import Increase
from fluvial.pipelines.declare.windows import Hopping, Session, Tumbling
from fluvial.pipelines.operators.windows.repair.recompute import NEVER_IDLE_MS, NEVER_LATE_MS
from fluvial.pipelines.oracle.oracle import Oracle, Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.drivers.choice import new_driver
from fluvial.pipelines.replay.drivers.task import ReplayedRows, ReplayTask
from fluvial.pipelines.replay.ranges import ALL_PARTITIONS, Lateness, event_times, overlapping_windows
from fluvial.stream_apps.declare.tables import Table
from support.engine import batch_of, rows_of
from support.logs import (
    FIELDS,
    WINDOWS,
    Log,
    batchings,
    cut,
    logs,
    pipelines,
    pipelines_with_functions,
    pipelines_with_named_aggregates,
    stretch,
)

PROVENANCE = ("generation", "source_partition", "source_offset")


@pytest.mark.extended
@pytest.mark.parametrize("window", sorted(WINDOWS))
def test_replay_writes_the_oracles_values_of_closed_windows(window: str) -> None:
    @given(st.data())
    def holds(data: st.DataObject) -> None:
        kinds = (pipelines, pipelines_with_functions, pipelines_with_named_aggregates)
        either = st.one_of(kind(WINDOWS[window]) for kind in kinds)
        log = data.draw(logs(either))
        lateness: Lateness = data.draw(
            st.one_of(st.sampled_from(["unlimited", "declared"]), st.sampled_from([0, 5, 30]))
        )
        span = data.draw(spans(log.pipeline))
        good = good_records(log)
        end = log.records[-1].offset + 1 if log.records else 0
        made = replayed(log, span, lateness, end, cut(good, data.draw(batchings(len(good)))))
        rows = rows_of(made.columns)
        wanted, open_windows = expected(log, span, lateness)
        assert values(rows) == values(wanted)
        assert len(values(rows)) == len(rows)
        assert made.counts.open_windows == open_windows
        assert made.counts.windows == len(rows)
        assert all(r["final"] and r["generation"] == 3 and r["source_offset"] < max(end, 1) for r in rows)

    holds()


@pytest.mark.parametrize("window", sorted(WINDOWS))
def test_replay_can_start_just_before_the_range(window: str) -> None:
    @given(st.data())
    def holds(data: st.DataObject) -> None:
        log = data.draw(logs(pipelines(WINDOWS[window])))
        if log.pipeline.upstream:
            return
        span = data.draw(spans(log.pipeline))
        good = good_records(log)
        begin = event_times(log.pipeline, span)[0]
        times = [r.event["at"] if r.event is not None else r.time for r in good]
        first = next((i for i, t in enumerate(times) if t >= begin), len(good))
        end = log.records[-1].offset + 1 if log.records else 0
        whole = replayed(log, span, "unlimited", end, [good])
        driver = driven(log, span, "unlimited", end, [good[first:]])
        assume(not driver.needs_earlier_records(0))  # a replay then reads the whole log
        part = driver.finish(generation=3)
        assert rows_of(part.columns) == rows_of(whole.columns) or bits(part) == bits(whole)
        # An event of a key that was idle is late, and not known to be when reading starts after the key's last event.
        assert replace(part.counts, late_events=0) == replace(whole.counts, late_events=0)
        assert part.counts.late_events <= whole.counts.late_events

    holds()


@pytest.mark.parametrize(
    ("first_offset", "expected_steps"),
    [(0, {("a", 20): 5.0, ("b", 20): 0.0, ("b", 30): 2.0}), (7, {("a", 20): 5.0, ("b", 30): 2.0})],
)
def test_replay_continues_from_the_reading_before_the_range_unless_that_may_be_deleted(
    first_offset: int, expected_steps: dict[Any, float]
) -> None:
    pipeline = PlannedPipeline(
        "events",
        "test.Event",
        "device",
        Tumbling(10),
        {"used": Increase("value")},
        Table("meters", ("device",)),
        event_time="at",
        lateness_ms=0,
    )
    # The third reading is late.
    readings = [
        ("a", 1, 100.0),
        ("a", 25, 109.0),
        ("a", 12, 104.0),
        ("b", 21, 50.0),
        ("b", 31, 52.0),
        ("a", 99, 110.0),
        ("b", 99, 53.0),
    ]
    fields = {"device": str, "at": int, "value": float}
    log = [Record(7 + i, 0, "event", r[0].encode(), dict(zip(fields, r, strict=True))) for i, r in enumerate(readings)]
    replay = new_driver(ReplayTask(pipeline, WindowRange(20, 40), "unlimited", {0: 14}, first_offset=first_offset))

    replay.process(0, batch_of(log, fields))

    assert {
        (row["device"], row["window_start"]): row["used"] for row in rows_of(replay.finish(1).columns)
    } == expected_steps


def test_replay_does_not_depend_on_batches() -> None:
    @given(st.data())
    def holds(data: st.DataObject) -> None:
        log = data.draw(logs(pipelines(st.one_of(*WINDOWS.values()))))
        span = data.draw(spans(log.pipeline))
        good = good_records(log)
        end = log.records[-1].offset + 1 if log.records else 0
        once, again = (
            replayed(log, span, "unlimited", end, cut(good, data.draw(batchings(len(good))))) for _ in range(2)
        )
        assert bits(once) == bits(again)
        assert once.keys.length.sum() == again.keys.length.sum()

    holds()


@pytest.mark.extended
@pytest.mark.parametrize("window", sorted(WINDOWS))
def test_replay_across_partitions_combines_the_events_of_a_key(window: str) -> None:
    @given(st.data())
    def holds(data: st.DataObject) -> None:
        one = data.draw(logs(pipelines(WINDOWS[window])))
        two = data.draw(logs(st.just(one.pipeline)))
        p, span = one.pipeline, data.draw(spans(one.pipeline))
        if p.upstream:
            return
        parts = [good_records(one), good_records(two)]
        ends = {n: part[-1].offset + 1 if part else 0 for n, part in enumerate(parts)}
        driver = new_driver(ReplayTask(p, span, "unlimited", ends, ALL_PARTITIONS))
        for n, part in enumerate(parts):
            for records in cut(part, data.draw(batchings(len(part)))):
                driver.process(n, batch_of(records, FIELDS))
        made = driver.finish(generation=2)
        rows = rows_of(made.columns)
        clocks = [Oracle(p, 0, 300_000, 0, n) for n in range(2)]
        for clock, part in zip(clocks, parts, strict=True):
            for record in part:
                clock.handle(record)
        after = [replace(r, offset=r.offset + ends[0]) for r in parts[1]]
        ruled = replace(p, lateness_ms=NEVER_LATE_MS, idle_timeout_ms=NEVER_IDLE_MS)
        latest = {
            (*(r[f] for f in p.key), r["window_start"]): r for r in run(ruled, parts[0] + after, exhausted=True).rows
        }
        inside = [r for r in latest.values() if span.begin <= r["window_start"] < span.end]
        wanted = [r | {"final": True} for r in inside if r["window_end"] <= closed_anywhere(clocks, p, r)]
        assert values(rows) == values(wanted)
        assert made.counts.open_windows == len(inside) - len(wanted)
        assert {r["source_partition"] for r in rows} <= {-1}

    holds()


def closed_anywhere(clocks: list[Oracle], p: PlannedPipeline, row: dict[str, Any]) -> float:
    """Return C of the partition with the key's greatest time, or, with partition time, the least C."""
    known = [(c, c.keys[key]) for c in clocks if (key := tuple(row[f] for f in p.key)) in c.keys]
    if p.time == "partition":
        return min(c.C for c, _ in known)
    return max((key.K, key.C) for _, key in known)[1]


@pytest.mark.parametrize(
    ("window", "wanted"),
    [(Tumbling(10), (10, 30)), (Hopping(20, 5), (-5, 25)), (Session(4), (13, 21))],
)
def test_range_is_extended_to_overlapping_windows(window: Any, wanted: tuple[int, int]) -> None:
    span = overlapping_windows(pipeline_of(window), 13, 21)
    assert (span.begin, span.end) == wanted


def pipeline_of(window: Any) -> PlannedPipeline:
    from support.shipped import AUTHOR_SESSIONS, SENSOR_MINUTE

    if isinstance(window, Session):
        return replace(AUTHOR_SESSIONS, window=window)
    return replace(SENSOR_MINUTE, window=window)


def spans(pipeline: PlannedPipeline) -> st.SearchStrategy[WindowRange]:
    ranges = st.tuples(st.integers(-40, 120), st.one_of(st.integers(1, 60), st.just(10_000)))
    window = pipeline.window
    return ranges.map(lambda r: overlapping_windows(pipeline, stretch(window, r[0]), stretch(window, r[0] + r[1])))


def good_records(log: Log) -> list[Any]:
    found = run(log.pipeline, log.records, upstream_partitions=log.upstream_partitions)
    dead = {d.offset for d in found.dead}
    return [r for r in log.records if r.offset not in dead]


@pytest.mark.parametrize("window", [Tumbling(10), Hopping(20, 10), Session(10)], ids=repr)
@pytest.mark.parametrize(
    ("tick_offset", "tick_key", "tick_time", "is_needed"),
    [(0, b"b", 50, True), (0, b"b", 49, False), (0, b"a", 50, False), (2, b"b", 50, False)],
)
def test_only_a_keyed_tick_ahead_of_an_unknown_key_needs_earlier_records(
    window: Any, tick_offset: int, tick_key: bytes, tick_time: int, is_needed: bool
) -> None:
    pipeline = PlannedPipeline("events", "test.Event", "device", window, table=Table("t", "device"), event_time="at")
    event = {"device": "b", "channel": "x", "at": 49, "value": 0.0, "sequence": None, "item": None}
    event |= {"upstream_partition": 0, "upstream_offset": 0, "upstream_index": 0}
    records = [Record(offset, 49, "event", b"b", event) for offset in (1, 3)]
    records.append(Record(tick_offset, 50, "keyed_tick", tick_key, None, tick_time))
    records.sort(key=lambda record: record.offset)
    for batches in ([records], [[record] for record in records]):
        driver = driven(Log(pipeline, 0, tuple(records)), WindowRange(10, 100), "unlimited", 4, batches)
        assert driver.needs_earlier_records(0) == is_needed


def replayed(log: Log, span: WindowRange, lateness: Lateness, end: int, batches: Any) -> ReplayedRows:
    return driven(log, span, lateness, end, batches).finish(generation=3)


def driven(log: Log, span: WindowRange, lateness: Lateness, end: int, batches: Any) -> Driver:
    driver = new_driver(ReplayTask(log.pipeline, span, lateness, {0: end}, upstream_partitions=log.upstream_partitions))
    for records in batches:
        driver.process(0, batch_of(records, FIELDS, log.pipeline))
    if offsets := driver.offsets_to_repeat():
        for records in batches:
            repeated = [record for record in records if record.offset in range(*offsets)]
            driver.process_again(batch_of(repeated, FIELDS, log.pipeline))
    return driver


def expected(log: Log, span: WindowRange, lateness: Lateness) -> tuple[list[dict[str, Any]], int]:
    """Return the oracle's rows with a lateness, for windows that the declared lateness has closed, and the number of others."""
    p = log.pipeline
    live = Oracle(p, log.upstream_partitions, 300_000, 0, 0)
    for record in log.records:
        live.handle(record)
    if lateness == "declared":
        ruled = p
    elif lateness == "unlimited":
        ruled = replace(p, lateness_ms=NEVER_LATE_MS, idle_timeout_ms=NEVER_IDLE_MS)
    else:
        length = p.window.length_ms
        ruled = replace(p, lateness_ms=lateness, idle_timeout_ms=max(p.idle_timeout_ms, length + lateness))
    found = run(ruled, log.records, upstream_partitions=log.upstream_partitions, exhausted=True)
    # The last row of a window is its final one, or its state at the end of the log.
    latest = {(*(r[f] for f in p.key), r["window_start"]): r for r in found.rows}
    inside = [r for r in latest.values() if span.begin <= r["window_start"] < span.end]
    if lateness == "declared":
        closed = [r for r in inside if r["final"]]
    else:
        closed = []
        for r in inside:
            key = live.keys[tuple(r[f] for f in p.key)]
            if r["window_end"] <= (live.C if p.time == "partition" else key.C):
                closed.append(r | {"final": True})
    return closed, len(inside) - len(closed)


def values(rows: list[dict[str, Any]]) -> set[Any]:
    return {tuple((name, _bits(v)) for name, v in r.items() if name not in PROVENANCE) for r in rows}


def bits(made: ReplayedRows) -> set[Any]:
    return {tuple((name, _bits(v)) for name, v in r.items()) for r in rows_of(made.columns)}


def _bits(v: Any) -> Any:
    if isinstance(v, float):
        return "nan" if v != v else struct.pack(">d", v)
    return tuple(_bits(x) for x in v) if isinstance(v, list) else v
