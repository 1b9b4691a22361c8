"""Changes from Debezium and feeds through copier, worker, sink and Cassandra."""

import json

import pytest

from fluvial import Declaration
from support.change_data import SHOP_SQL, SOURCE, change_event, count_rows, read_postgresql_results, read_recording
from support.external_tables import UNAVAILABLE
from support.markdown import DOCS, Section, list_blocks
from support.other_systems import source_topic
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]


@pytest.mark.trial
@pytest.mark.parametrize("parallelism", [None, 3])
def test_views_over_a_recording_in_several_partitions_equal_postgresql(cluster_settings, tmp_path, parallelism):
    _, before_truncation, *_, final = read_postgresql_results()
    with (
        source_topic(cluster_settings.kafka, 3) as source,
        deployed_views(
            cluster_settings, tmp_path, SHOP_SQL.replace(SOURCE, source.name), parallelism=parallelism
        ) as views,
    ):
        producer = source.producer()
        # The second round repeats the first, like a connector that has lost its offsets.
        for result in (before_truncation, final):
            for record in read_recording()[: result["records"]]:
                producer.produce(source.name, *(part and json.dumps(part) for part in (record.value, record.key)))
            assert producer.flush(60) == 0
            views.catch_up()
            for view in ("revenue", "customer_total"):
                assert count_rows(views.read(view).to_pylist()) == count_rows(result[view])
        views.commands.run("audit", "--recompute")

        [table] = Declaration.from_sql(views.commands.run("infer", source.name).out).tables
        assert (table.primary_key, table.source.format) == (("id",), "debezium")


@pytest.mark.trial
def test_stored_change_data_moves_into_added_partitions(cluster_settings, tmp_path):
    # It ends before the second snapshot, whose rows any change replaces.
    _, before_truncation, earlier, final, *_ = read_postgresql_results()
    with (
        source_topic(cluster_settings.kafka, 1) as source,
        deployed_views(cluster_settings, tmp_path, SHOP_SQL.replace(SOURCE, source.name)) as views,
    ):
        producer = source.producer()
        topic = views.catalog.tables["orders"].topic

        def send(records):
            for record in records:
                producer.produce(source.name, *(part and json.dumps(part) for part in (record.value, record.key)))
            assert producer.flush(60) == 0
            views.catch_up()

        send(read_recording()[: earlier["records"]])
        views.expire([source.name, topic])
        views.add_partition([topic])
        views.commands.run("apply", "--yes")
        assert count_rows(views.read("revenue").to_pylist()) == count_rows(earlier["revenue"])
        # Repeated changes must not bring truncated or deleted rows back.
        send(read_recording()[earlier["records"] : final["records"]] + read_recording()[: before_truncation["records"]])
        assert count_rows(views.read("revenue").to_pylist()) == count_rows(final["revenue"])


@pytest.mark.trial
def test_encodings_and_doubts_outlast_restarts(cluster_settings, tmp_path):
    sql = """CREATE TABLE fares (id BIGINT PRIMARY KEY, yen DECIMAL(12, 0), note TEXT)
    WITH (external = '{}', format = 'debezium');
    CREATE MATERIALIZED VIEW total AS SELECT sum(yen) AS yen, count(note) AS notes FROM fares;"""
    with (
        source_topic(cluster_settings.kafka, 1) as source,
        deployed_views(cluster_settings, tmp_path, sql.format(source.name)) as views,
    ):
        producer = source.producer()

        def update(lsn, *rows):
            for key, yen, note in rows:
                producer.produce(source.name, json.dumps(change_event("u", {"id": key, "yen": yen, "note": note}, lsn)))
            assert producer.flush(60) == 0
            views.catch_up()

        update(1, (1, "980", "long"), (2, "20", UNAVAILABLE))
        update(2, (1, "1500", UNAVAILABLE))
        assert views.read("total").to_pylist() == [{"yen": 1_520, "notes": 1}]
        assert "1 row of table fares may differ from the source" in views.commands.run("status").out
        views.commands.run("audit", "--recompute")


def test_the_inferred_table_of_a_compacted_topic_has_its_last_values(cluster_settings, tmp_path):
    with (
        source_topic(cluster_settings.kafka, 2, cleanup_policy="compact") as source,
        deployed_views(cluster_settings, tmp_path, "CREATE TABLE other (id BIGINT PRIMARY KEY);") as views,
    ):

        def send_all_keys(level):
            producer = source.producer()
            for number in range(60):
                key = {"store_id": number // 10, "item_id": number % 10}
                producer.produce(source.name, json.dumps(key | {"level": level}), json.dumps(key))
            assert producer.flush(60) == 0

        send_all_keys(1)
        source.set_partitions(3)
        send_all_keys(2)
        table = views.commands.run("infer", source.name).out.partition("CREATE MATERIALIZED")[0]
        view = f"CREATE MATERIALIZED VIEW levels AS SELECT level, count(*) AS n FROM {table.split()[2]} GROUP BY ALL;"
        (tmp_path / "views.sql").write_text(table + view)
        views.commands.run("apply", "--yes")
        views.catch_up()
        assert views.read("levels").to_pylist() == [{"level": 2, "n": 60}]


def test_a_feed_fills_the_table_of_its_guide(cluster_settings, tmp_path):
    sql = list_blocks(Section(DOCS / "reference" / "sources.md", "Social feeds"), "sql")[0]
    post = {"post_id": "1", "author_id": "ada", "network": "n", "event_time": "2026-03-01T12:00:00Z", "text": "#rain"}
    (tmp_path / "posts.ndjson").write_text(json.dumps(post) + "\n")
    with deployed_views(cluster_settings, tmp_path, sql) as views:
        views.commands.environment["FLUVIAL_GATEWAY__PSEUDONYMS"] = "social.posts:author_id,posts:author_id"
        assert views.commands.run("feed", "ndjson", "--file", "posts.ndjson", "--table", "posts").out.startswith("1 ")
        views.catch_up()
        assert views.read("hashtag_posts").to_pylist() == [{"hashtag": "rain", "posts": 1}]
