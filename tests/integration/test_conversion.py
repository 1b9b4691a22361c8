"""`fluvial apply` turns the pipelines of release 0.6 into views, although Kafka has deleted most of their events."""

import json
import re
import shutil
import subprocess
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count

import pyarrow as pa
import pytest
from confluent_kafka import TopicPartition

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import admin_client
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.monitoring.incomplete import find_incomplete_views
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support import old_releases
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.old_releases import RELEASE_0_6, install_release, started_release
from support.settings import configured
from support.trials.upgrade import old_environment
from support.view_deployments import ViewDeployment

pytestmark = [pytest.mark.integration, pytest.mark.extended]

START = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(hours=3)
METERS = ["cellar", "kitchen", "roof"]
PIPELINES = """
from fluvial import *

PULSES = Topic("pulses", "fluvial.iot.SensorReading", key="sensor_id", identity=("sequence",))
METERS = Lookup("meters", key="sensor_id", fields={"building": "string"})
TOTALS = {"pulses": Count(), "total": Sum("value")}
STATISTICS = {"mean": Mean("value"), "spread": StdDev("value"), "peak": Max("value"), "last": Last("value")}
LEADERS = {"leader": MaxBy("sensor_id", by="value"), "leaders": Top("sensor_id", 2, by=Sum("value")), "first": First("value")}

DECLARATION = Declaration(
    (
        Pipeline(PULSES, key="sensor_id", window=Tumbling(60_000), aggregates=TOTALS | STATISTICS, table="pulse_minute"),
        Pipeline(PULSES, key="metric", window=Tumbling(60_000), aggregates=TOTALS | LEADERS, table="metric_minute"),
        Pipeline(PULSES, join=METERS, key="building", window=Session(600_000), aggregates=TOTALS, table="building_runs"),
    ),
    alerts=(AlertRule("high", "pulse_minute", Threshold(above=1000.0), "peak"),),
)
"""
# The view of the hours reads the events, because it merges means. But their pipeline has only got the final steps.
ROLLUP = """
STEPWISE = TOTALS | {"mean": Mean("value")}
STEPS = Pipeline(PULSES, key="sensor_id", window=Tumbling(5_000), aggregates=STEPWISE, table="pulse_steps")
HOURLY = {"pulses": Sum("pulses"), "mean": Mean("mean")}
HOURS = Pipeline(STEPS, key="sensor_id", window=Tumbling(3_600_000), aggregates=HOURLY, table="pulse_hour")
DECLARATION = Declaration((*DECLARATION.pipelines, STEPS, HOURS), alerts=DECLARATION.alerts)
"""
SQL = "CREATE MATERIALIZED VIEW pulse_counts AS SELECT sensor_id, count(*) AS n FROM pulses GROUP BY ALL;"
# The old release and the views estimate these, each within 1 %.
QUANTILES = ("p50", "p95", "p99")
# In a row whose events are gone, these keep the values that they had at the conversion.
KEPT_COLUMNS = (*QUANTILES, "distinct", "authors", "leader", "leaders", "leaders_values")


@contextmanager
def deployed_pipelines(cluster_settings, folder, *, shipped=False, pipelines=PIPELINES, sql="", **worker):
    """Provide a deployment that release 0.6 has provisioned, and the function that runs the commands of that release."""
    (folder / "pulses.py").write_text(pipelines)
    (folder / "views.sql").write_text(sql)
    declarations = ",".join(str(folder / name) for name in ["pulses.py", *(["views.sql"] if sql else [])])
    cluster = configured(
        cluster_settings,
        kafka={"partitions": 2},
        storage={"url": str(folder / "storage")},
        worker={"declarations": declarations, "shipped": shipped, **worker},
    )
    with started_release(install_release(RELEASE_0_6)) as release, separate_deployment(cluster, "convert") as settings:
        commands = Commands(environment(settings), folder)
        run_old = partial(release.run, commands)
        run_old("init")
        with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
            views = ViewDeployment(settings, commands, session)
            for meter, building in zip(METERS, ("north", "north", "south"), strict=True):
                run_old("lookups", "set", "meters", meter, f"building={building}", "--valid-from", "1970-01-01T00:00Z")
                version = {"sensor_id": meter, "building": building, "valid_from": datetime.fromtimestamp(0, UTC)}
                views.reference.add_records("meters", pa.Table.from_pylist([version | {"deleted": False}]))
            yield views, run_old


def publish_readings(views, table, seconds, offset=0, meters=METERS):
    """Each meter has a reading at some seconds after the start. That on the roof is always too high.

    No two have the same time, because the old release has ordered such events by their arrival.
    """
    rows = [
        {
            "sensor_id": meter,
            "site": "" if meter == "cellar" else "home",
            "metric": "power",
            "event_time": START + timedelta(seconds=second, milliseconds=offset + METERS.index(meter)),
            "value": (second * 7 % 23) + 0.5 + 2000 * (meter == "roof"),
            "unit": "W",
            "sequence": second * 1000 + offset,
        }
        for second in seconds
        for meter in meters
    ]
    views.publish(table, rows)


def publish_posts(views, seconds):
    rows = [
        {
            "post_id": f"post-{second}",
            "author_id": f"author-{second % 7}",
            "network": "mastodon",
            "event_time": START + timedelta(seconds=second),
            "text": "hello",
            "hashtags": ["kyiv", "lyon"][: second // 3 % 3],
        }
        for second in seconds
    ]
    views.publish("social_posts", rows)


def publish_all(views, seconds):
    if "pulses" in views.catalog.tables:
        publish_readings(views, "pulses", seconds)
    if "iot_readings" in views.catalog.tables:
        publish_readings(views, "iot_readings", seconds)
        publish_posts(views, seconds)


@contextmanager
def expiring_earlier_events(views):
    """When the block has ended, do what retention does to the events that were published before it."""
    logs = read_logs(views.settings, [table.topic for table in views.catalog.tables.values() if not table.primary_key])
    yield
    ends = [TopicPartition(topic, *end) for topic, log in logs.items() for end in enumerate(log.end_offsets)]
    admin = admin_client(views.settings.kafka)
    for deletion in admin.delete_records(ends).values():
        deletion.result(60)


def load_deployed(views):
    return read_deployed_catalog(views.settings, load_applied_catalog(views.settings))


def read_cql(views, table):
    return [row._asdict() for row in views.session.execute(f"SELECT * FROM {table}")]


def read_sql(views, query):
    return list(map(json.loads, views.commands.run("sql", "--format", "json", query).out.splitlines()))


def compute_rows(views):
    """Return the rows of each view's query over all events that were ever published, by their keys and windows."""
    compared_views = [view for view in views.catalog.views if not view.declared.alert]
    return {view.name: index_rows(view, views.reference.compute(view.name)) for view in compared_views}


def index_rows(view, rows):
    names = [name for name in rows.column_names if name != "author_id"]  # a pseudonym
    identity = [name for name in names if name in (*view.key, "sensor_id", "metric", "window_start")]
    indexed = {tuple(map(row.get, identity)): row for row in rows.select(names).to_pylist()}
    assert len(indexed) == len(rows) > 0, view.name
    return indexed


def find_differences(views, converted_rows):
    """Compare all columns of each view with SQL. ``converted_rows`` are those of `compute_rows` when the old release stopped."""
    differences = {}
    for name, expected_rows in compute_rows(views).items():
        view = next(view for view in views.catalog.views if view.name == name)
        actual_rows = index_rows(view, views.read(name))
        for identity in expected_rows.keys() | actual_rows.keys():
            expected = expected_rows.get(identity, {})
            # Each window that had begun by then has lost events.
            expected |= {
                key: value for key, value in converted_rows[name].get(identity, {}).items() if key in KEPT_COLUMNS
            }
            approximate = {
                key: pytest.approx(value, rel=0.021 if key in QUANTILES else 1e-9)
                for key, value in expected.items()
                if isinstance(value, float) or key.endswith("_values")
            }
            if actual_rows.get(identity) != expected | approximate:
                actual = actual_rows.get(identity, {})
                unequal = [key for key in expected | actual if actual.get(key) != (expected | approximate).get(key)]
                differences[f"{name} {identity}"] = str([(key, expected.get(key), actual.get(key)) for key in unequal])
    return differences


def convert_with_failures(views, *options):
    """Let `fluvial apply` fail after each of its steps in turn. A repetition leaves out the steps that are recorded."""
    with views.commands.started("apply", *options, FLUVIAL_FAILPOINTS="conversion.after-step=kill@3") as killed:
        assert killed.wait(600) == -9
    for steps in count(1):
        failing = Commands(
            {**views.commands.environment, failpoints.VARIABLE: f"conversion.after-step=raise@{steps}"},
            views.commands.folder,
        )
        try:
            output = failing.run("apply", *options, code=None)
        finally:
            failpoints.arm({})
        if "Converted." in output.out:
            return
        assert "failpoint conversion.after-step" in output.err, output
        assert steps < 20


def test_rows_open_windows_lookups_and_alerts_continue_without_their_events(cluster_settings, tmp_path):
    with deployed_pipelines(cluster_settings, tmp_path, shipped=True) as (views, run_old):
        run = views.commands.run
        publish_all(views, range(0, 210, 3))
        # The fourth minute is open, and loses some of its events.
        with expiring_earlier_events(views):
            publish_all(views, range(210, 225, 3))
            run_old("run", "--until-caught-up")
        converted_rows = compute_rows(views)
        publish_all(views, range(225, 231, 3))  # producers need not stop
        old_minutes = read_cql(views, "sensor_minute")
        old_alerts = read_cql(views, "alerts")
        assert [(alert["key"], alert["state"]) for alert in old_alerts] == [("roof", "firing")]

        for command in ("init", "run --until-caught-up"):
            assert "`fluvial apply`" in run(*command.split(), code=1).err
        plan = run("plan").out
        assert "the rest of 6 open windows in p50, p95, p99" in plan, plan
        assert "nothing tells whether they repeat or precede deleted ones" in plan
        assert "NEEDS" not in plan
        assert "--accept-data-loss" in run("apply", "--yes", code=1).err
        assert read_cql(views, "sensor_minute") == old_minutes
        assert "Converted." in run("apply", "--accept-data-loss").out

        assert find_differences(views, converted_rows) == {}
        stored = sorted(
            (row["sensor_id"], row["count"], row["p95"], row["final"], row["source_offset"]) for row in old_minutes
        )
        history = read_sql(views, "SELECT sensor_id, count, p95, final, source_offset FROM sensor_minute_history")
        assert sorted(tuple(row.values()) for row in history) == stored
        assert sorted(views.read("sensor_minute")["p95"].to_pylist()) == sorted(row["p95"] for row in old_minutes)
        assert "No changes" in run("plan").out

        publish_all(views, range(231, 300, 3))
        publish_all(views, range(0, 225, 3))  # repetitions of deleted and of remaining events
        # Late events count in a window without a carried row, and after the deleted events.
        publish_readings(views, "pulses", [-120, 226], offset=500, meters=METERS[:2])
        views.catch_up()
        assert find_differences(views, converted_rows) == {}
        assert read_cql(views, "alerts") == old_alerts
        assert find_incomplete_views(views.settings, load_deployed(views).views) == ()

        run("erase", "--key", "sensor_id=roof", "--yes")
        for table in ("metric_minute", "metric_minute_history", "metric_minute_carried"):
            assert "roof" not in str(read_sql(views, f"FROM {table}"))
        # The rows of the deleted events keep the totals, which are also those of other meters.
        assert [row["pulses"] for row in read_cql(views, "metric_minute")].count(60) == 3


@pytest.mark.trial
def test_conversion_survives_a_failure_after_each_step_and_its_rows_are_in_backups(cluster_settings, tmp_path):
    with deployed_pipelines(cluster_settings, tmp_path) as (views, run_old):
        run = views.commands.run
        publish_all(views, range(0, 210, 3))
        with expiring_earlier_events(views):
            run_old("run", "--until-caught-up")
        converted_rows = compute_rows(views)
        convert_with_failures(views, "--accept-data-loss")
        assert find_differences(views, converted_rows) == {}
        assert [alert["state"] for alert in read_cql(views, "alerts")] == ["firing"]

        run("storage", "backup", "backup")
        catalog = load_deployed(views)
        views.expire([*catalog.table_topics, *catalog.plans()])
        delete_checkpoints(views.settings, list(catalog.plans()))
        shutil.rmtree(views.settings.storage.url)
        run("storage", "restore", "backup", "--yes")
        publish_all(views, range(210, 270, 3))
        views.catch_up()
        assert find_differences(views, converted_rows) == {}

        run("apply", "--yes", "--rebuild", "pulse_minute")
        assert find_differences(views, converted_rows) == {}
        assert find_incomplete_views(views.settings, load_deployed(views).views) == ()

        run("erase", "--key", "sensor_id=cellar", "--yes")
        views.catch_up()
        for table in ("pulse_minute", "pulse_minute_history", "pulse_minute_carried"):
            assert read_sql(views, f"SELECT count(*) AS n FROM {table} WHERE sensor_id = 'cellar'") == [{"n": 0}]


@pytest.mark.trial
def test_rollup_continues_with_the_windows_that_were_open_in_its_source(cluster_settings, tmp_path):
    with deployed_pipelines(cluster_settings, tmp_path, pipelines=PIPELINES + ROLLUP) as (views, run_old):
        publish_all(views, range(0, 90, 3))
        run_old("run", "--until-caught-up")  # so its checkpoints tell the times of these events from those of the next
        with expiring_earlier_events(views):
            publish_all(views, range(90, 225, 3))
            run_old("run", "--until-caught-up")
        output = views.commands.run("apply", "--accept-data-loss").out
        assert "pulse_hour_carried" in output
        assert "the open windows of its source" not in output
        assert "the rest of 3 open windows in mean" in output  # no column has its weight
        assert views.read("pulse_hour")["pulses"].to_pylist() == [75] * len(METERS)


@pytest.mark.trial
@pytest.mark.parametrize("keeper", ["archive", "table"])
def test_nothing_is_carried_if_an_archive_or_a_stored_table_has_the_events(cluster_settings, tmp_path, keeper):
    options = {"archive": str(tmp_path / "archive")} if keeper == "archive" else {"sql": SQL}
    with deployed_pipelines(cluster_settings, tmp_path, **options) as (views, run_old):
        publish_all(views, range(0, 210, 3))
        with expiring_earlier_events(views):
            run_old("run", "--until-caught-up")
            if keeper == "archive":
                run_old("archive", "pulses", "--to", options["archive"])
        publish_all(views, range(210, 270, 3))
        assert "_carried" not in views.commands.run("apply", "--yes").out
        views.catch_up()
        assert views.differences() == {}
        assert not read_logs(views.settings, [views.settings.kafka.topic("fluvial.building_runs.repartition")])


@pytest.mark.trial
def test_outdated_rows_are_refused_and_a_pipeline_without_a_view_is_converted_later(cluster_settings, tmp_path):
    with deployed_pipelines(cluster_settings, tmp_path) as (views, run_old):
        run = views.commands.run
        publish_all(views, range(0, 210, 3))
        with expiring_earlier_events(views):
            run_old("run", "--until-caught-up")
        converted_rows = compute_rows(views)
        old_runs = read_cql(views, "building_runs")
        # As if the workers had been stopped before they wrote the newest state of an open window.
        views.session.execute(
            "UPDATE pulse_minute SET source_offset = 1 WHERE sensor_id = 'roof' AND day = %s AND window_start = %s",
            ((START + timedelta(minutes=3)).date(), START + timedelta(minutes=3)),
        )
        assert "run its `fluvial run --until-caught-up`" in run("apply", "--accept-data-loss", code=1).err

        declare = (tmp_path / "pulses.py").write_text
        declare(re.sub(r".*building_runs.*\n", "", PIPELINES))
        assert "the state of its open windows" in run("apply", "--incomplete", "--yes", code=1).out
        run("apply", "--incomplete", "--accept-data-loss")
        assert read_cql(views, "building_runs") == old_runs

        declare(PIPELINES)
        assert "Converted." in run("apply", "--accept-data-loss").out
        assert find_differences(views, converted_rows) == {}


@pytest.mark.trial
@pytest.mark.parametrize("minor", range(1, 6), ids="0.{}".format)
def test_shipped_results_of_earlier_releases_continue_without_their_events(cluster_settings, tmp_path, minor):
    program = install_release(getattr(old_releases, f"RELEASE_0_{minor}")).with_name("fluvial")
    cluster = configured(cluster_settings, kafka={"partitions": 2}, cassandra={"bulk_load": False})
    with separate_deployment(cluster, "convert") as settings:
        run_old = partial(subprocess.run, env=old_environment(settings), cwd=tmp_path, check=True)
        run_old([program, "init", "--quiet"])
        with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
            views = ViewDeployment(settings, Commands(environment(settings), tmp_path), session)
            publish_all(views, range(0, 210, 3))
            with expiring_earlier_events(views):
                publish_all(views, range(210, 225, 3))
                run_old([program, "run", "--until-caught-up"])
            converted_rows = compute_rows(views)
            publish_all(views, range(225, 300, 3))
            publish_all(views, range(0, 210, 9))  # repetitions
            assert "sensor_minute_carried" in views.commands.run("apply", "--accept-data-loss").out
            assert find_differences(views, converted_rows) == {}
