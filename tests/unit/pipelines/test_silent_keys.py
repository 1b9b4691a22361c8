"""Ticks close the windows of silent keys if alerts or rollups wait for them, and make little history late."""

from dataclasses import replace

import pytest

from fluvial import AlertRule, Declaration, Pipeline, Session, Silence, Sum, Threshold, Tumbling
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.transport.messages import PlainRecord
from fluvial.pipelines.operators.windows.silent_keys import SilentKeys
from fluvial.pipelines.shipped import SENSOR_HOUR, SENSOR_MINUTE, SITE_DAY
from support.engine import to_list
from support.stages import Stages, fetch, tick

TOPIC = "iot.readings"
START = 1_767_225_600_000
HOT = AlertRule("hot", "sensor_minute", Threshold(above=90.0), "max")
TOTAL = Pipeline(SENSOR_HOUR, key=(), window=Tumbling(HOUR_MS), aggregates={"n": Sum("count")}, table="total")


class Live:
    """A partition with a ticker and a worker. Times are seconds after `START`."""

    def __init__(self, *rules, pipelines=(SENSOR_MINUTE, SENSOR_HOUR, SITE_DAY)):
        self.stages = Stages(Declaration(pipelines, alerts=rules))
        self.stage = self.stages.new(TOPIC)
        self.silent_keys = SilentKeys(self.stage)
        self.now = 0
        self.log, self.alerts, self.ticks = [], [], []
        self.append([tick(START)])

    def append(self, records):
        first = len(self.log)
        self.log += [record._replace(timestamp=START + 1000 * self.now) for record in records]
        output = self.stage.process(fetch(self.stage, self.log, first))
        self.alerts += [(self.now, state) for alerts in output.alerts for state in to_list(alerts["state"])]

    def send(self, *seconds, value=20.0, sensor="s", metric="m"):
        reading = {"sensor_id": sensor, "metric": metric, "site": "x", "value": value}
        self.append(self.stages.log_of(TOPIC, [reading | {"event_time": START + 1000 * at} for at in seconds]))

    def wait_until(self, second):
        while self.now < second:
            self.now = min(self.now + (10 if second - self.now <= 600 else 600), second)
            self.append([tick(START + 1000 * self.now)])
            if ticks := self.silent_keys.closing_ticks(MINUTE_MS) + self.silent_keys.overtaken_ticks():
                self.ticks += [(self.now, one.key, (int(one.headers[0][1]) - START) // 1000) for one in ticks]
                self.append([PlainRecord(0, 0, one.key, None, one.headers) for one in ticks])


def test_alarming_last_reading_raises_its_alert_within_minutes():
    live = Live(HOT)
    live.send(0)
    live.wait_until(10)
    live.send(10, value=99.0)

    live.wait_until(600)
    live.wait_until(2 * 3_600)

    assert live.alerts == [(180, "firing")]
    assert live.ticks == [(180, b"s", 120)]


def test_alert_on_a_day_of_a_failed_device_is_raised_minutes_after_its_end():
    live = Live(replace(HOT, pipeline="site_day"))
    live.send(0, value=99.0)

    live.wait_until(86_400 + 600)

    assert live.alerts == [(86_400 + 120, "firing")]


def test_buffer_of_a_device_that_was_offline_is_late_only_in_the_window_that_was_closed():
    live = Live(HOT)
    live.send(0)
    live.wait_until(3 * 3_600)
    assert len(live.ticks) == 1

    live.send(*range(10, 3 * 3_600, 10))

    late = {pipeline: outcomes["late"] for pipeline, outcomes in live.stage.ledger().items()}
    assert late == {"sensor_minute": 5, "sensor_hour": 0, "site_day": 0}


def test_upload_of_old_history_with_pauses_is_not_late():
    live = Live(HOT)
    for first in range(-86_400, -80_000, 500):
        live.send(*range(first, first + 500, 10))
        live.wait_until(live.now + 60)

    assert live.ticks == []


def test_tick_does_not_overtake_another_metric_of_the_sensor():
    live = Live(HOT)
    live.send(0, metric="live")
    for first in range(-86_400, -80_000, 500):
        live.send(*range(first, first + 500, 10), metric="history")
        live.wait_until(live.now + 60)

    assert live.ticks == []


def test_failed_metric_of_a_working_sensor_is_closed_without_making_the_other_late():
    live = Live(HOT)
    live.send(0, metric="failed", value=99.0)
    while live.now < 600:
        live.send(live.now, metric="working")
        live.wait_until(live.now + 10)

    assert live.alerts == [(180, "firing")]
    assert live.stage.ledger()["sensor_minute"]["late"] == 0


def test_fast_clock_of_another_device_closes_nothing():
    live = Live(HOT)
    live.send(0)
    live.send(290, sensor="fast")

    live.wait_until(170)

    assert live.ticks == []


def test_history_without_a_ticker_gets_no_ticks():
    live = Live(HOT)
    live.now = 86_400
    live.send(0)
    live.send(6_000, sensor="other")

    assert live.silent_keys.closing_ticks(MINUTE_MS) == []


@pytest.mark.parametrize(
    "rules",
    [
        (),
        (replace(HOT, where=(("sensor_id", "other-*"),)),),
        (AlertRule("silent", "sensor_minute", Silence(HOUR_MS)),),
    ],
    ids=["no rule", "other keys", "silence"],
)
def test_no_ticks_unless_something_waits_for_a_window(rules):
    live = Live(*rules)
    live.send(0)
    for live.now in (600, 90_000):
        live.wait_until(live.now + 10)

    assert live.ticks == []


def test_no_ticks_if_they_could_make_a_pipeline_drop_events():
    live = Live(HOT, pipelines=(SENSOR_MINUTE, replace(SENSOR_HOUR, late="drop")))
    live.send(0)

    live.wait_until(600)

    assert live.ticks == []


def test_silent_device_holds_a_rollup_back_for_minutes_only():
    live = Live(pipelines=(TOTAL,))
    live.send(0)

    live.wait_until(3_800)

    assert live.ticks == [(3_720, b"s", 3_660)]


def test_window_that_a_rollup_has_passed_is_closed_when_its_upload_pauses():
    live = Live(pipelines=(TOTAL,))
    live.send(0, metric="current")
    for second in range(-7_200, -6_900, 100):
        live.send(second)
        live.wait_until(live.now + 10)

    live.wait_until(200)

    assert live.ticks == [(40, b"s", -3_540)]


def test_paused_upload_waits_for_another_metric_that_is_further_behind():
    live = Live(pipelines=(TOTAL,))
    live.send(-7_200)
    for second in range(-86_400, -86_000, 100):
        live.send(second, metric="history")
        live.wait_until(live.now + 10)

    assert live.ticks == []


def test_bounded_run_leaves_the_windows_open_that_a_rollup_waits_for():
    live = Live(pipelines=(TOTAL,))
    live.send(0, sensor="awaited")
    live.send(9_000 - 86_400, sensor="overtaken")
    live.append([tick(START + 5 * HOUR_MS)])

    assert [one.key for one in live.silent_keys.last_ticks()] == [b"overtaken"]


def test_session_of_a_silent_key_is_closed():
    visits = Pipeline(TOPIC, key="sensor_id", window=Session(5 * MINUTE_MS), table="visits")
    live = Live(AlertRule("long", "visits", Threshold(above=1.0), "count"), pipelines=(visits,))
    live.send(0)
    live.wait_until(30)
    live.send(30)

    live.wait_until(600)

    assert live.alerts == [(450, "firing")]
