"""What an erasure lists although the declarations or the current settings of topics do not show it."""

from unittest import mock

from fluvial import Declaration
from fluvial.base.formats.division import Division
from fluvial.operations.erase import Erasure, remaining
from fluvial.settings import Clients, Settings
from fluvial.stream_apps.plan.graph import Catalog

SQL = """
CREATE TABLE customers (name VARCHAR PRIMARY KEY, city VARCHAR);
CREATE MATERIALIZED VIEW cities AS SELECT name, city FROM customers;
"""


def test_changing_tables_and_legacy_topics_are_listed(monkeypatch):
    declaration = Declaration.from_sql(SQL)
    admin = mock.Mock(topic_config=lambda topic: {"retention.ms": "604800000"})  # as 0.3 has created it
    monkeypatch.setattr(remaining.KafkaAdmin, "connect", lambda kafka: admin)
    erasure = Erasure(Settings().with_clients(Clients(wall_clock=lambda: 0.0)), Catalog([declaration]), "name", "ada")
    erasure._topics_with_id.add("customers")
    erasure._existing_topics = frozenset({"customers", "customers.late"})
    task_topic = Division(number=1, tasks=2).name_task_topic("customers")
    monkeypatch.setattr(
        erasure._views, "remaining", lambda _: [remaining.Remaining(task_topic, remaining.INDEFINITELY)]
    )

    until_by_place = {one.place: one.until for one in erasure.remaining()}

    until_trimmed = "1970-01-08, if workers run and all earlier records are stored"
    assert until_by_place.pop("customers") == until_by_place.pop(task_topic) == until_trimmed
    assert until_by_place.pop("customers.late") == "1970-01-15"
    assert list(until_by_place.values()) == [remaining.UNTIL_CLEARED]


def test_copies_that_servers_make_by_themselves_are_listed():
    snapshots, google, amazon = remaining.list_server_copies(["gs://a/tables", "/archive", "s3://b", "s3://b"])
    assert "auto_snapshot" in snapshots.place
    assert (google.place, amazon.place) == ("deleted files of gs://a/tables", "deleted files of s3://b")
    assert "seven days" in google.until
