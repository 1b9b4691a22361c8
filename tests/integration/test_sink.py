"""The sink on real servers: tables match their topics despite repeated, late and bad records."""

import asyncio
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock
from unittest.mock import MagicMock

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial import Declaration
from fluvial.base.cassandra import connect, connected
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.dead_letter_limit import DeadLetterLimits
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import SinkError
from fluvial.services.sink import DeadLetterWriter
from fluvial.settings import CassandraSettings, KafkaSettings, SinkSettings
from fluvial.sinks.app import Sink, SinkTopic
from fluvial.sinks.tables import declared_target, prepare_insert
from fluvial.sinks.writer import CassandraWriter
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.plan.graph import Catalog
from support.oracle_tables import read_table
from support.running_sink import (
    MINUTE_MS,
    MINUTE_TARGET,
    SENSOR_MINUTE,
    SQL,
    Row,
    decoder,
    encoded,
    minute_changes,
    minute_columns,
    publish,
    running_sink,
    shipped_tables,
    write_dead_letters,
)
from support.transport import committed, ends, eventually, fresh_topic, group_id

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

MINUTES = SENSOR_MINUTE.result_topic
DAY_MS = 86_400_000
TODAY_MS = int(time.time() * 1000) // DAY_MS * DAY_MS
WRITETIME = "writetime"


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    with shipped_tables(cassandra) as settings:
        yield settings


@pytest.fixture(autouse=True)
def empty_tables(tables: CassandraSettings) -> None:
    with connected(tables, "write", keyspace=tables.keyspace) as session:
        session.execute("TRUNCATE sensor_minute", timeout=60)


def table_rows(tables: CassandraSettings, name: str) -> list[dict]:
    return read_table([tables.contact_points], tables.port, tables.keyspace, name)


def means(tables: CassandraSettings) -> dict[tuple[str, int], tuple[float, int]]:
    return {(r["sensor_id"], r["window_start"]): (r["mean"], r[WRITETIME]) for r in table_rows(tables, "sensor_minute")}


@contextmanager
def fresh_dead_letters(kafka: KafkaSettings, topic: str) -> Iterator[str]:
    admin = AdminClient(librdkafka_config(kafka))
    dead = f"{topic}.dead-letter"
    admin.create_topics([NewTopic(dead, 1, 1)])[dead].result(30)
    yield dead
    admin.delete_topics([dead])[dead].result(30)


def newest(rows: list[Row]) -> dict[tuple[str, int], tuple[float, int]]:
    newest_rows: dict[tuple[str, int], tuple[float, int]] = {}
    for sensor, start, mean, generation, offset in rows:
        stamp = generation << 44 | offset
        if (sensor, start) not in newest_rows or newest_rows[sensor, start][1] <= stamp:
            newest_rows[sensor, start] = mean, stamp
    return newest_rows


@pytest.mark.parametrize("seed", [1, 2])
async def test_tables_converge_for_any_order_and_repetition(
    kafka: KafkaSettings, tables: CassandraSettings, seed: int
) -> None:
    rng = random.Random(seed)
    rows: list[Row] = [
        (f"s{rng.randrange(8)}", TODAY_MS - rng.randrange(3000) * MINUTE_MS, rng.random(), rng.randrange(2), offset)
        for offset in range(1500)
    ]
    rows += rng.choices(rows, k=1500)
    rng.shuffle(rows)
    with fresh_topic(kafka, 2) as topic:
        # Both partitions have rows of the same windows, as if a worker and its successor had written them.
        half = len(rows) // 2
        for partition, part in enumerate((rows[:half], rows[half:])):
            publish(kafka, topic, encoded(MINUTES, minute_columns(part)), partition)
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET, partitions=2) as running:
            await running.catch_up()
            counts = running.sink.writer.counts
            assert counts.rows + counts.superseded == len(rows)
    assert means(tables) == newest(rows)


@pytest.mark.parametrize("stream_fails", [False, True])
async def test_backlog_is_streamed_or_else_written_with_cql(kafka, tables, monkeypatch, stream_fails) -> None:
    if stream_fails:
        monkeypatch.setattr("fluvial.sinks.bulk.streaming.FORMAT", "unknown")
    rows = [(f"s{i % 50}", TODAY_MS - i // 50 * MINUTE_MS, float(i), 0, i) for i in range(3000)]
    with fresh_topic(kafka) as topic, fresh_dead_letters(kafka, topic):
        publish(kafka, topic, [b"damaged"])
        async with Publisher(kafka) as publisher:
            changes = minute_changes([*((row, False) for row in rows), (rows[0], True)])
            await (await publisher.publish_records(topic, changes))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            await running.catch_up()
    assert running.sink.writer.counts.bulk_loaded == (0 if stream_fails else len(rows))
    assert running.sink.counts.read == len(rows) + 2
    assert running.sink.counts.dead_lettered == 1
    assert means(tables) == newest(rows[1:])


@pytest.mark.parametrize("has_dead_letter", [False, True])
async def test_written_slices_are_committed_while_a_slow_one_waits(kafka, tables, monkeypatch, has_dead_letter) -> None:
    write = CassandraWriter.try_write
    written_slices = []
    may_continue = asyncio.Event()

    async def stall_at_third_slice(writer, rows, *arguments):
        if rows.rows >= 9:
            written_slices.append(rows)
            if len(written_slices) == 3:
                await may_continue.wait()
        return await write(writer, rows, *arguments)

    monkeypatch.setattr("fluvial.sinks.waiting_batches.SLICE_RECORDS", 10)
    monkeypatch.setattr(CassandraWriter, "try_write", stall_at_third_slice)
    # The keys of the first slices recur later, so these cover only half as many offsets as records.
    rows = [(f"s{i % 20}", TODAY_MS - i * MINUTE_MS, float(i), 0, i) for i in range(40)]
    values = encoded(MINUTES, minute_columns(rows))
    records = [ProducerRecord(row[0].encode(), value) for row, value in zip(rows, values, strict=True)]
    if has_dead_letter:
        records[0] = ProducerRecord(b"s0", b"damaged")
        del rows[0]
    with fresh_topic(kafka) as topic, fresh_dead_letters(kafka, topic):
        async with Publisher(kafka) as publisher:
            await (await publisher.publish_records(topic, records))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            await eventually(lambda: len(written_slices) == 3)
            [prefix] = running.sink.app.consumer.prefixes.values()
            assert prefix.committable == (0 if has_dead_letter else 10)
            await eventually(lambda: committed(kafka, running.group, topic) == [prefix.committable])
            may_continue.set()
            await running.catch_up()
    assert means(tables) == newest(rows)


async def test_watchdog_hears_of_progress_within_a_slow_slice(kafka, tables, monkeypatch) -> None:
    monkeypatch.setattr("fluvial.sinks.writer.SLOW_WRITE_SECONDS", 0)
    with fresh_topic(kafka) as topic:
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            reported_topics = set()
            running.sink.app.advancing_topics = MagicMock(update=reported_topics.update)
            publish(kafka, topic, encoded(MINUTES, minute_columns([("a", TODAY_MS, 1.0, 0, 1)])))
            await running.catch_up()
    assert reported_topics == {topic}


async def test_deletion_removes_the_versions_up_to_its_own_in_any_order(
    kafka: KafkaSettings, tables: CassandraSettings
) -> None:
    rng = random.Random(3)
    changes: list[tuple[Row, bool]] = []
    for _ in range(900):
        start, generation, offset = TODAY_MS - rng.randrange(-30, 30) * MINUTE_MS, rng.randrange(2), rng.randrange(4)
        changes.append(((f"s{rng.randrange(3)}", start, float(offset), generation, offset), rng.random() < 0.4))
    deleted = newest([row for row, is_deleted in changes if is_deleted])
    written = newest([row for row, is_deleted in changes if not is_deleted])
    with fresh_topic(kafka) as topic:
        async with (
            running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running,
            Publisher(kafka) as publisher,
        ):
            for part in (changes[:450], changes[450:]):
                await (await publisher.publish_records(topic, minute_changes(part)))
                await running.catch_up()
    remaining = {key: row for key, row in written.items() if key not in deleted or row[1] > deleted[key][1]}
    assert 0 < len(remaining) < len(written)
    assert means(tables) == remaining


async def test_newest_generation_wins_then_the_highest_offset(kafka: KafkaSettings, tables: CassandraSettings) -> None:
    steps = [(2.0, 0, 200), (1.0, 0, 100), (3.0, 1, 50), (4.0, 0, 10_000)]
    with fresh_topic(kafka) as topic:
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            seen = []
            for mean, generation, offset in steps:
                publish(kafka, topic, encoded(MINUTES, minute_columns([("a", TODAY_MS, mean, generation, offset)])))
                await running.catch_up()
                seen.append(means(tables)["a", TODAY_MS][0])
    assert seen == [2.0, 2.0, 3.0, 3.0]


async def test_expired_rows_are_skipped_and_others_expire_on_time(
    kafka: KafkaSettings, tables: CassandraSettings
) -> None:
    old = TODAY_MS - 91 * DAY_MS
    expiring_sql = SQL.replace("bucket = 'day'", "bucket = 'day', retention = '90 days'")
    with fresh_topic(kafka) as topic:
        publish(kafka, topic, encoded(MINUTES, minute_columns([("old", old, 1.0, 0, 1), ("new", TODAY_MS, 1.0, 0, 2)])))
        target = declared_target(Catalog([Declaration.from_sql(expiring_sql)]).results["sensor_minute"])
        async with running_sink(kafka, tables, topic, MINUTES, target) as running:
            await running.catch_up()
            assert running.sink.writer.counts.expired == 1
    assert [r["sensor_id"] for r in table_rows(tables, "sensor_minute")] == ["new"]
    with connected(tables, "read", keyspace=tables.keyspace) as session:
        [(ttl,)] = session.execute("SELECT TTL(mean) FROM sensor_minute")
    expected = (TODAY_MS + 90 * DAY_MS) / 1000 - time.time()
    assert ttl == pytest.approx(expected, abs=120)


async def test_invalid_rows_are_dead_lettered_without_delaying_others(
    kafka: KafkaSettings, tables: CassandraSettings
) -> None:
    good = encoded(MINUTES, minute_columns([("a", TODAY_MS, 1.0, 0, 1)]))
    long_key = encoded(MINUTES, minute_columns([("x" * 70_000, TODAY_MS, 1.0, 0, 1)]))
    with fresh_topic(kafka) as topic, fresh_dead_letters(kafka, topic) as dead:
        publish(kafka, topic, [good[0][:9], *good, None, *long_key])
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            await running.catch_up()
            counts = running.sink.counts
            assert (counts.read, counts.dead_lettered, counts.nulls) == (4, 2, 1)
            assert running.sink.writer.counts.rows == 1
        assert ends(kafka, dead) == [2]
    assert list(means(tables)) == [("a", TODAY_MS)]


async def test_small_partitions_share_a_request_and_keep_their_own_errors(kafka, tables) -> None:
    good = encoded(MINUTES, minute_columns([(sensor, TODAY_MS, 1.0, 0, 1) for sensor in "abc"]))
    bad_offsets = {}

    def note_errors(records, errors):
        bad_offsets[records.partition] = [records.offset[error.row] for error in errors]
        return []

    with fresh_topic(kafka, partitions=3) as topic:
        for partition, values in enumerate([[b"bad", good[0]], [good[1]], [good[2], b"bad", b"bad"]]):
            publish(kafka, topic, values, partition)
        async with running_sink(
            kafka, tables, topic, MINUTES, MINUTE_TARGET, partitions=3, dead_letters=note_errors
        ) as running:
            await running.catch_up()
            assert running.sink.writer.counts.batches == 1
    assert bad_offsets == {0: [0], 1: [], 2: [1, 2]}
    assert len(means(tables)) == 3


async def test_few_rows_need_a_thread_only_to_look_up_their_schema(kafka, tables) -> None:
    [row] = encoded(MINUTES, minute_columns([("a", TODAY_MS, 1.0, 0, 1)]))
    row_of_other_schema = b"\0\0\0\0\x63" + row[5:]
    thread_calls = []
    with fresh_topic(kafka) as topic, fresh_dead_letters(kafka, topic):
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            for value in (row, row, row_of_other_schema):
                with mock.patch.object(running.sink, "_in_thread", wraps=running.sink._in_thread) as in_thread:
                    publish(kafka, topic, [value])
                    await running.catch_up()
                thread_calls.append(in_thread.call_count)
    assert thread_calls == [1, 0, 2]  # the last one makes the dead letter


async def test_row_rejected_by_cassandra_is_dead_lettered_and_the_others_are_written(
    kafka: KafkaSettings, tables: CassandraSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without the sink's own checks of keys, Cassandra itself has to reject the row.
    monkeypatch.setattr("fluvial.sinks.app.writable_rows", lambda columns, _: columns["sensor_id"].length >= 0)
    rows: list[Row] = [("a" if i != 7 else "x" * 70_000, TODAY_MS - i * MINUTE_MS, 1.0, 0, i) for i in range(20)]
    with fresh_topic(kafka) as topic, fresh_dead_letters(kafka, topic) as dead:
        publish(kafka, topic, encoded(MINUTES, minute_columns(rows)))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            await running.catch_up()
            assert (running.sink.counts.dead_lettered, running.sink.writer.counts.rows) == (1, 19)
        assert ends(kafka, dead) == [1]
    assert len(means(tables)) == 19


async def test_sink_pauses_if_nearly_all_rows_are_bad(kafka: KafkaSettings, tables: CassandraSettings) -> None:
    good = encoded(MINUTES, minute_columns([("a", TODAY_MS, 1.0, 0, 1)]))
    group = group_id()
    with fresh_topic(kafka) as topic, fresh_dead_letters(kafka, topic) as dead:
        publish(kafka, topic, [*good, *[b"bad"] * 30])
        writer = DatumWriter(load_schema("fluvial.DeadLetter"), 1)
        limits = DeadLetterLimits(ratio=1.0, run=30)
        strict = {"dead_letters": DeadLetterWriter(writer, limits), "limits": limits}
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET, group=group, **strict) as first:
            await eventually(first.sink.pauses.list_bad_ranges)
        assert committed(kafka, group, topic)[0] in (-1001, 0)
        assert ends(kafka, dead) == [0]
        # With a higher limit, the sink resumes at the same offset.
        lenient = DeadLetterWriter(writer, DeadLetterLimits(ratio=1.0, run=31))
        async with running_sink(
            kafka, tables, topic, MINUTES, MINUTE_TARGET, group=group, dead_letters=lenient
        ) as second:
            await second.catch_up()
        assert ends(kafka, dead) == [30]
    assert list(means(tables)) == [("a", TODAY_MS)]


async def test_restarted_sink_continues_where_the_last_one_stopped(
    kafka: KafkaSettings, tables: CassandraSettings
) -> None:
    with fresh_topic(kafka) as topic:
        publish(kafka, topic, encoded(MINUTES, minute_columns([("a", TODAY_MS, 1.0, 0, 1)])))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as first:
            await first.catch_up()
        publish(kafka, topic, encoded(MINUTES, minute_columns([("b", TODAY_MS, 2.0, 0, 2)])))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET, group=first.group) as second:
            await second.catch_up()
            assert second.sink.writer.counts.rows == 1
    assert {k[0]: v[0] for k, v in means(tables).items()} == {"a": 1.0, "b": 2.0}


def test_missing_or_different_table_is_rejected(tables: CassandraSettings) -> None:
    session = connect(tables, "write")
    try:
        with pytest.raises(SinkError, match=r"has no table sensor_second; it has .*sensor_minute"):
            prepare_insert(session, tables.keyspace, Table("sensor_second", ("sensor_id",)))
        with pytest.raises(
            SinkError, match=r"primary key \(\(sensor_id, metric, day\), window_start, .*\), declared is"
        ):
            prepare_insert(session, tables.keyspace, Table("sensor_minute", ("sensor_id",)))
        session.execute(
            f"CREATE TABLE {tables.keyspace}.loose (k text, day date, window_start timestamp, top list<text>, "
            "PRIMARY KEY ((k, day), window_start))",
            timeout=60,
        )
        with pytest.raises(SinkError, match=r"column top of .*loose is list<text>"):
            prepare_insert(session, tables.keyspace, Table("loose", ("k", "day"), ("window_start",)))
    finally:
        session.cluster.shutdown()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("ADD median double", r"sensor_minute has a column median that its rows lack"),
        ("DROP p99", r"rows of fluvial.sensor_minute have p99, which table .*sensor_minute lacks"),
    ],
)
def test_table_with_other_columns_is_rejected_at_start(kafka, cassandra, change, message) -> None:
    with shipped_tables(cassandra) as tables, connected(tables, "write", keyspace=tables.keyspace) as session:
        session.execute(f"ALTER TABLE sensor_minute {change}", timeout=60)
        topics = [SinkTopic(MINUTES, MINUTE_TARGET, decoder(MINUTES), write_dead_letters)]
        with pytest.raises(SinkError, match=message):
            Sink(kafka, SinkSettings(), tables, session, topics)


async def test_second_sink_takes_partitions_without_losing_rows(
    kafka: KafkaSettings, tables: CassandraSettings
) -> None:
    rows: list[Row] = [(f"s{i % 500}", TODAY_MS - i // 500 * MINUTE_MS, float(i), 0, i) for i in range(20_000)]
    with fresh_topic(kafka, 2) as topic:
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET, partitions=2) as first:
            for partition in (0, 1):
                publish(kafka, topic, encoded(MINUTES, minute_columns(rows[partition:10_000:2])), partition)
            await eventually(lambda: first.sink.writer.counts.rows > 0)
            group = first.group
            async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET, partitions=2, group=group) as second:
                await eventually(lambda: len(first.sink.app.consumer.assignment()) == 1)
                for partition in (0, 1):
                    publish(kafka, topic, encoded(MINUTES, minute_columns(rows[10_000 + partition :: 2])), partition)
                await second.catch_up()
                assert second.sink.writer.counts.rows > 0
    assert means(tables) == newest(rows)


async def test_column_added_at_runtime_does_not_affect_the_sink(
    kafka: KafkaSettings, tables: CassandraSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Include a row that Cassandra rejects, because the sink prepares the statement again to find the cause.
    monkeypatch.setattr("fluvial.sinks.app.writable_rows", lambda columns, _: columns["sensor_id"].length >= 0)
    with (
        fresh_topic(kafka) as topic,
        fresh_dead_letters(kafka, topic) as dead,
        connected(tables, "write", keyspace=tables.keyspace) as session,
    ):
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            rows: list[Row] = [("a", TODAY_MS, 1.0, 0, 1), ("x" * 70_000, TODAY_MS, 1.0, 0, 1)]
            publish(kafka, topic, encoded(MINUTES, minute_columns(rows)))
            await running.catch_up()
            # Cassandra discards the prepared statements of a changed table.
            session.execute("ALTER TABLE sensor_minute ADD note text", timeout=60)
            publish(kafka, topic, encoded(MINUTES, minute_columns([("b", TODAY_MS, 2.0, 0, 2)])))
            await running.catch_up()
        session.execute("ALTER TABLE sensor_minute DROP note", timeout=60)
        assert ends(kafka, dead) == [1]
    assert {k[0]: v[0] for k, v in means(tables).items()} == {"a": 1.0, "b": 2.0}
