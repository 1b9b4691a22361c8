"""The sink while Cassandra is unavailable: it pauses, keeps its offsets and catches up automatically."""

import logging
import time
from collections.abc import Callable, Iterator

import pytest

from fluvial.settings import CassandraSettings, KafkaSettings
from support.oracle_tables import read_table
from support.proxy import Proxy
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
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

MINUTES = SENSOR_MINUTE.result_topic
TODAY_MS = int(time.time() * 1000) // 86_400_000 * 86_400_000


@pytest.fixture(scope="module")
def node(cassandra: CassandraSettings) -> Iterator[Proxy]:
    """Start a proxy to the node, which other tests use too."""
    with Proxy((cassandra.contact_points, cassandra.port)) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings, node: Proxy) -> Iterator[CassandraSettings]:
    with shipped_tables(cassandra) as found:
        yield found.model_copy(update={"port": node.port, "request_timeout_seconds": 2.0})


@pytest.mark.extended
@pytest.mark.parametrize("fault", [Proxy.cut, Proxy.refuse], ids=["silent", "dead"])
async def test_sink_pauses_keeps_its_offsets_and_catches_up(
    kafka: KafkaSettings,
    node: Proxy,
    tables: CassandraSettings,
    fault: Callable[[Proxy], None],
    caplog: pytest.LogCaptureFixture,
) -> None:
    rows: list[Row] = [(f"s{i % 30}", TODAY_MS - i // 30 * MINUTE_MS, float(i), 0, i) for i in range(3000)]
    values = encoded(MINUTES, minute_columns(rows))
    with fresh_topic(kafka) as topic, caplog.at_level(logging.WARNING):
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            publish(kafka, topic, values[:1000])
            await running.catch_up()
            fault(node)
            try:
                publish(kafka, topic, values[1000:])
                await eventually(lambda: running.sink.writer.paused)
                assert committed(kafka, running.group, topic) == [1000]
                await eventually(lambda: bool(running.sink.app.consumer._paused_partitions))
            finally:
                node.restore()
            await running.catch_up()
            assert not running.sink.writer.paused
            assert running.sink.writer.counts.in_flight == 0
            await eventually(lambda: not running.sink.app.consumer._paused_partitions)
    found = read_table([tables.contact_points], tables.port, tables.keyspace, "sensor_minute")
    assert {(r["sensor_id"], r["window_start"]): r["mean"] for r in found} == {(r[0], r[1]): r[2] for r in rows}
    messages = [r.message for r in caplog.records if r.name == "fluvial.sinks.writer"]
    assert "the sink pauses and keeps its offsets" in messages[0]
    assert "the sink resumes" in messages[-1]


async def test_sink_stops_immediately_without_cassandra_and_loses_no_rows(
    kafka: KafkaSettings, node: Proxy, tables: CassandraSettings
) -> None:
    values = encoded(MINUTES, minute_columns([("stopped", TODAY_MS, 1.0, 0, 1)]))
    with fresh_topic(kafka) as topic:
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as first:
            await first.catch_up()
            node.cut()
            try:
                publish(kafka, topic, values)
                await eventually(lambda: first.sink.writer.paused)
                await first.sink.app.stop()  # must not wait for Cassandra
            finally:
                node.restore()
            assert committed(kafka, first.group, topic)[0] <= 0
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET, group=first.group) as second:
            await second.catch_up()
    found = read_table([tables.contact_points], tables.port, tables.keyspace, "sensor_minute")
    assert "stopped" in {r["sensor_id"] for r in found}
