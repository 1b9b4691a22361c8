"""The oracle in cases worked out by hand, for every sentence of docs/reference/semantics.md."""

import math
from dataclasses import replace
from typing import Any

import pytest

from fluvial.pipelines.declare.pipelines import UPSTREAM_IDENTITY
from fluvial.pipelines.declare.windows import Hopping, Session, Tumbling
from fluvial.pipelines.oracle.oracle import DeadRecord, OracleResult, Record, Row, run
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.declare.tables import Table

# Small numbers make every case easy to check: windows of 10 ms, a lateness of 5, and an idle timeout of 100.
SENSORS = PlannedPipeline(
    source="iot.readings",
    event="fluvial.iot.SensorReading",
    key=("sensor_id", "metric"),
    window=Tumbling(10),
    aggregates=("count", "sum"),
    table=Table("small", ("sensor_id", "metric")),
    lateness_ms=5,
    idle_timeout_ms=100,
    early_ms=0,
    identity=("sequence", "value"),
    value="value",
)
BY_PARTITION = replace(SENSORS, time="partition")
HOPS = replace(SENSORS, window=Hopping(size_ms=20, hop_ms=10))
SESSIONS = replace(SENSORS, window=Session(gap_ms=10))
TAGS = PlannedRekey(
    "social.posts", "social.hashtags", "fluvial.social.Hashtag", ("network",), ("hashtag",), "hashtags", "hashtag"
)
REKEYED = PlannedPipeline(
    source="social.hashtags",
    event="fluvial.social.Hashtag",
    key=("hashtag",),
    window=Tumbling(10),
    aggregates=("count",),
    table=Table("tags", ("hashtag",)),
    time="partition",
    lateness_ms=5,
    idle_timeout_ms=100,
    early_ms=0,
    identity=UPSTREAM_IDENTITY,
    upstream=(TAGS,),
)

Entry = tuple[str, dict[str, Any]]


def reading(t: int, value: float = 1.0, sensor: str = "a", metric: str = "m", sequence: int | None = None) -> Entry:
    event = {"sensor_id": sensor, "metric": metric, "event_time": t, "value": value, "sequence": sequence}
    return "event", {"key": sensor.encode(), "event": event}


def tag(t: int, offset: int, upstream: int = 0, index: int = 0, hashtag: str = "x") -> Entry:
    identity = {"upstream_partition": upstream, "upstream_offset": offset, "upstream_index": index}
    return "event", {
        "key": hashtag.encode(),
        "event": {"hashtag": hashtag, "network": "n", "event_time": t, **identity},
    }


def tick(t: int, upstream: int | None = None) -> Entry:
    return "tick", {"time": t, "upstream": upstream}


def keyed_tick(t: int, sensor: str = "a") -> Entry:
    return "keyed_tick", {"time": t, "key": sensor.encode()}


def bad() -> Entry:
    return "bad", {}


def ran(pipeline: PlannedPipeline, *entries: Entry, **how: Any) -> OracleResult:
    records = [Record(offset=i, timestamp=0, kind=kind, **what) for i, (kind, what) in enumerate(entries)]  # type: ignore[arg-type]
    return run(pipeline, records, **how)


def finals(result: OracleResult) -> list[tuple[Any, ...]]:
    """(first key field, start, end, count, duplicates, offset) of the final rows."""
    return [_brief(row) for row in result.rows if row["final"]]


def earlies(result: OracleResult) -> list[tuple[Any, ...]]:
    return [_brief(row) for row in result.rows if not row["final"]]


def _brief(row: Row) -> tuple[Any, ...]:
    first_key = next(iter(row.values()))
    return (first_key, row["window_start"], row["window_end"], row["count"], row["duplicates"], row["source_offset"])


def late_by(result: OracleResult) -> list[tuple[int, int]]:
    return [(late.offset, late.late_by_ms) for late in result.late]


# Key time, tumbling.


def test_window_closes_at_its_end_plus_lateness() -> None:
    assert finals(ran(SENSORS, reading(3), reading(14))) == []
    assert finals(ran(SENSORS, reading(3), reading(15))) == [("a", 0, 10, 1, 0, 1)]


def test_windows_are_half_open_and_aligned_even_before_the_epoch() -> None:
    result = ran(SENSORS, reading(-1), reading(0), reading(9), reading(10), tick(1_000))
    assert finals(result) == [("a", -10, 0, 1, 0, 2), ("a", 0, 10, 2, 0, 4), ("a", 10, 20, 1, 0, 4)]


def test_event_of_a_closed_window_is_late() -> None:
    result = ran(SENSORS, reading(26), reading(9))
    assert late_by(result) == [(1, 20 - 9)]
    assert result.ledger.late == 1


def test_event_is_late_even_if_its_window_was_never_open() -> None:
    assert late_by(ran(SENSORS, reading(100), reading(85))) == [(1, 90 - 85)]
    assert late_by(ran(SENSORS, reading(100), reading(90))) == []


def test_offline_key_is_not_late() -> None:
    result = ran(SENSORS, reading(90, sensor="b"), reading(3), reading(4))
    assert late_by(result) == []
    assert result.ledger.aggregated == 3


def test_metrics_of_a_sensor_are_separate_keys() -> None:
    assert late_by(ran(SENSORS, reading(90, metric="n"), reading(3, metric="m"))) == []


def test_late_event_updates_last_seen_but_not_the_keys_time() -> None:
    # b moves P to 180; without the late event at P = 90 the key a (last seen at 80) would be idle.
    result = ran(SENSORS, reading(80), reading(90, sensor="b"), reading(2), reading(180, sensor="b"))
    assert late_by(result) == [(2, 68)]
    assert ("a", 80, 90, 1, 0, 3) not in finals(result)
    idle = ran(SENSORS, reading(80), reading(90, sensor="b"), reading(180, sensor="b"))
    assert ("a", 80, 90, 1, 0, 2) in finals(idle)


def test_duplicate_does_not_advance_the_keys_time() -> None:
    by_number_alone = replace(SENSORS, identity_has_time=False)
    result = ran(by_number_alone, reading(11, sequence=1), reading(3), reading(18, sequence=1))
    assert finals(result) == []
    assert result.ledger.duplicates == 1


def test_final_row_has_all_columns_and_the_offset_that_closed_it() -> None:
    result = ran(SENSORS, reading(3, 1.5), reading(4, 2.0), reading(99), generation=7, partition=3)
    assert result.rows[0] == {
        "sensor_id": "a",
        "metric": "m",
        "window_start": 0,
        "window_end": 10,
        "count": 2,
        "sum": 3.5,
        "duplicates": 0,
        "final": True,
        "generation": 7,
        "source_partition": 3,
        "source_offset": 2,
    }
    assert list(result.rows[0])[4:8] == ["count", "sum", "duplicates", "final"]
    assert list(result.rows[0])[8:] == ["generation", "source_partition", "source_offset"]


# Ticks.


def test_partition_tick_closes_no_window_of_an_active_key() -> None:
    assert finals(ran(SENSORS, reading(3), tick(102))) == []


def test_key_is_idle_after_the_idle_timeout() -> None:
    assert finals(ran(SENSORS, reading(3), tick(103))) == [("a", 0, 10, 1, 0, 1)]


def test_idle_key_is_closed_through_its_greatest_window_end() -> None:
    result = ran(SENSORS, reading(3), reading(12), tick(112), reading(15), reading(20))
    assert finals(result) == [("a", 0, 10, 1, 0, 2), ("a", 10, 20, 1, 0, 2)]
    assert late_by(result) == [(3, 5)]
    assert result.ledger.aggregated == 3


def test_event_of_an_idle_key_first_closes_its_windows() -> None:
    result = ran(SENSORS, reading(3), reading(103))
    assert finals(result) == [("a", 0, 10, 1, 0, 1)]
    behind = ran(SENSORS, reading(3), reading(200, sensor="b"), reading(4))
    assert late_by(behind) == [(2, 6)]


def test_idle_keys_close_in_the_order_in_which_they_were_last_seen() -> None:
    entries = [reading(1, sensor="a"), reading(5, sensor="b"), reading(5, sensor="c"), reading(5, 2.0, sensor="b")]
    assert [row[0] for row in finals(ran(SENSORS, *entries, tick(500)))] == ["a", "c", "b"]


def test_keyed_tick_advances_only_the_keys_of_its_record_key() -> None:
    result = ran(SENSORS, reading(3), reading(4, metric="n"), reading(5, sensor="b"), keyed_tick(15))
    assert finals(result) == [("a", 0, 10, 1, 0, 3), ("a", 0, 10, 1, 0, 3)]


def test_keyed_tick_does_not_advance_partition_time() -> None:
    result = ran(SENSORS, reading(3), reading(5, sensor="b"), keyed_tick(500, "b"), tick(102))
    assert finals(result) == [("b", 0, 10, 1, 0, 2)]


def test_keyed_tick_updates_last_seen() -> None:
    kept = ran(SENSORS, reading(3), tick(90), keyed_tick(0), tick(150))
    assert finals(kept) == []


def test_keyed_tick_of_an_unknown_key_is_only_counted() -> None:
    result = ran(SENSORS, keyed_tick(500), reading(3))
    assert result.ledger.ticks == 1
    assert result.ledger.aggregated == 1


def test_ticks_are_not_compared_with_the_record_timestamp() -> None:
    assert finals(ran(SENSORS, reading(3), tick(10**12))) == [("a", 0, 10, 1, 0, 1)]


# Dead letters.


def test_event_too_far_ahead_is_dead_lettered() -> None:
    result = ran(SENSORS, reading(3), reading(300_001), reading(300_000, sensor="b"))
    assert result.dead == [DeadRecord(1, "ahead")]
    assert result.ledger.dead_lettered == 1
    alone = ran(SENSORS, reading(3), reading(300_001), reading(4), reading(5))
    assert finals(alone) == []
    assert late_by(alone) == []


def test_event_before_year_one_is_dead_lettered() -> None:
    year_one = -62_135_596_800_000
    result = ran(SENSORS, reading(year_one - 1), reading(-(1 << 63), sensor="b"), reading(year_one), reading(3))
    assert result.dead == [DeadRecord(0, "ancient"), DeadRecord(1, "ancient")]
    assert result.ledger.dead_lettered == 2
    assert result.ledger.aggregated == 2


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, None])
def test_value_that_is_not_finite_is_dead_lettered(value: float) -> None:
    assert ran(SENSORS, reading(3, value)).dead == [DeadRecord(0, "invalid")]


def test_ledger_adds_up() -> None:
    ledger = ran(SENSORS, reading(3), reading(3), bad(), tick(5), keyed_tick(6), reading(99), reading(3)).ledger
    assert (ledger.records, ledger.ticks, ledger.aggregated) == (7, 2, 2)
    assert (ledger.duplicates, ledger.late, ledger.dead_lettered) == (1, 1, 1)
    assert ledger.adds_up()


# Identity.


def test_same_sequence_and_time_is_a_duplicate() -> None:
    result = ran(
        SENSORS, reading(3, 1.0, sequence=5), reading(3, 2.0, sequence=5), reading(4, 1.0, sequence=5), tick(900)
    )
    assert finals(result) == [("a", 0, 10, 2, 1, 3)]
    assert result.rows[0]["sum"] == 2.0


def test_without_sequence_the_same_value_and_time_is_a_duplicate() -> None:
    result = ran(SENSORS, reading(3, 0.0), reading(3, -0.0), reading(3, 1.0), tick(900))
    assert finals(result) == [("a", 0, 10, 2, 1, 3)]


def test_deciding_field_is_part_of_the_identity() -> None:
    assert ran(SENSORS, reading(3, 5.0), reading(3, 5.0, sequence=5)).ledger.duplicates == 0


def test_without_identity_every_event_is_aggregated() -> None:
    assert ran(replace(SENSORS, identity=()), reading(3), reading(3)).ledger.aggregated == 2
    assert ran(replace(SENSORS, identity=("sequence",)), reading(3), reading(3)).ledger.aggregated == 2


def test_repeated_event_after_the_final_row_is_late() -> None:
    result = ran(SENSORS, reading(3), reading(15), reading(3))
    assert (result.ledger.duplicates, result.ledger.late) == (0, 1)


# Partition time.


def test_with_partition_time_any_event_closes_windows_of_all_keys() -> None:
    result = ran(BY_PARTITION, reading(3), reading(4, sensor="b"), reading(15, sensor="c"))
    assert finals(result) == [("a", 0, 10, 1, 0, 2), ("b", 0, 10, 1, 0, 2)]


def test_with_partition_time_an_unknown_key_can_be_late() -> None:
    assert late_by(ran(BY_PARTITION, reading(26), reading(9, sensor="b"))) == [(1, 11)]


def test_with_partition_time_only_partition_ticks_close_windows() -> None:
    assert finals(ran(BY_PARTITION, reading(3), keyed_tick(99))) == []
    assert finals(ran(BY_PARTITION, reading(3), tick(15))) == [("a", 0, 10, 1, 0, 1)]


# Hopping windows.


def test_event_is_in_every_hopping_window_that_contains_it() -> None:
    result = ran(HOPS, reading(13), tick(900))
    assert finals(result) == [("a", 0, 20, 1, 0, 1), ("a", 10, 30, 1, 0, 1)]
    assert result.ledger.aggregated == 1


def test_event_is_late_only_if_all_its_hopping_windows_are_closed() -> None:
    result = ran(HOPS, reading(25), reading(13), reading(5), reading(35), reading(19))
    # 25 closes through 20: 13 counts in [10, 30) only, 5 is late; 35 closes through 30: 19 is late.
    assert late_by(result) == [(2, 20 - 5), (4, 30 - 19)]
    assert ("a", 10, 30, 2, 0, 3) in finals(result)


def test_event_that_is_new_to_one_hopping_window_counts_as_aggregated() -> None:
    result = ran(replace(HOPS, identity_has_time=False), reading(13, sequence=1), reading(25, sequence=1), tick(900))
    assert (result.ledger.aggregated, result.ledger.duplicates) == (2, 0)
    assert finals(result) == [("a", 0, 20, 1, 0, 1), ("a", 10, 30, 1, 1, 2), ("a", 20, 40, 1, 0, 2)]


# Sessions.


def test_session_includes_events_within_the_gap() -> None:
    result = ran(SESSIONS, reading(0), reading(10), reading(21), tick(900))
    assert finals(result) == [("a", 0, 20, 2, 0, 3), ("a", 21, 31, 1, 0, 3)]


def test_event_between_two_sessions_merges_them() -> None:
    huge = 1e17
    result = ran(SESSIONS, reading(0, huge), reading(14, 1.0), reading(8, -huge), tick(900))
    assert finals(result) == [("a", 0, 24, 3, 0, 3)]
    assert result.rows[0]["sum"] == (huge + 1.0) - huge == 0.0


def test_session_is_final_after_gap_and_lateness() -> None:
    far = replace(SESSIONS, window=Session(gap_ms=3))
    assert finals(ran(far, reading(0), reading(7))) == []
    assert finals(ran(far, reading(0), reading(8))) == [("a", 0, 3, 1, 0, 1)]


def test_event_is_late_if_its_own_session_would_be_closed() -> None:
    # K = 30 closes through 25; the session [16, …] is open; 15 would join it, but 15 + 10 ≤ 25.
    result = ran(SESSIONS, reading(16), reading(24), reading(30), reading(15))
    assert late_by(result) == [(3, 10)]
    assert late_by(ran(SESSIONS, reading(17), reading(24), reading(30), reading(16))) == []


def test_merged_session_adds_up_the_duplicates() -> None:
    result = ran(SESSIONS, reading(0), reading(0), reading(14), reading(14), reading(8), tick(900))
    assert finals(result) == [("a", 0, 24, 3, 2, 5)]


def test_duplicate_neither_extends_nor_merges_sessions() -> None:
    posts = replace(SESSIONS, identity_has_time=False)
    result = ran(posts, reading(0, sequence=1), reading(14, sequence=2), reading(8, sequence=1), tick(900))
    assert finals(result) == [("a", 0, 10, 1, 1, 3), ("a", 14, 24, 1, 0, 3)]


def test_with_partition_time_a_session_closes_before_an_event_can_join() -> None:
    no_lateness = replace(SESSIONS, lateness_ms=0)
    assert finals(ran(replace(no_lateness, time="partition"), reading(0), reading(10))) == [("a", 0, 10, 1, 0, 1)]
    assert finals(ran(no_lateness, reading(0), reading(10), tick(900))) == [("a", 0, 20, 2, 0, 2)]


# Rekeyed topics.


def test_time_of_a_rekeyed_topic_is_the_least_announced_time() -> None:
    entries = [tag(3, 0), tick(90, 0), tick(14, 1), tick(15, 1)]
    assert finals(ran(REKEYED, *entries, upstream_partitions=2)) == [("x", 0, 10, 1, 0, 3)]
    assert finals(ran(REKEYED, *entries, upstream_partitions=3)) == []


def test_events_do_not_advance_the_time_of_a_rekeyed_topic() -> None:
    result = ran(REKEYED, tick(0, 0), tag(9_000, 0), tag(3, 1), upstream_partitions=1)
    assert result.ledger.aggregated == 2
    assert finals(result) == []


def test_identity_of_a_rekeyed_record_is_its_origin() -> None:
    entries = [tag(3, 7), tag(3, 7), tag(3, 7, index=1), tag(3, 7, upstream=1), tick(90, 0), tick(90, 1)]
    assert finals(ran(REKEYED, *entries, upstream_partitions=2)) == [("x", 0, 10, 3, 1, 5)]


def test_rekeyed_tick_without_an_upstream_partition_is_bad() -> None:
    result = ran(REKEYED, tick(5), tick(5, 2), keyed_tick(5), upstream_partitions=2)
    assert [dead.offset for dead in result.dead] == [0, 1, 2]


# Early rows.


def test_early_rows_follow_the_early_interval() -> None:
    early = replace(SENSORS, window=Tumbling(100), idle_timeout_ms=1_000, early_ms=10)
    result = ran(early, reading(5), reading(14), reading(15), reading(16), reading(2), reading(27), reading(36))
    assert earlies(result) == [("a", 0, 100, 3, 0, 2), ("a", 0, 100, 6, 0, 5)]


def test_each_hopping_window_has_its_own_early_rows() -> None:
    early = replace(HOPS, early_ms=5)
    result = ran(early, reading(8), reading(12), reading(13), reading(17))
    assert earlies(result) == [("a", 0, 20, 3, 0, 2), ("a", 10, 30, 3, 0, 3)]


def test_duplicates_emit_no_early_row() -> None:
    early = replace(SENSORS, early_ms=2, identity_has_time=False)
    assert earlies(ran(early, reading(1, sequence=1), reading(9, sequence=1))) == []


def test_end_of_input_emits_early_rows_of_open_windows() -> None:
    result = ran(SENSORS, reading(3), reading(12), tick(1), bad(), exhausted=True)
    assert earlies(result) == [("a", 0, 10, 1, 0, 3), ("a", 10, 20, 1, 0, 3)]
