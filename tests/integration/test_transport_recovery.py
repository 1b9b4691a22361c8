"""Acknowledgements, start offsets and failures of workers with a real Kafka."""

import asyncio
import signal

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from faust.types import TP

from fluvial.base.transport.app import BatchTopic, batch_app
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.gaps import AcceptedGaps, Gap, GapPolicy, MissingOffsetsError, StartPosition
from fluvial.errors import ProvisioningError, TransportError
from fluvial.services.lifecycle import run_apps
from fluvial.settings import KafkaSettings
from support.transport import (
    app_for,
    committed,
    ends,
    eventually,
    failure_of,
    fresh_topic,
    group_id,
    members,
    produce,
    running,
)

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

NO_OFFSET = -1001


def delete_before(kafka: KafkaSettings, name: str, offset: int) -> None:
    """Delete the records before an offset, as retention does."""
    admin = AdminClient(librdkafka_config(kafka))
    for deleted in admin.delete_records([TopicPartition(name, 0, offset)]).values():
        deleted.result(30)


class AgentError(Exception):
    """Raised by the agents of these tests."""


async def test_failed_batch_is_not_acknowledged_but_read_again(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        group = group_id()
        produce(kafka, name, [b"good"])
        first = app_for(kafka, name, group)

        @first.agent(first.batch_topic(name))
        async def fails(stream):
            async for batch in stream:
                if batch.first_offset >= 1:
                    raise AgentError
                await eventually(lambda: committed(kafka, group, name) == [0])
                produce(kafka, name, [b"bad"])

        assert isinstance(await failure_of(first), AgentError)
        assert committed(kafka, group, name)[0] <= 1

        second = app_for(kafka, name, group)
        seen: list[int] = []

        @second.agent(second.batch_topic(name))
        async def works(stream):
            async for batch in stream:
                seen.extend(batch.columns().offset.tolist())

        async with running(second):
            await eventually(lambda: committed(kafka, group, name) == [2])
        assert 1 in seen


async def test_failed_single_event_is_not_acknowledged(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as batched, fresh_topic(kafka) as single:
        produce(kafka, single, [b"1", b"2", b"3"])
        group = group_id()
        app = app_for(kafka, batched, group)

        @app.agent(app.batch_topic(batched))
        async def batches(stream):
            async for _ in stream:
                pass

        @app.agent(app.topic(single))
        async def each(stream):
            async for value in stream:
                if value == b"2":
                    raise AgentError

        assert isinstance(await failure_of(app), AgentError)
        assert committed(kafka, group, single)[0] in (NO_OFFSET, 0, 1)


@pytest.mark.parametrize("moment", ["running", "draining"])
async def test_failing_timer_ends_all_tasks_of_the_app(kafka: KafkaSettings, moment: str) -> None:
    """Offsets are waiting for their commit, which the crashed consumer can no longer make."""
    has_read, is_draining, earlier_tasks = asyncio.Event(), asyncio.Event(), asyncio.all_tasks()

    async def hand_over(_):
        is_draining.set()
        await eventually(lambda: app.crash_reason is not None)

    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"event"])
        app = app_for(kafka, name, group_id(), on_revoked=hand_over)
        app.conf.broker_commit_interval = 1000

        @app.agent(app.batch_topic(name))
        async def reads(stream):
            async for _ in stream:
                has_read.set()

        @app.timer(0.1)
        async def fails():
            await has_read.wait()
            if moment == "draining":
                stopping = asyncio.create_task(app.stop())
                earlier_tasks.add(stopping)
                await is_draining.wait()
            raise AgentError

        assert isinstance(await failure_of(app), AgentError)
        await eventually(lambda: asyncio.all_tasks() <= earlier_tasks, 30)


async def test_cancelled_take_acknowledges_nothing(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as batched, fresh_topic(kafka) as single:
        produce(kafka, single, [b"%d" % i for i in range(10)])
        group = group_id()
        app = app_for(kafka, batched, group)

        @app.agent(app.topic(single))
        async def each(stream):
            async for _ in stream.take(10, within=1):
                raise AgentError

        assert isinstance(await failure_of(app), AgentError)
        assert committed(kafka, group, single)[0] in (NO_OFFSET, 0)


async def test_event_is_not_acknowledged_if_its_context_raises(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as batched, fresh_topic(kafka) as single:
        produce(kafka, single, [b"1", b"2", b"3"])
        group = group_id()
        app = app_for(kafka, batched, group)

        @app.agent(app.topic(single))
        async def each(stream):
            async for event in stream.noack().events():
                async with event:
                    if event.value == b"2":
                        raise AgentError

        assert isinstance(await failure_of(app), AgentError)
        assert committed(kafka, group, single)[0] in (NO_OFFSET, 0, 1)


async def test_noack_stream_commits_only_acknowledged_batches(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        for _ in range(3):
            produce(kafka, name, [b"x" * 1000] * 10)
        group = group_id()
        app = app_for(kafka, name, group, fetch_bytes=8_000)
        batches: list[FetchedBatch] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream.noack():
                batches.append(batch)  # noqa: PERF401 — the test needs one batch at a time

        async with running(app):
            await eventually(lambda: bool(batches) and batches[-1].next_offset == 30)
            await eventually(lambda: committed(kafka, group, name) == [0])  # the start offset
            for batch in batches:
                batch.ack()
            await eventually(lambda: committed(kafka, group, name) == [30])


@pytest.mark.parametrize("instance_id", ["worker-1", "auto"])
async def test_restarted_static_member_returns_without_a_rebalance(kafka: KafkaSettings, instance_id: str) -> None:
    with fresh_topic(kafka) as name:
        group = group_id()
        for round_ in (1, 2):
            produce(kafka, name, [b"1"])
            app = app_for(kafka, name, group, instance_id=instance_id)
            app.leaves_group = False  # as after SIGUSR1
            app.conf.broker_session_timeout = 240.0  # the second member has this time to join

            @app.agent(app.batch_topic(name))
            async def collect(stream):
                async for _ in stream:
                    pass

            async with running(app):
                await eventually(lambda: committed(kafka, group, name) == [round_])  # noqa: B023
                assert app.consumer_generation_id == 1
        assert members(kafka, group) == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
async def test_static_member_releases_its_partitions_at_once_after_sigterm(
    kafka: KafkaSettings, number: signal.Signals
) -> None:
    with fresh_topic(kafka, partitions=2) as name:
        group = group_id()
        apps = [app_for(kafka, name, group, instance_id="auto") for _ in range(2)]
        for app in apps:
            app.conf.broker_session_timeout = 240.0

            @app.agent(app.batch_topic(name))
            async def collect(stream):
                async for _ in stream:
                    pass

        first, second = apps
        async with running(second):
            service = asyncio.create_task(run_apps([first]))
            await eventually(
                lambda: first.started and len(first.consumer.prefixes) == len(second.consumer.prefixes) == 1
            )
            names = {app.conf.consumer_group_instance_id for app in apps}
            assert len(names) == 2
            signal.raise_signal(number)
            await service
            if number == signal.SIGTERM:
                await eventually(lambda: len(second.consumer.prefixes) == 2)  # long before the session expires
        assert members(kafka, group) == (0 if number == signal.SIGTERM else 1)


async def test_undecodable_record_stops_the_worker(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as batched, fresh_topic(kafka) as single:
        produce(kafka, single, [b'{"a": 1}', b"not json"])
        group = group_id()
        app = app_for(kafka, batched, group)

        @app.agent(app.topic(single, value_serializer="json"))
        async def each(stream):
            async for _ in stream:
                pass

        error = await failure_of(app)
        assert isinstance(error, TransportError)
        assert f"{single}[0]@1" in str(error)
        assert committed(kafka, group, single)[0] in (NO_OFFSET, 0, 1)


async def test_panic_of_native_code_stops_the_worker(kafka: KafkaSettings) -> None:
    class Panic(BaseException):
        """Like pyo3's PanicException."""

    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"1"])
        app = app_for(kafka, name, group_id())

        @app.agent(app.batch_topic(name))
        async def fails(stream):
            async for _ in stream:
                raise Panic

        error = await failure_of(app)
        assert isinstance(error, TransportError)
        assert "Panic" in str(error)


async def test_only_the_finished_prefix_is_committed(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        for _ in range(5):
            produce(kafka, name, [b"x" * 1000] * 20)
        group = group_id()
        app = app_for(kafka, name, group, fetch_bytes=20_000)
        held: list[FetchedBatch] = []

        @app.agent(app.batch_topic(name))
        async def hold(stream):
            async for batch in stream:
                batch.hold()
                held.append(batch)

        async with running(app):
            await eventually(lambda: bool(held) and held[-1].next_offset == 100)
            assert len(held) >= 4
            for batch in held[1:]:
                batch.ack()
            await app.consumer.commit()
            assert committed(kafka, group, name) == [0]
            held[0].ack()
            await eventually(lambda: committed(kafka, group, name) == [100])


async def test_position_with_deleted_records_stops_the_worker(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"%d" % i for i in range(10)])
        delete_before(kafka, name, 6)

        async def positions(tps: frozenset[TP]) -> dict[TP, int]:
            return {TP(name, 0): 4}

        app = app_for(kafka, name, group_id(), positions=positions)

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for _ in stream:
                pass

        error = await failure_of(app)
        assert isinstance(error, MissingOffsetsError)
        assert "2 offsets were deleted unread; the first remaining record is from 20" in str(error)
        [gap] = error.gaps
        assert (gap.wanted, gap.first, gap.end) == (4, 6, 10)


async def test_accepted_gap_is_reported_and_skipped(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"%d" % i for i in range(10)])
        delete_before(kafka, name, 6)
        skipped: list[Gap] = []

        async def on_skipped(gap: Gap) -> None:
            skipped.append(gap)

        async def positions(tps: frozenset[TP]) -> dict[TP, StartPosition]:
            return {TP(name, 0): StartPosition(2, required=4)}

        gaps = GapPolicy(AcceptedGaps([f"{name}:0@4"]), on_skipped)
        app = app_for(kafka, name, group := group_id(), positions=positions, gaps=gaps)
        seen: list[int] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(batch.columns().offset.tolist())

        async with running(app):
            await eventually(lambda: committed(kafka, group, name) == [10])
        assert seen == [6, 7, 8, 9]
        assert [(g.wanted, g.first, g.lost) for g in skipped] == [(4, 6, 2)]


async def test_offsets_that_are_not_required_may_be_deleted(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"%d" % i for i in range(10)])
        delete_before(kafka, name, 6)

        async def positions(tps: frozenset[TP]) -> dict[TP, StartPosition]:
            return {TP(name, 0): StartPosition(0, required=8)}

        app = app_for(kafka, name, group := group_id(), positions=positions)
        seen: list[int] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(batch.columns().offset.tolist())

        async with running(app):
            await eventually(lambda: committed(kafka, group, name) == [10])
        assert seen == [6, 7, 8, 9]


async def test_deleted_committed_offset_is_ignored_if_the_app_has_a_position(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        group = group_id()
        produce(kafka, name, [b"%d" % i for i in range(10)])
        reader = Consumer(librdkafka_config(kafka) | {"group.id": group})
        reader.commit(offsets=[TopicPartition(name, 0, 2)], asynchronous=False)
        reader.close()
        delete_before(kafka, name, 6)

        async def positions(tps: frozenset[TP]) -> dict[TP, int]:
            await asyncio.sleep(1)  # long enough for a client that starts reading by itself to reach the gap
            return {TP(name, 0): 8}

        app = app_for(kafka, name, group, positions=positions)
        seen: list[int] = []

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for batch in stream:
                seen.extend(batch.columns().offset.tolist())

        async with running(app):
            await eventually(lambda: committed(kafka, group, name) == [10])
        assert seen == [8, 9]


async def test_position_beyond_the_end_stops_the_worker(kafka: KafkaSettings) -> None:
    async def positions(tps: frozenset[TP]) -> dict[TP, int]:
        return {TP(name, 0): 1_000_000}

    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"1"])
        app = app_for(kafka, name, group_id(), positions=positions)

        @app.agent(app.batch_topic(name))
        async def collect(stream):
            async for _ in stream:
                pass

        error = await failure_of(app)
        assert isinstance(error, TransportError)
        assert "from offset 1000000: the log has the offsets 0 to 0; it was truncated" in str(error)


async def test_missing_topic_or_wrong_partition_count_is_rejected_at_start(kafka: KafkaSettings) -> None:
    missing = app_for(kafka, "test-that-nobody-made", group_id())
    assert isinstance(await failure_of(missing), ProvisioningError)
    with fresh_topic(kafka, partitions=2) as name:
        other = app_for(kafka, name, group_id(), partitions=4)
        error = await failure_of(other)
        assert isinstance(error, ProvisioningError)
        assert "has 2 partitions, not 4" in str(error)


async def test_held_batch_without_acknowledgement_stops_the_worker(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"1"])
        app = app_for(kafka, name, group_id(), stall_seconds=2)

        @app.agent(app.batch_topic(name))
        async def forgets(stream):
            async for batch in stream:
                batch.hold()

        error = await failure_of(app)
        assert isinstance(error, TransportError)
        assert f"{name}[0] at 0 of 1" in str(error)


async def test_expected_wait_does_not_stop_the_worker(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"1"])
        group = group_id()
        app = app_for(kafka, name, group, stall_seconds=2)

        @app.agent(app.batch_topic(name))
        async def waits(stream):
            async for _ in stream:
                with app.expected_wait("the database is unavailable"):
                    await asyncio.sleep(5)

        async with running(app):
            await eventually(lambda: committed(kafka, group, name) == ends(kafka, name))


async def test_slow_agent_does_not_delay_another_topic(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka, partitions=4) as slow, fresh_topic(kafka) as quick:
        for _ in range(10):
            for partition in range(4):
                produce(kafka, slow, [b"x" * 1000] * 10, partition=partition)
        app = batch_app(
            group_id(), kafka, topics=[BatchTopic(slow), BatchTopic(quick)], fetch_bytes=12_000, buffered_batches=2
        )
        processing, may_continue, seen = asyncio.Event(), asyncio.Event(), []

        @app.agent(app.batch_topic(slow))
        async def waits(stream):
            async for _ in stream:
                processing.set()
                await may_continue.wait()

        @app.agent(app.batch_topic(quick))
        async def reads(stream):
            async for batch in stream:
                seen.extend(batch.columns().offset.tolist())

        async with running(app):
            await processing.wait()
            for n in range(1, 11):
                produce(kafka, quick, [b"1"])
                await eventually(lambda: len(seen) == n)  # noqa: B023
            may_continue.set()


async def test_two_workers_share_partitions_without_loss_or_repetition(kafka: KafkaSettings) -> None:
    partitions, total = 4, 400
    with fresh_topic(kafka, partitions=partitions) as name:
        group = group_id()
        checkpoints: dict[TP, int] = {}  # the next offset of each partition
        seen: dict[TP, list[int]] = {TP(name, p): [] for p in range(partitions)}
        revoked: list[frozenset[TP]] = []

        def worker() -> object:
            async def positions(tps: frozenset[TP]) -> dict[TP, int]:
                return {tp: checkpoints[tp] for tp in tps if tp in checkpoints}

            async def on_revoked(tps: frozenset[TP]) -> None:
                revoked.append(tps)

            app = app_for(kafka, name, group, positions=positions, on_revoked=on_revoked, fetch_bytes=5_000)

            @app.agent(app.batch_topic(name))
            async def collect(stream):
                async for batch in stream:
                    tp = TP(batch.topic, batch.partition)
                    offsets = batch.columns().offset.tolist()
                    await asyncio.sleep(0.01)
                    seen[tp].extend(offsets)
                    checkpoints[tp] = batch.next_offset

            return app

        def publish(count: int) -> None:
            for p in range(partitions):
                produce(kafka, name, [b"x" * 200] * (count // partitions), partition=p)

        first, second = worker(), worker()
        async with running(first):
            publish(total // 2)
            await eventually(lambda: sum(map(len, seen.values())) >= total // 4)
            async with running(second):
                await eventually(lambda: len(second.consumer.prefixes) == 2 and len(first.consumer.prefixes) == 2)
                publish(total // 2)
                await eventually(lambda: sum(map(len, seen.values())) >= total)
            await eventually(lambda: len(first.consumer.prefixes) == partitions)
            await eventually(lambda: committed(kafka, group, name, partitions) == [total // partitions] * partitions)
        assert all(offsets == list(range(total // partitions)) for offsets in seen.values())
        assert frozenset(seen) in revoked  # the eager protocol revokes all partitions in a rebalance


async def test_stuck_agent_does_not_block_a_rebalance_indefinitely(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka, partitions=2) as name:
        produce(kafka, name, [b"1"])
        group = group_id()
        stuck, other = (app_for(kafka, name, group, drain_seconds=2) for _ in range(2))
        processing = asyncio.Event()

        @stuck.agent(stuck.batch_topic(name))
        async def hangs(stream):
            async for _ in stream:
                processing.set()
                await asyncio.sleep(3600)

        @other.agent(other.batch_topic(name))
        async def works(stream):
            async for _ in stream:
                pass

        failing = asyncio.ensure_future(failure_of(stuck))
        await processing.wait()
        async with running(other):
            error = await failing
            assert isinstance(error, TransportError)
            assert "did not finish" in str(error)
            await eventually(lambda: committed(kafka, group, name, 2)[0] == 1)


async def test_stop_commits_finished_batches_and_revokes_partitions_once(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        produce(kafka, name, [b"1", b"2"])
        group = group_id()
        revoked: list[frozenset[TP]] = []
        held: list[FetchedBatch] = []

        async def on_revoked(tps: frozenset[TP]) -> None:
            revoked.append(tps)
            for batch in held:
                batch.ack()

        app = app_for(kafka, name, group, on_revoked=on_revoked)
        app.conf.broker_commit_interval = 60.0

        @app.agent(app.batch_topic(name))
        async def hold(stream):
            async for batch in stream:
                batch.hold()
                held.append(batch)

        async with running(app):
            await eventually(lambda: bool(held) and held[-1].next_offset == 2)
        assert revoked == [frozenset({TP(name, 0)})]
        assert committed(kafka, group, name) == [2]
