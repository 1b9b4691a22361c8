"""This version continues deployments of releases whose only copy of their history is their state, and restores their backups."""

import json
import random
import re
import shutil
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

import pyarrow as pa
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.messages import write_records
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.stream_apps.checkpoints.format import Manifest, encode_manifest
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic, manifest_key
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.horizons import set_horizon
from support.old_releases import RELEASE_0_4, RELEASE_0_5, extract_release, started_release
from support.settings import configured
from support.upgrade_steps import follow_upgrade_steps
from support.view_deployments import ViewDeployment
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOW = datetime.now(UTC).replace(microsecond=0)
METERS = [f"{number:x}" for number in random.Random(1).sample(range(1 << 40), 24)]
# So many that each partition has files.
MANY_READINGS = 8_000
SQL = """
CREATE TABLE readings (
    meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power BIGINT CHECK (power >= 0), unit VARCHAR NOT NULL DEFAULT 'W'
) WITH (key = 'meter', time = 't', identity = 'meter, t', retention = '1000 days');
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, amperes BIGINT NOT NULL DEFAULT 16 CHECK (amperes > 0));

CREATE MATERIALIZED VIEW totals AS SELECT unit, count(*) AS n, sum(power) AS power FROM readings GROUP BY unit;
CREATE MATERIALIZED VIEW daily AS SELECT meter, date_trunc('day', t) AS began, median(power) AS power FROM readings GROUP BY ALL;
CREATE MATERIALIZED VIEW idle AS SELECT meter, t FROM readings WHERE power = 0;
CREATE MATERIALIZED VIEW idle_days AS SELECT meter, t::DATE AS day FROM readings WHERE power = 0;
CREATE MATERIALIZED VIEW fuses AS SELECT label_fuse(amperes) AS fuse, count(*) AS n FROM meters GROUP BY ALL;
"""
FUNCTIONS = """
import math

import fluvial

UNITS = {"current": "A"}


class Steps:
    size = 10

    def round_up(self, number):
        return math.ceil(number / self.size) * self.size


STEPS = Steps()


def add_unit(number, separator=" "):
    return f"{number}{separator}{UNITS['current']}"


@fluvial.function
def label_fuse(amperes: int) -> str:
    return add_unit(STEPS.round_up(amperes))
"""


@contextmanager
def deployed_by_release(release, cluster_settings, folder, partitions, parallelism=None):
    """Provide a deployment that a release has provisioned, and the function that runs the commands of that release."""
    (folder / "views.sql").write_text(SQL)
    (folder / "fuses.py").write_text(FUNCTIONS)
    declarations = f"{folder / 'views.sql'},{folder / 'fuses.py'}"
    cluster = configured(
        cluster_settings,
        kafka={"partitions": partitions},
        storage={"url": str(folder / "storage")},
        worker={"declarations": declarations, "shipped": False, "parallelism": parallelism},
    )
    with separate_deployment(cluster, "upgrade") as settings:
        # Tables only get four partitions if that default is set explicitly.
        commands = Commands(environment(settings, FLUVIAL_KAFKA__PARTITIONS=str(partitions)), folder)
        release.run(commands, "init")
        with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
            yield ViewDeployment(settings, commands, session), partial(release.run, commands)


@pytest.fixture(params=[1, 4])
def deployment_of_0_4(request, cluster_settings, tmp_path, tmp_path_factory):
    with (
        started_release(extract_release(RELEASE_0_4, tmp_path_factory)) as release,
        deployed_by_release(release, cluster_settings, tmp_path, partitions=request.param) as deployment,
    ):
        yield deployment


@pytest.fixture
def deployment_of_0_5(cluster_settings, tmp_path, tmp_path_factory):
    with (
        started_release(extract_release(RELEASE_0_5, tmp_path_factory)) as release,
        deployed_by_release(release, cluster_settings, tmp_path, partitions=2, parallelism=3) as deployment,
    ):
        yield deployment


def list_readings(age_days, count):
    first_time = NOW - timedelta(days=age_days)
    return [
        {"meter": METERS[number % len(METERS)], "t": first_time + timedelta(seconds=number), "power": age_days * number}
        for number in range(count)
    ]


def import_rows(run, views, table, rows, defaults):
    (views.commands.folder / "rows.ndjson").write_text("\n".join(json.dumps(row, default=str) for row in rows))
    run("import", table, "rows.ndjson")
    views.reference.add_records(table, pa.Table.from_pylist([defaults | row for row in rows]))


def assert_readings(run, count):
    assert f"<{count}>" in str(run("sql", "SELECT '<' || count(*) || '>' FROM readings"))


def assert_newer_checkpoint_stops_both(views, run_old):
    kafka = views.settings.kafka
    topic = kafka.topic(checkpoint_topic(views.settings.worker.group))
    place = StateId(views.catalog.tables["readings"].topic, 0, 0)
    key = manifest_key(place, "successor", 0)
    manifest = encode_manifest(Manifest(0, {"format": 99}, {}))
    progress = GroupProgress(kafka)
    views.publish("readings", list_readings(2, 1))
    with views.commands.started("worker", FLUVIAL_WORKER__CHECKPOINT_SECONDS="1") as worker:
        until(lambda: not progress.lag(views.settings.worker.group, [place.topic]), 180, "the worker runs")
        write_records(kafka, topic, {key.decode(): manifest}, 0)
        views.publish("readings", list_readings(1, 1))
        assert worker.wait(180) == 1
    [worker_log] = views.commands.folder.glob("fluvial-worker-*.log")
    assert "written by a newer release" in worker_log.read_text()

    # 0.4 stops even earlier at a rebuilt view with state or with microseconds in its ids, whose plan it does not know.
    assert "totals has changed" in run_old("run", "--until-caught-up", "--pipelines", "totals", code=1)
    for command in (["apply", "--yes"], ["run", "--until-caught-up", "--pipelines", "idle_days"]):
        assert "written by a newer release" in views.commands.run(*command, code=1).err
        assert "not enough values to unpack" in run_old(*command, code=1)
    last_values = {record.key: record.value for record in read_topic(kafka, topic, {0: (0, None)})}
    assert last_values[key] == manifest


def store_history(views, run_old):
    """Let the old release process all events, of which the oldest expire."""
    readings = list_readings(90, 100) + list_readings(70, 100) + list_readings(10, MANY_READINGS)
    import_rows(run_old, views, "readings", readings, {"unit": "W"})
    import_rows(run_old, views, "meters", [{"meter": meter} for meter in METERS], {"amperes": 16})
    set_horizon(views, "readings", timedelta(days=80))
    run_old("run", "--until-caught-up")
    assert_readings(run_old, 100 + MANY_READINGS)


def lose_state(views):
    delete_checkpoints(views.settings, list(read_deployed_catalog(views.settings, views.catalog).plans()))
    shutil.rmtree(views.settings.storage.url)


@pytest.mark.trial
def test_deployment_of_0_4_continues_without_a_rebuild_and_its_backup_is_restored(deployment_of_0_4, tmp_path):
    views, run_old = deployment_of_0_4
    run = views.commands.run
    store_history(views, run_old)
    run_old("storage", "backup", "backup")
    assert list(tmp_path.glob("backup/tables/readings/*/*.parquet"))
    views.expire(list(views.catalog.plans()))
    views.expire([views.catalog.results["daily"].result_topic])  # now only Cassandra has its frozen rows

    first_check, *_, last_check = follow_upgrade_steps(views.commands, replace_services=views.catch_up)
    assert "No changes" in first_check
    for finding in ("the checkpoints of fuses do not cover", "the frozen rows of daily are not saved"):
        assert finding in first_check
        assert finding not in last_check
    # Late events for rows that are not frozen yet, and repetitions of stored events.
    import_rows(run, views, "readings", list_readings(70, 150) + list_readings(5, 50), {"unit": "W"})
    views.publish("meters", [{"meter": METERS[0], "amperes": 32}])
    set_horizon(views, "readings", timedelta(days=60))
    views.catch_up()
    assert views.differences() == {}
    assert_readings(run, MANY_READINGS + 50)
    assert "No changes" in run("plan").out
    assert read_deployment(views.settings).rebuilds == {}

    shutil.copytree(tmp_path / "backup", tmp_path / "renewed")
    assert "The backup is complete" in run("storage", "backup", "renewed").out

    lose_state(views)
    run("storage", "restore", "backup", "--yes")
    assert views.differences() == {}
    assert_readings(run, MANY_READINGS + 50)

    if views.settings.kafka.partitions == 1:
        assert_newer_checkpoint_stops_both(views, run_old)


def test_deployment_of_0_5_continues_in_its_tasks_with_its_snapshot_and_its_backup(deployment_of_0_5, tmp_path):
    views, run_old = deployment_of_0_5
    run = views.commands.run
    declare = (tmp_path / "views.sql").write_text
    store_history(views, run_old)
    catalog = read_deployed_catalog(views.settings, views.catalog)
    assert read_deployment(views.settings).division.tasks == 3
    run_old("storage", "backup", "backup")
    event_topics = [table.topic for table in catalog.tables.values()]
    views.expire([*event_topics, *catalog.plans(), *(view.result_topic for view in catalog.views)])
    # A mistake, which this version must be able to undo.
    mistaken_sql = re.sub(r"CREATE MATERIALIZED VIEW (totals|daily) .*", "", SQL)
    declare(mistaken_sql)
    snapshot_id = run_old("apply", "--drop-removed", "--yes").partition("--snapshot ")[2].split()[0]
    old_rebuilds = read_deployment(views.settings).rebuilds

    # Both versions take over from each other.
    assert "No changes" in run("plan").out
    for number, run_services in enumerate((run, run_old)):
        import_rows(run_services, views, "readings", list_readings(5 + number, 50), {"unit": "W"})
        import_rows(run_services, views, "meters", [{"meter": METERS[number], "amperes": 32}], {})
        set_horizon(views, "readings", timedelta(days=60))
        run_services("run", "--until-caught-up")
        assert views.differences("idle,idle_days,fuses") == {}
        assert_readings(run_services, MANY_READINGS + 50 * (number + 1))

    first_check, *_ = follow_upgrade_steps(views.commands, replace_services=views.catch_up)
    assert "No changes" in first_check
    assert read_deployment(views.settings).rebuilds == old_rebuilds

    # The steps have written nothing that 0.5 cannot read.
    run_old("run", "--until-caught-up")
    assert "No changes" in run_old("plan")

    declare(SQL)
    run("storage", "restore", "--snapshot", snapshot_id, "--yes")
    assert views.differences() == {}

    lose_state(views)
    run("storage", "restore", "backup", "--yes")
    assert views.differences() == {}
    assert_readings(run, MANY_READINGS + 100)
    assert read_deployment(views.settings).division.tasks == 3
