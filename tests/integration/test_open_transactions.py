"""A table's producer always has an open transaction, like Flink's exactly-once sink."""

import pytest
from confluent_kafka import Producer

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.serving.freshness import FreshnessObserver
from fluvial.stream_apps.views.routing import reading
from fluvial.stream_apps.views.scheduling import open_transactions
from support.view_deployments import deployed_views, running
from support.waiting import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.extended,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

DECLARATIONS = """
CREATE TABLE bookings (id BIGINT PRIMARY KEY, cents BIGINT NOT NULL);
CREATE MATERIALIZED VIEW balance AS SELECT count(*) AS n, sum(cents)::BIGINT AS cents FROM bookings;
CREATE MATERIALIZED VIEW copies AS SELECT id, cents FROM bookings;
"""
WAIT_SECONDS = 120
# The time of a barrier is a little earlier than its record, and a router needs the ends after it.
MARKS = 8
EVENTS = 20


@pytest.mark.parametrize("tasks", [2, 1], ids=["without a router", "with a router"])
def test_committed_events_appear_before_the_next_commit(cluster_settings, tmp_path, tasks, monkeypatch, caplog):
    monkeypatch.setattr(reading, "SILENCE_SECONDS", 3.0)
    monkeypatch.setattr(open_transactions, "WARNING_SECONDS", 1.0)
    with deployed_views(cluster_settings, tmp_path, DECLARATIONS, parallelism=tasks) as views, running(views.settings):
        kafka = views.settings.kafka
        admin = KafkaAdmin.connect(kafka)
        topic = views.catalog.tables["bookings"].topic
        with Registry(views.settings.registry) as registry:
            [schema_id] = registry.list_schema_ids(topic)
            writer = DatumWriter(registry.by_id(schema_id), schema_id)

        def begin_transaction(first_id):
            options = {"transactional.id": f"{topic}-{first_id}", "transaction.timeout.ms": 600_000}
            producer = Producer(librdkafka_config(kafka) | options | {"partitioner": "murmur2_random"})
            producer.init_transactions(WAIT_SECONDS)
            producer.begin_transaction()
            for number in range(first_id, first_id + EVENTS):
                producer.produce(topic, writer.write({"id": number, "cents": number}), str(number))
            assert producer.flush(WAIT_SECONDS) == 0
            return producer

        def read_end():
            return admin.end_offsets([(topic, 0)])[topic, 0]

        def wait_for_rows(count):
            def has_rows():
                return (views.read("balance")["n"].to_pylist(), len(views.read("copies"))) == ([count], count)

            until(has_rows, WAIT_SECONDS, f"both views have {count} bookings")

        views.publish("bookings", [{"id": -1, "cents": 0}])
        wait_for_rows(1)
        committed = begin_transaction(0)
        end = read_end()
        until(lambda: read_end() >= end + MARKS, WAIT_SECONDS, "the worker has written marks in advance")
        aborted = begin_transaction(EVENTS)
        committed.commit_transaction(WAIT_SECONDS)
        wait_for_rows(1 + EVENTS)

        observer = FreshnessObserver(views.settings, views.catalog, views.catalog.views, WAIT_SECONDS)
        assert all("open transaction" in view.cause for view in observer.observe())
        assert "has had a transaction open" in caplog.text
        assert "keeps trying" not in caplog.text

        aborted.abort_transaction(WAIT_SECONDS)
        views.publish("bookings", [{"id": -2, "cents": 0}])
        wait_for_rows(2 + EVENTS)
