"""Which windows may lack deleted events."""

from datetime import timedelta

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from fluvial import Calendar, Hopping, Increase, Session, Topic, Tumbling
from fluvial.base.transport.deployment import Horizon
from fluvial.deployment.changes.reach import Cut, cut_of_history
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.rebuild.horizons import cut_of_rows, horizon_of

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id")


def pipeline(window, **more) -> PlannedPipeline:
    return PlannedPipeline(source=READINGS, key="sensor_id", window=window, table="t", **more)


def cut_at(instant: int) -> Cut:
    return Cut(instant, instant, instant + DAY)


def history(*events: tuple[int, int]) -> Cut:
    keys, times = np.array(events, np.int64).T
    return cut_of_history(keys, times)


def test_ordered_history_is_cut_at_the_latest_first_event_of_a_key() -> None:
    assert history((1, 100), (2, 130), (1, 140), (2, 900), (1, 150)) == Cut(130, 100, 130)


def test_disorder_of_the_remaining_history_moves_the_cut() -> None:
    assert history((1, 100), (1, 500), (2, 110), (1, 200)).deleted_until == 110 + 300


def test_history_in_random_order_is_cut_near_its_end() -> None:
    times = np.random.default_rng(1).permutation(10_000)
    assert cut_of_history(times % 7, times).deleted_until > 9_900


@given(
    st.sampled_from([Tumbling(5 * MINUTE), Hopping(HOUR, 10 * MINUTE), Calendar("day", "Europe/Berlin")]),
    st.integers(0, 400 * DAY),
    st.integers(0, 2 * DAY),
)
def test_no_published_window_mixes_remaining_events_with_deleted_or_skipped_ones(window, deleted_until, age) -> None:
    horizon = horizon_of(pipeline(window), cut_at(deleted_until))
    starts = np.array(list(window.all_starts(deleted_until - age)))
    ends = window.end_of(starts)
    assert (horizon.excludes(starts, ends) | (ends <= horizon.skipped_before)).all()
    first = np.array([horizon.complete_from])
    assert not horizon.excludes(first, window.end_of(first)).any()
    assert window.last_start(horizon.complete_from - 1) <= deleted_until


def test_sessions_that_may_continue_a_deleted_one_are_withheld() -> None:
    assert horizon_of(pipeline(Session(10 * MINUTE)), cut_at(HOUR)).complete_from == 70 * MINUTE + 1


def test_increase_needs_a_remaining_reading_before_its_first_window() -> None:
    meter = pipeline(Tumbling(timedelta(hours=1)), aggregates={"used": Increase("value")})
    assert horizon_of(meter, cut_at(90 * MINUTE)) == Horizon(90 * MINUTE, DAY + 2 * HOUR)


def test_a_rollup_begins_with_its_first_window_of_complete_rows() -> None:
    minutes = pipeline(Tumbling(MINUTE))
    hours = PlannedPipeline(source=minutes, key=(), window=Tumbling(HOUR), table="hours")
    for complete_from, expected in ((HOUR, HOUR), (HOUR + MINUTE, 2 * HOUR)):
        assert horizon_of(hours, cut_of_rows(Horizon(0, complete_from)), minutes).complete_from == expected
