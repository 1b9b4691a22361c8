"""The sink with three Cassandra nodes: it needs a quorum of two and loses no rows."""

import time
from collections.abc import Iterator
from datetime import UTC

import pytest

from fluvial.base.cassandra import connected
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import CassandraSettings, KafkaSettings
from support.running_sink import (
    MINUTE_MS,
    MINUTE_TARGET,
    SENSOR_MINUTE,
    Row,
    encoded,
    minute_columns,
    publish,
    running_sink,
    shipped_tables,
)
from support.transport import committed, eventually, fresh_topic

pytestmark = [
    pytest.mark.faults,
    pytest.mark.integration,
    pytest.mark.trial,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

MINUTES = SENSOR_MINUTE.result_topic
TODAY_MS = int(time.time() * 1000) // 86_400_000 * 86_400_000


@pytest.fixture(scope="module")
def tables(three_nodes: LocalCluster) -> Iterator[CassandraSettings]:
    settings = three_nodes.settings.cassandra.model_copy(update={"request_timeout_seconds": 60.0})
    with shipped_tables(settings, replicas=3) as found:
        yield found.model_copy(update={"request_timeout_seconds": 10.0})


async def test_sink_tolerates_one_failed_node_and_pauses_after_two(
    kafka: KafkaSettings, three_nodes: LocalCluster, tables: CassandraSettings
) -> None:
    rows: list[Row] = [(f"s{i % 200}", TODAY_MS - i // 200 * MINUTE_MS, float(i), 0, i) for i in range(6000)]
    values = encoded(MINUTES, minute_columns(rows))
    with fresh_topic(kafka) as topic:
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            publish(kafka, topic, values[:2000])
            await running.catch_up()
            three_nodes.kill("cassandra-3")
            publish(kafka, topic, values[2000:4000])
            await running.catch_up()
            assert running.sink.writer.counts.pauses == 0
            three_nodes.kill("cassandra-2")
            publish(kafka, topic, values[4000:])
            await eventually(lambda: running.sink.writer.paused)
            assert committed(kafka, running.group, topic) == [4000]
            three_nodes.start_server("cassandra-2")
            await running.catch_up()
        three_nodes.start_server("cassandra-3")
    # Read at quorum, as the third node does not have all rows yet.
    with connected(tables, "read", keyspace=tables.keyspace) as session:
        found = session.execute("SELECT sensor_id, window_start, mean FROM sensor_minute", timeout=60)
        means = {(r.sensor_id, int(r.window_start.replace(tzinfo=UTC).timestamp() * 1000)): r.mean for r in found}
    assert means == {(r[0], r[1]): r[2] for r in rows}
