"""Commands read a view's table with too many tombstones, and the documented remedy lets other clients read it."""

import json
import time
from pathlib import Path

import pytest

from fluvial.base.cassandra import connected
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.settings import configured
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE MATERIALIZED VIEW visits WITH (key = 'sensor_id', time = 'window_start', bucket = 'day') AS
SELECT sensor_id, window_start, count(*) AS count FROM tumble(iot_readings, event_time, INTERVAL 10 MINUTE) GROUP BY ALL;
"""
START_MS = 1_772_409_600_000
QUERY = ("query", "visits", "m", "--from", "2026-03-02", "--to", "2026-03-03")


def test_commands_read_it_and_doctor_names_it(cluster_settings: Settings, tmp_path: Path) -> None:
    (tmp_path / "visits.sql").write_text(SQL)
    event = {"sensor_id": "m", "site": "x", "metric": "m", "value": 1.0, "event_time": START_MS}
    (tmp_path / "events.ndjson").write_text(json.dumps(event) + "\n")
    with separate_deployment(cluster_settings, "unreadable") as separate:
        worker = {"declarations": str(tmp_path / "visits.sql"), "shipped": False}
        settings = configured(separate, kafka={"partitions": 1}, worker=worker)
        commands = Commands(environment(settings), tmp_path)
        commands.run("init", "--quiet")
        commands.run("import", "iot.readings", "events.ndjson")
        commands.run("run", "--until-caught-up")
        rows = commands.run(*QUERY).out
        with connected(settings.cassandra, "write", keyspace=settings.cassandra.keyspace) as session:
            delete = session.prepare(
                "DELETE FROM visits USING TIMESTAMP 1 WHERE sensor_id = 'm' AND day = '2026-03-02' AND window_start IN ? "
                "AND fluvial_partition = 0 AND fluvial_id = 0"
            )
            for first in range(START_MS + 1, START_MS + 101_000, 1_000):
                session.execute(delete, [list(range(first, first + 1_000))])
            deleted_at = time.time()

            assert "a plain CQL scan of visits fails" in commands.run("doctor").out
            assert commands.run(*QUERY).out == rows
            commands.run("series", "--rebuild")
            commands.run("apply", "--rebuild", "visits", "--yes")

            until(lambda: time.time() > deleted_at + 1, 10)  # Cassandra dates tombstones in seconds
            session.execute("ALTER TABLE visits WITH gc_grace_seconds = 0", timeout=60)
            assert [tuple(row) for row in session.execute("SELECT count FROM visits")] == [(1,)]
            assert "plain CQL scan" not in commands.run("doctor").out
