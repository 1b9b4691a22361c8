"""This version continues deployments of releases whose only copy of their history is their state, and restores their backups."""

import json
import random
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count

import pyarrow as pa
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.versions import DEPLOYMENT_RECORD
from fluvial.base.query.views.bucket_index import BucketIndex
from fluvial.base.transport.deployment import open_worker_records, read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.messages import write_records
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic, manifest_key
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support.commands import Commands, environment, stop
from support.deployment import separate_deployment
from support.horizons import set_horizon
from support.newer_formats import encode_newer_manifest
from support.old_releases import RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, install_release, started_release
from support.settings import configured
from support.upgrade_steps import follow_upgrade_steps, list_edits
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
# Release 0.5 has planned all of them in another way.
FURTHER_SQL = """
CREATE MATERIALIZED VIEW loads AS
SELECT amperes, count(*) AS n, sum(power) AS power FROM readings JOIN meters USING (meter) GROUP BY ALL;
CREATE MATERIALIZED VIEW days AS SELECT meter, count(*) AS n FROM daily GROUP BY ALL;
CREATE MATERIALIZED VIEW strong AS SELECT meter, amperes FROM meters WHERE amperes > (SELECT avg(amperes) FROM meters);
CREATE MATERIALIZED VIEW overloaded WITH (alert = true, key = 'meter', value = 'amperes') AS
SELECT meter, amperes FROM meters WHERE amperes > 30;
"""
NEW_VIEW = "CREATE MATERIALIZED VIEW ratings AS SELECT amperes, count(*) AS n FROM meters GROUP BY ALL;"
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
NEWEST_FORMAT = f"format {DEPLOYMENT_RECORD.newest}"


@contextmanager
def deployed_by_release(release, cluster_settings, folder, partitions, parallelism=None, sql=SQL):
    """Provide a deployment that a release has provisioned, and the function that runs the commands of that release."""
    (folder / "views.sql").write_text(sql)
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
def deployment_of_0_4(request, cluster_settings, tmp_path):
    with (
        started_release(install_release(RELEASE_0_4)) as release,
        deployed_by_release(release, cluster_settings, tmp_path, partitions=request.param) as deployment,
    ):
        yield deployment


@pytest.fixture(
    params=[pytest.param(RELEASE_0_5, id="0.5", marks=pytest.mark.trial), pytest.param(RELEASE_0_6, id="0.6")]
)
def release(request):
    with started_release(install_release(request.param)) as release:
        yield release


@pytest.fixture
def deployment_in_tasks(release, cluster_settings, tmp_path):
    with deployed_by_release(release, cluster_settings, tmp_path, 2, parallelism=3) as deployment:
        yield deployment


def list_readings(age_days, length):
    first_time = NOW - timedelta(days=age_days)
    return [
        {"meter": METERS[number % len(METERS)], "t": first_time + timedelta(seconds=number), "power": age_days * number}
        for number in range(length)
    ]


def import_rows(run, views, table, rows, defaults):
    (views.commands.folder / "rows.ndjson").write_text("\n".join(json.dumps(row, default=str) for row in rows))
    run("import", table, "rows.ndjson")
    views.reference.add_records(table, pa.Table.from_pylist([defaults | row for row in rows]))


def assert_readings(run, row_count):
    assert f"<{row_count}>" in str(run("sql", "SELECT '<' || count(*) || '>' FROM readings"))


def assert_newer_checkpoint_stops_both(views, run_old):
    kafka = views.settings.kafka
    topic = kafka.topic(checkpoint_topic(views.settings.worker.group))
    place = StateId(views.catalog.tables["readings"].topic, 0, 0)
    key = manifest_key(place, "successor", 0)
    manifest = encode_newer_manifest()
    progress = GroupProgress(kafka)
    views.publish("readings", list_readings(2, 1))
    with views.commands.started("worker", FLUVIAL_WORKER__CHECKPOINT_SECONDS="1") as worker:
        until(lambda: not progress.lag(views.settings.worker.group, [place.topic]), 180, "the worker runs")
        write_records(kafka, topic, {key.decode(): manifest}, 0)
        views.publish("readings", list_readings(1, 1))
        assert worker.wait(180) == 1
    [worker_log] = views.commands.folder.glob("fluvial-worker-*.log")
    assert "written by a newer release" in worker_log.read_text()

    for command in ("apply --yes", "run --until-caught-up --only idle_days"):
        assert "written by a newer release" in views.commands.run(*command.split(), code=1).err
        assert NEWEST_FORMAT in run_old(*command.replace("--only", "--pipelines").split(), code=1)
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
    plans = read_deployed_catalog(views.settings, views.catalog).plans()
    delete_checkpoints(views.settings, list(plans))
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

    first_check, *_, last_check = follow_upgrade_steps(views.commands, start_services=views.catch_up)
    assert not list_edits(first_check)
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
    # The resize that adds routers gives the tables a new generation, but no view.
    deployment = read_deployment(views.settings)
    assert [view.name for view in views.catalog.views if deployment.raised_by(view.name)] == []

    shutil.copytree(tmp_path / "backup", tmp_path / "renewed")
    assert "The backup is complete" in run("storage", "backup", "renewed").out

    lose_state(views)
    run("storage", "restore", "backup", "--yes")
    if views.settings.kafka.partitions > 1:  # the mark was in a task topic, and the declared retention is longer
        set_horizon(views, "readings", timedelta(days=60))
        views.catch_up()
    assert views.differences() == {}
    assert_readings(run, MANY_READINGS + 50)

    if views.settings.kafka.partitions == 1:
        assert_newer_checkpoint_stops_both(views, run_old)


def test_deployment_continues_in_its_tasks_with_its_snapshot_and_its_backup(deployment_in_tasks, tmp_path):
    views, run_old = deployment_in_tasks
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
    # Release 0.6 has left this in deployments that began with an earlier one.
    open_worker_records(views.settings).write({"way-back": {"is_open": True}})

    first_check, *_ = follow_upgrade_steps(views.commands, start_services=views.catch_up)
    assert not list_edits(first_check)
    assert read_deployment(views.settings).rebuilds == old_rebuilds
    for command in ("worker", "sink", "apply --yes"):
        assert NEWEST_FORMAT in run_old(*command.split(), code=1)
    # The first meter was idle at the start of each batch of readings, and lookups skip the days between these.
    index = BucketIndex(views.session, views.settings.cassandra.keyspace, "idle")
    idle_days = [(NOW - timedelta(days=age_days)).date() for age_days in (90, 70, 10)]
    assert index.find_buckets([METERS[0]], idle_days[0], NOW.date()) == idle_days

    import_rows(run, views, "readings", list_readings(5, 50), {"unit": "W"})
    import_rows(run, views, "meters", [{"meter": METERS[0], "amperes": 32}], {})
    set_horizon(views, "readings", timedelta(days=60))
    views.catch_up()
    assert views.differences("idle,idle_days,fuses") == {}
    assert_readings(run, MANY_READINGS + 50)

    declare(SQL)
    run("storage", "restore", "--snapshot", snapshot_id, "--yes")
    assert views.differences() == {}

    lose_state(views)
    run("storage", "restore", "backup", "--yes")
    assert views.differences() == {}
    assert_readings(run, MANY_READINGS + 50)
    assert read_deployment(views.settings).division.tasks == 3


class Traffic:
    """Publishes new and late readings, and changes of meters, in a thread."""

    def __init__(self, views):
        self._views = views
        self._rounds = count()
        self._random = random.Random(1)

    @contextmanager
    def flowing(self):
        """When the block has ended, the views must come to equal SQL."""
        has_ended = threading.Event()

        def send():
            while not has_ended.wait(3):
                self._send_round()

        with ThreadPoolExecutor(1) as pool:
            self._send_round()
            sending = pool.submit(send)
            try:
                yield
            finally:
                has_ended.set()
            sending.result()
        self._send_round()
        until(lambda: not self._views.differences(), 300, "the views equal SQL")

    def _send_round(self):
        number = next(self._rounds)
        times = [NOW - timedelta(days=age_days, seconds=number) for age_days in (1, 3, 20)]
        readings = [
            {"meter": self._random.choice(METERS), "t": time, "power": number % 5, "unit": "W"} for time in times
        ]
        self._views.publish("readings", readings)
        self._views.publish(
            "meters", [{"meter": self._random.choice(METERS), "amperes": self._random.choice([16, 25, 32])}]
        )


@contextmanager
def switching_services(views):
    """Provide a function that runs the services with its argument, and one that stops them."""
    with ExitStack() as stack:
        running = []
        yield lambda start: running.append(stack.enter_context(start("run"))), lambda: stop(running.pop())
        stop(running.pop())


def assert_alerts(run, views):
    """The alerts that fire are the rows of their view."""

    def list_firing_keys():
        return sorted(set(re.findall("|".join(METERS), run("alerts", "list", "--state", "firing").out)))

    expected_keys = sorted(views.read("overloaded")["meter"].to_pylist())
    until(lambda: list_firing_keys() == expected_keys, 120, "the alerts follow")


@pytest.mark.trial
@pytest.mark.parametrize(("partitions", "tasks"), [(2, 3), (1, None)])
def test_deployment_is_upgraded_under_traffic(release, cluster_settings, tmp_path, partitions, tasks):
    sql = SQL + FURTHER_SQL
    with (
        deployed_by_release(release, cluster_settings, tmp_path, partitions, tasks, sql) as (views, run_old),
        switching_services(views) as (start_services, stop_services),
    ):
        run = views.commands.run
        traffic = Traffic(views)
        store_history(views, run_old)
        catalog = read_deployed_catalog(views.settings, views.catalog)
        views.expire(sorted({*(table.topic for table in catalog.tables.values()), *catalog.plans()}))

        with traffic.flowing():
            start_services(partial(release.start, views.commands))
        with traffic.flowing():
            start_new_services = partial(start_services, views.commands.started)
            first_check, *_ = follow_upgrade_steps(views.commands, start_new_services, stop_services)
            assert not list_edits(first_check)
            set_horizon(views, "readings", timedelta(days=60))
        with traffic.flowing():
            # Each of these rows is removed again, so the reference needs neither.
            rows = (f"('{meter}', '{NOW - timedelta(days=2)}', 0)" for meter in ("mistake", "person"))
            run("sql", "--wait", f"INSERT INTO readings (meter, t, power) VALUES {', '.join(rows)}")
            run("erase", "--key", "meter=person", "--yes")
            run("storage", "backup", "backup")
            run("sql", "--yes", "DELETE FROM readings WHERE meter = 'mistake'")
            set_horizon(views, "readings", timedelta(days=50))
        assert_alerts(run, views)
        run("storage", "verify")

        (tmp_path / "views.sql").write_text(sql + NEW_VIEW)
        with traffic.flowing():
            run("apply", "--yes", "--rebuild", "fuses")
