"""The ticks of a completed import close every window that holds an imported event, and no later one."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.base.transport.partitioner import partition_for
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.declare.windows import Calendar, Hopping, Session, Tumbling
from fluvial.pipelines.oracle.oracle import Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.tasks.completion import closing_instant, completion_ticks
from fluvial.producers.ticks import NO_TICK, LatestTimes
from fluvial.settings.clients import DEFAULT_CLIENTS
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.declare.windows import Window
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.lineage import event_topic_of, lineage
from support.shipped import (
    AUTHOR_SESSIONS,
    HASHTAG_MINUTE,
    NETWORK_MINUTE,
    PIPELINES,
    SENSOR_HOUR,
    SENSOR_MINUTE,
    TRENDING_HOUR,
)

TIMES = st.integers(-(10**13), 10**14)


def closing(pipeline: PlannedPipeline, t: int, topic: str, pipelines: Sequence[PlannedPipeline] = PIPELINES) -> int:
    assert event_topic_of(pipeline, pipelines) == topic
    return int(closing_instant(np.array([t]), lineage(pipeline, pipelines))[0])


@pytest.mark.parametrize(
    ("pipeline", "t", "instant"),
    [
        (SENSOR_MINUTE, 0, 2 * MINUTE_MS),
        (SENSOR_MINUTE, MINUTE_MS - 1, 2 * MINUTE_MS),
        (SENSOR_MINUTE, MINUTE_MS, 3 * MINUTE_MS),
        (SENSOR_MINUTE, -1, MINUTE_MS),
        (SENSOR_HOUR, 5, HOUR_MS + MINUTE_MS),
    ],
)
def test_tumbling_window_closes_at_its_end_plus_lateness(pipeline: PlannedPipeline, t: int, instant: int) -> None:
    assert closing(pipeline, t, "iot.readings") == instant


@given(TIMES)
def test_last_of_several_hopping_windows_counts(t: int) -> None:
    hopping = PlannedPipeline(
        "a", "E", ("k",), Hopping(60, 20), ("count",), Table("h", ("k",)), lateness_ms=7, early_ms=0
    )
    last = max(s + 60 for s in range(t // 20 * 20 - 60, t // 20 * 20 + 61, 20) if s <= t < s + 60)
    assert closing(hopping, t, "a", [hopping]) == last + 7


def test_session_closes_a_gap_and_the_lateness_after_its_last_event() -> None:
    assert closing(AUTHOR_SESSIONS, 1_000, "social.posts") == 1_000 + 35 * MINUTE_MS


@given(TIMES)
def test_source_tick_closes_the_window_after_a_rekeying(t: int) -> None:
    assert closing(NETWORK_MINUTE, t, "social.posts") == t // MINUTE_MS * MINUTE_MS + 2 * MINUTE_MS


@given(TIMES)
def test_windows_of_an_upstream_pipeline_close_first(t: int) -> None:
    # hashtag_minute announces the greatest aligned end <= P − its lateness; trending_hour has none of its own.
    instant = closing(TRENDING_HOUR, t, "social.posts")
    hour_end = t // HOUR_MS * HOUR_MS + HOUR_MS

    def announced(p: int) -> int:
        return (p - HASHTAG_MINUTE.lateness_ms) // MINUTE_MS * MINUTE_MS

    assert announced(instant) >= hour_end
    assert announced(instant - 1) < hour_end


@given(TIMES, st.integers(1, 4), st.integers(0, 100), st.integers(0, 100))
def test_rows_of_hopping_windows_announce_less(t: int, hops: int, lateness: int, behind: int) -> None:
    table = Table("first", ("k",))
    first = PlannedPipeline(
        "a", "E", ("k",), Hopping(20 * hops, 20), ("count",), table, time="partition", lateness_ms=lateness, early_ms=0
    )
    rekey = PlannedRekey(first.result_topic, "b", "F", ("k", "window_start", "count"), ("k",))
    second = PlannedPipeline(
        "b", "F", ("k",), Tumbling(100), ("count",), Table("second", ("k",)), time="partition", lateness_ms=behind,
        early_ms=0, upstream=(rekey,),
    )  # fmt: skip
    instant = closing(second, t, "a", [first, second])
    wanted = t // 20 * 20 // 100 * 100 + 100 + behind

    def announced(p: int) -> int:
        aligned_end = (p - lateness - 20 * hops) // 20 * 20 + 20 * hops
        return aligned_end - (20 * hops - 20)

    assert announced(instant) >= wanted
    assert announced(instant - 1) < wanted


@given(st.dictionaries(st.text(min_size=1, max_size=5), TIMES, min_size=1), st.integers(1, 6))
def test_sensors_get_a_tick_per_key_and_one_per_partition_with_events(latest: dict[str, int], partitions: int) -> None:
    keys = spans_from_strings(list(latest))
    times = np.array(list(latest.values()))
    made = completion_ticks(keys, times, "iot.readings", PIPELINES, partitions, DEFAULT_CLIENTS.now_ms())
    expected = times // HOUR_MS * HOUR_MS + HOUR_MS + MINUTE_MS
    expected = np.maximum(expected, times // MINUTE_MS * MINUTE_MS + 2 * MINUTE_MS)
    assert made.key_instant.tolist() == expected.tolist()
    assert len(made.keys) == len(latest)
    at = partition_for(keys, partitions)
    for p in range(partitions):
        assert made.partition_instant[p] == (expected[at == p].max() if (at == p).any() else NO_TICK)


def test_posts_get_a_tick_in_every_partition() -> None:
    made = completion_ticks(
        spans_from_strings(["a"]), np.array([HOUR_MS + 1]), "social.posts", PIPELINES, 8, DEFAULT_CLIENTS.now_ms()
    )
    own = int(partition_for(made.keys, 8)[0])
    trending = 2 * HOUR_MS + MINUTE_MS
    assert made.key_instant.tolist() == [HOUR_MS + 1 + 35 * MINUTE_MS]
    assert made.partition_instant.tolist() == [trending] * 8
    # Of sessions alone, only the author's partition is ticked.
    made = completion_ticks(
        spans_from_strings(["a"]),
        np.array([HOUR_MS + 1]),
        "social.posts",
        [AUTHOR_SESSIONS],
        8,
        DEFAULT_CLIENTS.now_ms(),
    )
    assert [p for p in range(8) if made.partition_instant[p] != NO_TICK] == [own]


READINGS = st.lists(st.tuples(st.sampled_from("ab"), st.integers(-200, 200)), min_size=1, max_size=12)
TINY = PlannedPipeline(
    "iot.readings", "E", ("sensor_id",), Tumbling(10), ("count",), Table("tumbling", ("sensor_id",)),
    lateness_ms=5, idle_timeout_ms=1_000, early_ms=0,
)  # fmt: skip
TINY_ONES = [
    TINY,
    replace(TINY, window=Hopping(20, 10), table=Table("hopping", ("sensor_id",))),
    replace(TINY, window=Session(7), table=Table("sessions", ("sensor_id",))),
    replace(TINY, time="partition", table=Table("by_partition", ("sensor_id",))),
    replace(TINY, time="partition", window=Session(30), table=Table("partition_sessions", ("sensor_id",))),
]


def left_open(readings: list[tuple[str, int]], pipelines: Sequence[PlannedPipeline], earlier: int = 0) -> list[str]:
    """Return the pipelines in which the oracle has an open window after a completed import."""
    latest: dict[str, int] = {}
    for sensor, t in readings:
        latest[sensor] = max(t, latest.get(sensor, t))
    made = completion_ticks(
        spans_from_strings(list(latest)),
        np.array(list(latest.values())),
        "iot.readings",
        pipelines,
        1,
        DEFAULT_CLIENTS.now_ms(),
    )
    records = [
        Record(i, 10**6, "event", key=s.encode(), event={"sensor_id": s, "event_time": t})
        for i, (s, t) in enumerate(readings)
    ]
    for i in range(len(made.keys)):
        instant = int(made.key_instant[i]) - earlier
        records.append(Record(len(records), 0, "keyed_tick", key=made.keys.bytes_at(i), time=instant))
    records.append(Record(len(records), 0, "tick", time=int(made.partition_instant[0]) - earlier))
    results = {p.name: run(p, records, exhausted=True) for p in pipelines}
    return [name for name, result in results.items() if not all(row["final"] for row in result.rows)]


@given(READINGS)
def test_oracle_has_no_open_window_after_the_ticks(readings: list[tuple[str, int]]) -> None:
    assert left_open(readings, TINY_ONES) == []


@given(READINGS, st.sampled_from(TINY_ONES))
def test_oracle_has_an_open_window_if_the_ticks_are_a_millisecond_earlier(
    readings: list[tuple[str, int]], pipeline: PlannedPipeline
) -> None:
    assert left_open(readings, [pipeline], earlier=1) == [pipeline.name]


def test_empty_import_needs_no_ticks() -> None:
    made = completion_ticks(
        spans_from_strings([]), np.zeros(0, np.int64), "iot.readings", PIPELINES, 2, DEFAULT_CLIENTS.now_ms()
    )
    assert len(made.keys) == 0
    assert made.partition_instant.tolist() == [NO_TICK, NO_TICK]
    assert isinstance(AUTHOR_SESSIONS.window, Session)


@given(st.lists(st.lists(st.tuples(st.sampled_from("abcü"), st.integers(-(2**60), 2**60))), max_size=5))
def test_latest_times_are_those_of_all_events(parts: list[list[tuple[str, int]]]) -> None:
    latest = LatestTimes()
    expected: dict[bytes, int] = {}
    for part in parts:
        latest.add(spans_from_strings([k for k, _ in part]), np.array([t for _, t in part], np.int64))
        for k, t in part:
            expected[k.encode()] = max(t, expected.get(k.encode(), t))
    keys, times = latest.result()
    assert {keys.bytes_at(i): int(times[i]) for i in range(len(keys))} == expected


def test_latest_times_are_compacted_while_they_are_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluvial.producers.ticks._COMPACT_ROWS", 10)
    latest = LatestTimes()
    for i in range(100):
        latest.add(spans_from_strings([f"k{i % 7}", "z"]), np.array([i, -i]))
    assert latest._rows <= 40
    _, times = latest.result()
    assert sorted(times.tolist()) == [0, 93, 94, 95, 96, 97, 98, 99]


@pytest.mark.parametrize("window", [Tumbling(DAY_MS), Calendar("month", "Europe/Berlin"), Calendar("year", "UTC")])
@pytest.mark.parametrize("is_rollup", [False, True])
def test_long_window_that_has_not_ended_stays_open(window: Window, is_rollup: bool) -> None:
    now = 1_718_454_600_000  # 2024-06-15T12:30Z
    long = Pipeline(SENSOR_HOUR if is_rollup else "iot.readings", key="sensor_id", window=window, table="long")
    pipelines = Catalog([Declaration((SENSOR_HOUR, long))]).engine.pipelines
    keys, past = spans_from_strings(["live", "past"]), window.last_start(now) - 5 * HOUR_MS

    ticks = completion_ticks(keys, np.array([now, past]), "iot.readings", pipelines, 1, now)
    assert ticks.key_instant[0] == ticks.partition_instant[0] == now + 31 * MINUTE_MS  # for the hour

    ticks = completion_ticks(keys, np.array([past, past]), "iot.readings", pipelines, 1, now)
    assert ticks.partition_instant[0] == window.last_start(now) + MINUTE_MS
