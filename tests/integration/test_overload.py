"""With a tenth of a core, `fluvial run` is late, but it keeps running and misses no row or alert."""

import random
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from support.throttling import throttled
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
SQL = """
CREATE TABLE trucks (truck INTEGER PRIMARY KEY, max_speed INTEGER);
CREATE TABLE positions (truck INTEGER NOT NULL, event_time TIMESTAMPTZ NOT NULL, speed INTEGER)
WITH (key = 'truck', time = 'event_time');
CREATE MATERIALIZED VIEW moving AS SELECT * FROM positions WHERE speed > 0;
CREATE MATERIALIZED VIEW speeds AS SELECT truck, median(speed) AS typical FROM moving GROUP BY ALL;
CREATE MATERIALIZED VIEW speeding WITH (alert = true, key = 'truck') AS
SELECT truck, typical FROM speeds JOIN trucks USING (truck) WHERE typical > max_speed;
"""
# One of its batches needs a second of CPU time, which takes much longer than a stall may.
EXPENSIVE_RUN = """
import runpy, time
from fluvial.stream_apps.worker.batches.path import BatchPath
parse = BatchPath.parse
def parse_slowly(path, batch):
    records = parse(path, batch)
    if len(records) > 100 and batch.partition == 0 and not hasattr(path, "was_slow"):
        path.was_slow = True
        end = time.thread_time() + 1
        while time.thread_time() < end:
            pass
    return records
BatchPath.parse = parse_slowly
runpy.run_module("fluvial", run_name="__main__")
"""
STALL_SECONDS = 6


@pytest.mark.trial
def test_run_with_a_tenth_of_a_core_is_only_late(cluster_settings, tmp_path):
    rng = random.Random(1)
    positions = [
        {"truck": rng.randrange(50), "event_time": NOON + timedelta(seconds=second), "speed": rng.randrange(100)}
        for second in range(2_000)
    ]
    with (
        deployed_views(cluster_settings, tmp_path, SQL) as views,
        views.commands.started(
            "-c", EXPENSIVE_RUN, "run", program=Path(sys.executable), FLUVIAL_WORKER__STALL_SECONDS=str(STALL_SECONDS)
        ) as process,
    ):
        [log] = tmp_path.glob("*.log")

        def wait_until(condition):
            until(lambda: process.poll() is not None or condition(), 600)
            assert process.poll() is None, log.read_text()

        def read_alerts():
            return [tuple(row) for row in views.session.execute("SELECT key, state FROM alerts")]

        views.publish("trucks", [{"truck": 7, "max_speed": 1}, {"truck": 8, "max_speed": 100}])
        views.publish("positions", [positions.pop() | {"truck": 8, "speed": 1}])
        wait_until(lambda: len(views.read("speeds")))
        with throttled(process):
            views.publish("positions", positions)
            wait_until(lambda: len(views.read("speeding")))
            views.publish("trucks", [{"truck": 7, "max_speed": 100}])
            wait_until(lambda: read_alerts() == [("7", "resolved")])
            wait_until(lambda: not views.differences())
        process.terminate()
        assert process.wait(600) == 0, log.read_text()
