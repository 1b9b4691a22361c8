"""Streamed rows equal those written with CQL, and whatever cannot be streamed safely is left to CQL."""

import time
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
from cassandra.query import SimpleStatement

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.operations.cluster import ClusterSpec
from fluvial.sinks.bulk.loader import SMALL_STREAM_ROWS, SMALL_STREAMS, BulkLoader
from fluvial.sinks.rows import row_batches
from fluvial.sinks.tables import prepare_insert
from fluvial.sinks.writer import CassandraWriter
from support.bulk_loads import ROWS, create_random_table
from support.running_sink import MINUTE_TARGET, minute_columns, shipped_tables
from support.servers import disposable_cluster, unique_keyspace

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:Failed creating named tuple")]

# The contacted node returns only its own data. The driver has no name for this consistency level.
NODE_LOCAL = 11


def yield_table_factory(cassandra, replicas=1):
    keyspace = unique_keyspace("bulk")
    with connected(cassandra.model_copy(update={"keyspace": keyspace}), "write") as session:
        replication = {"class": "NetworkTopologyStrategy", "replication_factor": replicas}
        session.execute(f"CREATE KEYSPACE {keyspace} WITH replication = {replication}", timeout=60)
        yield lambda seed, **options: create_random_table(session, keyspace, seed, **options)
        session.execute(f"DROP KEYSPACE {keyspace}", timeout=60)


@pytest.fixture(scope="module", params=["5.0", pytest.param("4.1", marks=pytest.mark.trial)])
def create_table(request, tmp_path_factory):
    if request.param == "5.0":
        yield from yield_table_factory(request.getfixturevalue("cassandra"))
        return
    spec = ClusterSpec(brokers=0, registry=False, ports="any", node_heap_mb=512, cassandra=request.param)
    with disposable_cluster(tmp_path_factory.mktemp("older"), spec) as cluster:
        yield from yield_table_factory(cluster.settings.cassandra)


@pytest.fixture
def three_nodes(tmp_path):
    spec = ClusterSpec(brokers=0, nodes=3, registry=False, node_heap_mb=512, ports="any")
    with disposable_cluster(tmp_path, spec) as cluster:
        yield cluster


async def write_with_cql(table):
    for batches in table.encode():
        await CassandraWriter(table.session).write(batches)


async def test_table_of_a_view_takes_small_streams_without_a_ration(cassandra):
    with shipped_tables(cassandra) as own, connected(own, "write", keyspace=own.keyspace) as session:
        plan = prepare_insert(session, own.keyspace, MINUTE_TARGET.table)
        loader = BulkLoader(session, plan, 30, lambda: 0.0)
        now_ms = time.time_ns() // 1_000_000
        for version in range(SMALL_STREAMS + 1):
            rows = [(f"s{number}", now_ms, version, 0, version) for number in range(SMALL_STREAM_ROWS)]
            columns, stamps = MINUTE_TARGET.rows(minute_columns(rows))
            batches = row_batches(plan, columns, np.arange(len(rows)), stamps, now_ms=now_ms, rows_per_batch=100)
            assert await loader.try_load([batches], now_ms)
        means = [row.mean for row in session.execute(f"SELECT mean FROM {plan.name}")]
    assert means == [SMALL_STREAMS] * SMALL_STREAM_ROWS


@pytest.mark.parametrize("seed", range(7))
async def test_streamed_rows_equal_written_ones(create_table, seed):
    options = {"retention_days": seed % 2, "replaces": seed % 3 != 2}
    streamed = create_table(seed, **options)
    written = create_table(seed, **options)
    assert await streamed.load()
    await write_with_cql(written)
    assert streamed.read() == written.read()
    lifetimes = {seconds for value, seconds in streamed.read('"v 0", ttl("v 0")') if value is not None}
    assert lifetimes
    assert lifetimes <= (set(range(86_000, 86_401)) if options["retention_days"] else {None})


@pytest.mark.extended
@pytest.mark.parametrize("is_streamed", [True, False])
async def test_nulls_hide_older_values_without_tombstones_in_any_order(create_table, is_streamed):
    table = create_table(0)
    old = replace(table, columns=table.columns | {"key": spans_from_strings(list(map(str, range(ROWS))))})
    new = replace(
        old,
        columns=old.columns | {"V 10": spans_from_strings([None] * ROWS)},
        timestamps=replace(old.timestamps, written=old.timestamps.written + 1),
    )
    # Cassandra forgets both prepared statements of a batch, as in a restart.
    table.execute("ALTER TABLE {} WITH gc_grace_seconds = 86400")
    for version in (old, new, new, old):
        if is_streamed:
            assert await version.load()
        else:
            await write_with_cql(version)
    assert table.read('"V 10"') == [(None,)] * ROWS
    assert not table.execute("SELECT * FROM {}").response_future.warnings


@pytest.mark.parametrize("replaces", [True, False])
async def test_streamed_rows_merge_with_stored_ones_by_their_timestamps(create_table, replaces):
    streamed = create_table(1, replaces=replaces)
    written = create_table(1, replaces=replaces)
    for table in (streamed, written):
        columns = table.columns | {"V 10": spans_from_strings(["stored"] * ROWS)}
        timestamps = replace(table.timestamps, written=table.timestamps.written[::-1] + ROWS)
        await write_with_cql(replace(table, columns=columns, timestamps=timestamps))
    assert await streamed.load()
    await write_with_cql(written)
    assert streamed.read() == written.read()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("ALTER TABLE {} ADD added int", "the table has changed"),
        ("DROP TABLE {}", "the table has changed"),
        ("ALTER TABLE {} WITH default_time_to_live = 60", "default time to live"),
    ],
)
async def test_altered_table_is_left_to_cql(create_table, caplog, change, reason):
    table = create_table(0)
    table.execute(change)
    assert not await table.load()
    assert reason in caplog.text


@pytest.mark.parametrize(("key_bytes", "reason"), [(0, "a partition key is empty"), (70_000, "larger than 64 KiB")])
async def test_rows_that_cql_might_reject_are_left_to_it(create_table, caplog, key_bytes, reason):
    table = create_table(0)
    table.columns["key"] = spans_from_strings(["k" * key_bytes, *table.columns["key"].tolist()[1:]])
    assert not await table.load()
    assert reason in caplog.text
    assert table.read() == []


async def test_expiry_beyond_the_format_is_left_to_cql(create_table, caplog):
    assert not await create_table(0, retention_days=19 * 365).load()
    assert "2038" in caplog.text


@pytest.mark.trial
async def test_each_replica_stores_its_rows_and_a_missing_one_is_noticed(three_nodes):
    def read_each_node(table):
        statement = SimpleStatement(f"SELECT key FROM {table.plan.keyspace}.{table.plan.name}")
        statement.consistency_level = NODE_LOCAL
        hosts = sorted(table.session.cluster.metadata.all_hosts())
        return [list(table.session.execute(statement, host=host)) for host in hosts]

    factories = yield_table_factory(three_nodes.settings.cassandra, replicas=2)
    with closing(factories):
        create_table = next(factories)
        streamed = create_table(0)
        written = create_table(0)
        assert await streamed.load()
        await write_with_cql(written)
        keys_of_nodes = read_each_node(streamed)
        assert keys_of_nodes == read_each_node(written)
        assert sum(map(len, keys_of_nodes)) == 2 * len(written.read())
        three_nodes.kill("cassandra-3")
        assert not await streamed.load()
