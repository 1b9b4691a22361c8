"""The budgets of a lag, and the backpressure from sinks. `tests/simulation/test_lags.py` has whole deployments."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from fluvial import Declaration
from fluvial.base.transport.groups import GroupPosition
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.views.runtime.progress import list_progress
from fluvial.stream_apps.views.scheduling.lags import SAVED_EPOCHS, Lags
from fluvial.stream_apps.views.scheduling.sink_watch import SinkWatch
from support.stages import Stages

SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW shops WITH (lag = '1 minute') AS SELECT shop FROM sales;
"""
START_MS = 1_780_000_020_000
MINUTES = 60


@pytest.mark.parametrize(
    ("pause_seconds", "has_due_rows", "per_minute"),
    [(1, False, 1), (10, False, 2), (1, True, 2)],
    ids=["steady", "bursts", "sliding window"],
)
def test_additional_epochs_at_most_double_the_refreshes(pause_seconds, has_due_rows, per_minute):
    [progress] = list_progress([Stages(Declaration.from_sql(SQL)).new("sales")])
    progress = replace(progress, rows_due_ms=0 if has_due_rows else math.inf)
    seconds = 0
    lags = Lags(lambda: seconds)
    epochs = 0

    for seconds in range(60 * MINUTES):
        now_ms = START_MS + 1000 * seconds
        if seconds % pause_seconds == 0:
            progress = replace(progress, is_dirty=True, newest_change_ms=now_ms)
        lags.review([progress], lambda view: view.declared.lag_ms, now_ms, has_unread_records=False)
        if progress.is_dirty and "shops" not in lags.resting_views:
            progress = replace(progress, is_dirty=False, newest_epoch=now_ms, finished_epoch=now_ms)
            epochs += 1

    assert per_minute * MINUTES <= epochs <= per_minute * MINUTES + SAVED_EPOCHS


@pytest.mark.parametrize(
    ("written_per_second", "is_slow"), [(100, False), (10, True), (0, False)], ids=["quick", "overloaded", "stopped"]
)
def test_only_a_working_sink_that_falls_behind_slows_its_view(written_per_second, is_slow):
    seconds = 0
    watch = SinkWatch(KafkaSettings(), "sinks", lambda: seconds)

    def read_positions(group, topics):
        committed = written_per_second * (seconds - seconds % 3)  # a busy sink commits at about this interval
        return [GroupPosition("rows", 0, committed, 0, 100 * (seconds + 1))]

    watch._progress = SimpleNamespace(positions=read_positions)
    verdicts = []
    for seconds in range(30):  # noqa: B007 -- the clock reads it
        watch.poll(["rows"])
        verdicts.append("rows" in watch.slow_topics)

    assert any(verdicts) == is_slow
