"""Pipelines per site and for the whole fleet are added to a running deployment, and all tables equal SQL."""

import json

import pyarrow.csv
import pytest

from fluvial.base.cassandra import connected
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment, stop
from support.deployment import separate_deployment
from support.pipeline_sql import table_sql
from support.real_data import microclimate
from support.settings import configured
from support.sql import differences, query
from support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.integration]

RUNNING = """
from datetime import timedelta
from fluvial import Declaration, Pipeline, Tumbling

HOUR, DAY = Tumbling(timedelta(hours=1)), Tumbling(timedelta(days=1))
NUMBERS = {"value": "value", "aggregates": ("count", "sum", "mean", "min", "max")}
SENSOR = Pipeline("iot.readings", key=("sensor_id", "metric"), window=HOUR, table="sensor", **NUMBERS)
DECLARATION = Declaration(SENSOR)
"""
ADDED = """
SITE = Pipeline("iot.readings", key=("site", "metric"), window=HOUR, table="site", **NUMBERS)
FLEET = Pipeline(
    "iot.readings", where=lambda e: e["metric"] == "ambient_temperature", key=(), window=HOUR, table="fleet", **NUMBERS
)
ROLLUP = Pipeline(SENSOR, key="metric", window=DAY, value="count", aggregates=("count", "sum"), table="rollup")
DECLARATION = Declaration((SENSOR, SITE, FLEET, ROLLUP))
"""
MEASURES = ("ambient_temperature", "relative_humidity")
READINGS = f"""
    SELECT DISTINCT site AS sensor_id, if(site < 'arc1048', 'east', 'west') AS site, metric, value,
        epoch_ms(date_time) AS event_time
    FROM (UNPIVOT (SELECT site, date_time, {", ".join(MEASURES)} FROM file) ON {", ".join(MEASURES)} INTO NAME metric VALUE value)
    ORDER BY event_time, sensor_id, metric
"""


@pytest.fixture
def settings(cluster_settings, tmp_path):
    (tmp_path / "declaration.py").write_text(RUNNING)
    worker = {"shipped": False, "declarations": str(tmp_path / "declaration.py"), "checkpoint_seconds": 1.0}
    with separate_deployment(cluster_settings, "added") as own:
        yield configured(own, worker=worker)


@pytest.mark.trial
def test_all_tables_equal_sql(settings, tmp_path):
    commands = Commands(environment(settings), tmp_path)
    events = query(READINGS, file=pyarrow.csv.read_csv(microclimate()))
    (tmp_path / "events.ndjson").write_text("".join(json.dumps(event) + "\n" for event in [*events, *events[-50:]]))
    commands.run("init")

    with commands.started("run") as running:
        # The history follows ticks of the present.
        until(lambda: any(line.ticks for line in read_ledger(settings, load_catalog(settings))), 180, "a tick is read")
        commands.run("import", "iot.readings", "events.ndjson", "--complete")
        until(
            lambda: sum(line.aggregated for line in read_ledger(settings, load_catalog(settings))) == len(events), 180
        )
        stop(running)

    (tmp_path / "declaration.py").write_text(RUNNING + ADDED)
    commands.run("init")
    pipelines = {p.name: p for p in load_catalog(settings).declarations[0].pipelines}
    statements = {name: table_sql(pipelines[name], "FROM events") for name in ("sensor", "site")}
    statements["fleet"] = table_sql(pipelines["fleet"], "FROM events WHERE metric = 'ambient_temperature'")
    statements["rollup"] = table_sql(pipelines["rollup"], statements["sensor"], "window_start")
    expected = {name: query(statement, events=events) for name, statement in statements.items()}

    with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:

        def final_rows(table):
            return [row._asdict() for row in session.execute(f"SELECT * FROM {table}") if row.final]

        with commands.started("run") as running:
            for name, rows in expected.items():
                until(lambda name=name, rows=rows: len(final_rows(name)) >= len(rows), 240, f"{name} is complete")
                assert differences(pipelines[name].key, final_rows(name), rows) == []
            stop(running)

    commands.run("audit", "--recompute")
    commands.run("doctor")
    first = min(row["window_start"] for row in expected["fleet"])
    span = ("--from", "2019-01-01", "--to", "2021-01-01")
    printed = commands.run("query", "fleet", *span, "--format", "json", "--order", "oldest").out.splitlines()
    assert len(printed) == len(expected["fleet"])
    assert json.loads(printed[0])["count"] == next(r["count"] for r in expected["fleet"] if r["window_start"] == first)
    assert len(commands.run("series", "fleet", "--format", "json").out.splitlines()) == 1
    for name in ("fleet", "rollup"):
        assert f"{len(expected[name]):,}  rows are unchanged" in commands.run("replay", name, *span, "--dry-run").out
