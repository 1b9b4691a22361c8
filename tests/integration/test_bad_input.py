"""Bad records pause only what reads them, and the printed command ends the pause without a restart."""

import json
import re
import shlex

import httpx
from confluent_kafka import Producer

from fluvial.base.transport.connection import librdkafka_config
from support.commands import stop
from support.metrics_port import free_port
from support.transport import fresh_topic
from support.view_deployments import deployed_views
from support.waiting import until

SQL = """
CREATE TABLE clicks (id VARCHAR NOT NULL, n INTEGER) WITH (key = 'id');
CREATE TABLE sales (id VARCHAR NOT NULL, n INTEGER) WITH (key = 'id');
CREATE TABLE visits (id VARCHAR NOT NULL, n INTEGER) WITH (key = 'id', external = '{source}', format = 'json');
CREATE MATERIALIZED VIEW of_clicks AS SELECT n % 3 AS rest, count(*) AS events FROM clicks GROUP BY ALL;
CREATE MATERIALIZED VIEW of_sales AS SELECT n % 3 AS rest, count(*) AS events FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW largest AS SELECT id, max(n) AS n FROM sales GROUP BY id;
CREATE MATERIALIZED VIEW of_visits AS SELECT count(*) AS events FROM visits;
"""
ADDED_VIEW = "CREATE MATERIALIZED VIEW total AS SELECT sum(n) AS n FROM sales;"
# In each of two partitions, and above the default limit also when three tasks share them.
BAD_RECORDS = 18_000


def produce(views, topic, values_by_partition):
    producer = Producer(librdkafka_config(views.settings.kafka))
    for partition, values in enumerate(values_by_partition):
        for value in values:
            producer.produce(topic, value, partition=partition)
    assert producer.flush(60) == 0


def publish_events(views, source):
    for table in ("clicks", "sales"):
        views.publish(table, [{"id": f"id{number}", "n": number} for number in range(30)])
    produce(views, source, [[b'{"id": "a", "n": 1}']])


def read_status(views):
    return json.loads(views.commands.run("status", "--format", "json", code=None).out)


def wait_for_pauses(views, roles):
    def read_if_paused():
        status = read_status(views)
        return sorted(paused["role"] for paused in status["paused_inputs"]) == roles and status

    return until(read_if_paused, 120)


def test_bad_records_pause_only_their_readers_until_the_printed_command(cluster_settings, tmp_path):
    with (
        fresh_topic(cluster_settings.kafka) as source,
        deployed_views(cluster_settings, tmp_path, SQL.format(source=source), parallelism=3) as views,
    ):
        run = views.commands.run
        views.commands.environment = {**views.commands.environment, "FLUVIAL_STORAGE__URL": str(tmp_path / "storage")}
        run("apply", "--yes")
        publish_events(views, source)
        views.catch_up()
        garbage = [b"<html>"] * BAD_RECORDS
        produce(views, views.catalog.tables["clicks"].topic, [garbage, garbage])
        produce(views, views.catalog.results["largest"].result_topic, [garbage])
        produce(views, source, [garbage])
        publish_events(views, source)

        assert "--bad-range" in run("run", "--until-caught-up", code=1).err
        assert views.differences("of_sales") == {}

        port = free_port()
        with views.commands.started("run", "--http-port", str(port)) as service:
            status = wait_for_pauses(views, ["copier", "sink", "worker"])
            assert status["open_dead_letters"] == {}
            publish_events(views, source)
            run("sql", "--wait", "SELECT * FROM of_sales")
            assert "--bad-range" in run("sql", "--wait", "SELECT * FROM of_clicks", code=1).err
            assert "fluvial_paused_input_partitions{" in httpx.get(f"http://127.0.0.1:{port}/metrics").text
            with (tmp_path / "views.sql").open("a") as declarations:
                declarations.write(ADDED_VIEW)
            run("apply", "--yes")
            backup = run("storage", "backup", "backup")

            advice = run("doctor", code=1).out
            assert re.search(r"the worker has paused clicks .* of_clicks .*\[\d\]@\d+.* BadMagic", advice)
            commands = re.findall(r"`fluvial (dead-letters [^`]*)`", advice)
            assert len(commands) == 3
            for command in commands:
                run(*shlex.split(command))
            wait_for_pauses(views, [])
            run("sql", "--wait", "SELECT * FROM of_clicks, largest, of_visits")
            assert views.differences("of_clicks,of_sales,largest") == {}
            assert views.read("of_visits").to_pylist()[0]["events"] == 3
            assert f"{4 * BAD_RECORDS:,} open dead letters" in run("status", code=None).out
            assert service.poll() is None
            stop(service)

        [snapshot] = re.findall(r"Snapshot ([\d-]+)", backup.out)
        run("storage", "restore", "backup", "--snapshot", snapshot, "--yes")
        views.catch_up()
        assert views.differences("of_clicks") == {}
        views.commands.environment = {**views.commands.environment, "FLUVIAL_WORKER__PARALLELISM": "1"}
        run("apply", "--yes")
        run("apply", "--yes", "--rebuild", "clicks")
        run("audit", "of_clicks", "--recompute")
        assert views.differences("of_clicks") == {}
