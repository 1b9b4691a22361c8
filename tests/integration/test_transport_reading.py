"""Reading batches from a real Kafka: codecs, transactions, seeks, and agents for single events in the same app."""

import asyncio
import time
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
from aiokafka.errors import KafkaTimeoutError
from faust.types import TP

from fluvial.base.transport import fetch_pace
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.settings import KafkaSettings
from support.transport import (
    app_for,
    committed,
    ends,
    eventually,
    fresh_topic,
    group_id,
    produce,
    rows,
    running,
    transaction,
)

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
async def test_every_codec_is_read(kafka: KafkaSettings, codec: str) -> None:
    values = [f"value-{i}".encode() * 10 for i in range(2000)]
    with fresh_topic(kafka) as name:
        produce(kafka, name, values, codec=codec)
        app = app_for(kafka, name, group_id())
        seen: list[tuple[int, bytes | None]] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(rows(await asyncio.to_thread(batch.columns)))

        async with running(app):
            await eventually(lambda: len(seen) >= len(values))
    assert seen == list(enumerate(values))


async def test_aborted_transactions_are_skipped_and_their_offsets_committed(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        for number, commit in enumerate([True, False, True, False]):
            with transaction(kafka, commit=commit) as producer:
                for i in range(3):
                    producer.produce(name, f"{number}-{i}".encode())
        # The broker writes a transaction's marker after it has answered the producer.
        await eventually(lambda: ends(kafka, name) == [16])
        group = group_id()
        app = app_for(kafka, name, group)
        seen: list[bytes | None] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(value for _, value in rows(batch.columns()))

        async with running(app):
            await eventually(lambda: len(seen) >= 6)
            await eventually(lambda: committed(kafka, group, name) == ends(kafka, name))
        assert seen == [b"0-0", b"0-1", b"0-2", b"2-0", b"2-1", b"2-2"]


async def test_open_transaction_delays_the_reader(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        app = app_for(kafka, name, group_id())
        seen: list[bytes | None] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(value for _, value in rows(batch.columns()))

        async with running(app):
            produce(kafka, name, [b"before"])
            await eventually(lambda: seen == [b"before"])
            with transaction(kafka, commit=True) as producer:
                producer.produce(name, b"inside")
                assert producer.flush(30) == 0
                produce(kafka, name, [b"after"])
                assert seen == [b"before"]
            await eventually(lambda: seen == [b"before", b"inside", b"after"])


async def test_reading_starts_at_the_positions_or_else_at_the_earliest_offset(kafka: KafkaSettings) -> None:
    requested: list[frozenset[TP]] = []

    async def positions(tps: frozenset[TP]) -> dict[TP, int]:
        requested.append(tps)
        return {TP(name, 0): 7}

    with fresh_topic(kafka, partitions=2) as name:
        for partition in (0, 1):
            produce(kafka, name, [b"%d" % i for i in range(10)], partition=partition, codec="lz4")
        group = group_id()
        app = app_for(kafka, name, group, positions=positions)
        seen: dict[int, list[int]] = {0: [], 1: []}

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen[batch.partition].extend(batch.columns().offset.tolist())

        async with running(app):
            await eventually(lambda: len(seen[0]) + len(seen[1]) >= 13)
            await eventually(lambda: committed(kafka, group, name, 2) == [10, 10])
        assert seen == {0: [7, 8, 9], 1: list(range(10))}
        assert requested == [frozenset({TP(name, 0), TP(name, 1)})]


async def test_seek_drops_buffered_batches(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"%d" % i for i in range(100)])
        group = group_id()
        app = app_for(kafka, name, group)
        seen: list[int] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(batch.columns().offset.tolist())

        async with running(app):
            await eventually(lambda: len(seen) == 100)
            await app.consumer.seek(TP(name, 0), 60)
            await eventually(lambda: len(seen) == 140)
            await eventually(lambda: committed(kafka, group, name) == [100])
        assert seen == [*range(100), *range(60, 100)]


async def test_seek_discards_batches_that_wait_for_the_agent(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"x" * 1000 for _ in range(400)])
        group = group_id()
        app = app_for(kafka, name, group, fetch_bytes=20_000, buffered_batches=4)
        seen: list[tuple[int, int]] = []
        processing, may_continue = asyncio.Event(), asyncio.Event()

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.append((batch.first_offset, batch.next_offset))
                processing.set()
                await may_continue.wait()

        async with running(app):
            await processing.wait()
            await eventually(lambda: app.consumer.prefixes[TP(name, 0)].delivered > 60)
            await app.consumer.seek(TP(name, 0), 5)
            may_continue.set()
            await eventually(lambda: seen[-1][1] == 400)
            await eventually(lambda: committed(kafka, group, name) == [400])
        after_seek = seen[1:]
        assert after_seek[0][0] == 5
        assert all(a[1] == b[0] for a, b in pairwise(after_seek))


async def test_agent_for_single_events_runs_beside_a_batch_agent(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as batched, fresh_topic(kafka) as single:
        produce(kafka, batched, [b"b%d" % i for i in range(50)], codec="zstd")
        produce(kafka, single, [b"s%d" % i for i in range(50)], codec="zstd")
        group = group_id()
        app = app_for(kafka, batched, group)
        seen: list[bytes | None] = []
        events: list[bytes] = []

        @app.agent(app.batch_topic(batched))
        async def batches(stream):
            async for batch in stream:
                seen.extend(value for _, value in rows(batch.columns()))

        @app.agent(app.topic(single, value_serializer="raw"))
        async def each(stream):
            async for value in stream:
                events.append(value)  # noqa: PERF401 — the test needs one event at a time

        async with running(app):
            await eventually(lambda: len(seen) == 50 and len(events) == 50)
            await eventually(lambda: committed(kafka, group, single) == [50])
            await eventually(lambda: committed(kafka, group, batched) == [50])
        assert events == [b"s%d" % i for i in range(50)]


async def test_busy_app_gets_fewer_batches_of_continuous_traffic(
    kafka: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    pace_of_busy_process = partial(fetch_pace.FetchPace, cpu_clock=time.monotonic)
    monkeypatch.setattr("fluvial.base.transport.thread.FetchPace", pace_of_busy_process)
    with fresh_topic(kafka) as topic:
        app, spans_ms = app_for(kafka, topic, group_id()), list[int]()

        @app.agent(app.batch_topic(topic))
        async def collect(stream):
            async for batch in stream:
                spans_ms.append(int(np.ptp(batch.columns().timestamp)))

        async with running(app), Publisher(kafka) as publisher, asyncio.timeout(120):
            while len(spans_ms) < 4 or min(spans_ms[-3:]) < 350:
                await publisher.publish_records(topic, [ProducerRecord(None, b"reading")])
                await asyncio.sleep(0.02)
    assert sum(span_ms >= 350 for span_ms in spans_ms) >= 3


@pytest.mark.extended
async def test_long_fetch_of_an_idle_app_ends_at_the_first_record(
    kafka: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    idle_wait_ms = 25_000
    monkeypatch.setattr("fluvial.base.transport.thread.IDLE_WAIT_MS", idle_wait_ms)
    with fresh_topic(kafka) as topic:
        produce(kafka, topic, [b"first"])
        app = app_for(kafka, topic, group_id())
        seen = []

        @app.agent(app.batch_topic(topic))
        async def collect(stream):
            async for batch in stream:
                seen.extend(rows(batch.columns()))

        async with running(app):
            await eventually(lambda: bool(seen))
            fetcher = app.consumer._thread._consumer._fetcher
            await eventually(lambda: fetcher._fetch_max_wait_ms == idle_wait_ms)
            produce(kafka, topic, [b"second"])
            async with asyncio.timeout(idle_wait_ms / 1000 / 2):
                await eventually(lambda: len(seen) == 2)
    assert seen == [(0, b"first"), (1, b"second")]


@pytest.mark.extended
async def test_positions_are_found_again_after_a_timeout(kafka: KafkaSettings) -> None:
    async def positions(tps):
        calls.append(tps)
        if len(calls) == 1:
            raise KafkaTimeoutError
        return dict.fromkeys(tps, 1)

    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"covered", b"new"])
        app = app_for(kafka, name, group_id(), positions=positions)
        calls = []
        seen = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(rows(batch.columns()))

        async with running(app):
            await eventually(lambda: bool(seen) or app.failure is not None)
    assert seen == [(1, b"new")]
