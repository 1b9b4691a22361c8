"""The defaults, checks and types of PostgreSQL hold on real servers, also when they change. The audit agrees."""

import pytest
from confluent_kafka import Producer

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TYPE stage AS ENUM ('new', 'done');
CREATE TABLE jobs (
    id INT PRIMARY KEY, stage stage NOT NULL DEFAULT 'new', price NUMERIC(6, 2) DEFAULT -1.5, tags TEXT[] DEFAULT '{}',
    size INT CHECK (size > 0)
);
CREATE TABLE visits (day DATE NOT NULL, stay INTERVAL DEFAULT '1 day 02:00', stage stage) WITH (time = 'day');
CREATE TABLE notes (body TEXT, seen TIMESTAMPTZ(0));
CREATE MATERIALIZED VIEW stages AS SELECT stage, count(*) AS n, sum(price) AS total FROM jobs GROUP BY ALL;
CREATE MATERIALIZED VIEW days AS SELECT day, count(*) AS n, max(stay) AS stay, min(stage) AS stage FROM visits GROUP BY ALL;
CREATE MATERIALIZED VIEW bodies AS SELECT body, count(*) AS n, max(seen) AS seen FROM notes GROUP BY ALL;
"""
# Enough for files.
VISITS = 30_000


def test_constraints_hold_for_every_producer_and_after_a_change(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views:

        def ask(select):
            return views.commands.run("sql", "--format", "csv", select).out.replace('"', "").splitlines()[1:]

        views.publish("jobs", [{"id": size, "size": size} for size in (1, 2, 3)])
        views.publish(
            "visits", [{"day": f"2026-03-0{1 + n % 2}", "stage": ("done", "new")[n % 2]} for n in range(VISITS)]
        )
        views.publish("notes", [{"body": "a", "seen": "2026-03-01T10:00:00.6Z"}] * 2)
        topic = views.catalog.tables["jobs"].topic
        schema = views.catalog.schema_of(topic)
        with Registry(views.settings.registry) as registry:
            writer = DatumWriter(schema, registry.schema_id(f"{topic}-value", schema))
        producer = Producer(librdkafka_config(views.settings.kafka) | {"partitioner": "murmur2"})
        producer.produce(topic, writer.write({"id": 4, "size": 0, "stage": "new", "price": None, "tags": []}), b"4")
        assert producer.flush(30) == 0
        views.catch_up()
        assert ask("FROM stages") == ["new,3,-4.50"]
        assert ask("SELECT n, second(seen) FROM bodies") == ["2,1"]
        selected = "count(*), max(stay)::VARCHAR, min(stage) FROM visits WHERE day >= '2026-03-02'"
        assert ask(f"SELECT {selected}") == [f"{VISITS // 2},1 day 02:00:00,new"]
        assert ask("SELECT max(stage), min(stage) FROM visits") == ["done,new"]
        assert "the row fails CHECK (size > 0)" in views.commands.run("dead-letters", "list").out

        changed = SQL.replace("size > 0)", "size < 3), weight INT NOT NULL DEFAULT 7").replace(
            "'done')", "'busy', 'done')"
        )
        (tmp_path / "views.sql").write_text(changed)
        assert "CHECK (size < 3) is new" in views.commands.run("apply", "--yes").out
        assert ask("SELECT id, weight FROM jobs ORDER BY id") == ["1,7", "2,7", "4,7"]
        assert ask("FROM stages") == ["new,3,-3.00"]
        assert "No problems found" in views.commands.run("audit").out
