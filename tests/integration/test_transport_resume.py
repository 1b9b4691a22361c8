"""No record is lost between the seek that follows a rebalance and the moment when Faust resumes the streams."""

import asyncio

import pytest

from fluvial.base.transport.app import BatchApp, batch_app
from fluvial.settings import KafkaSettings
from support.transport import app_for, committed, eventually, fresh_topic, group_id, produce, rows, running

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

VALUES = [b"1", b"2", b"3"]


class Reader:
    """An app that collects the values of a topic."""

    def __init__(self, kafka: KafkaSettings, name: str, group: str, batches: bool) -> None:
        self.kafka, self.name = kafka, name
        self.app: BatchApp = app_for(kafka, name, group) if batches else batch_app(group, kafka, topics=[])
        self.app.conf.broker_commit_interval = 0.2
        self.values: list[bytes | None] = []
        self.seeking = asyncio.Lock()

        @self.app.agent(self.app.batch_topic(name) if batches else self.app.topic(name))
        async def collect(stream):
            async for item in stream:
                async with self.seeking:  # later records wait in the buffer meanwhile
                    self.values += [value for _, value in rows(item.columns())] if batches else [item]

    async def ready(self) -> None:
        await eventually(self.app.tables.recovery.completed.is_set)

    def produce_after_next_seek(self) -> None:
        """Delay Faust after the seek, as a busy machine does, and let records arrive meanwhile."""
        consumer = self.app.consumer
        seek = consumer.perform_seek

        async def seek_and_produce() -> None:
            async with self.seeking:
                await seek()
                consumer.perform_seek = seek
                for value in VALUES:
                    await asyncio.to_thread(produce, self.kafka, self.name, [value])
                    await asyncio.sleep(0.2)  # time for a fetch that must not happen

        consumer.perform_seek = seek_and_produce

    async def start_long_fetch(self) -> None:
        """Return when a fetch has started that outlasts a rebalance."""
        thread, started = self.app.consumer._thread, []
        fetch = thread._fetch_records

        async def long_fetch(*args, **options):
            thread._fetch_records = fetch
            started.append(True)
            return await fetch(*args, **options | {"timeout": 100})

        thread._fetch_records = long_fetch
        await eventually(lambda: bool(started))


@pytest.mark.parametrize("batches", [True, False], ids=["batches", "events"])
async def test_fetch_that_outlasts_a_rebalance_loses_no_records(kafka: KafkaSettings, batches: bool) -> None:
    with fresh_topic(kafka) as name:
        group = group_id()
        reader = Reader(kafka, name, group, batches)
        async with running(reader.app):
            await reader.ready()
            await reader.start_long_fetch()
            reader.produce_after_next_seek()
            thread = reader.app.consumer._thread
            thread.thread_loop.call_soon_threadsafe(thread._consumer._coordinator.request_rejoin)
            await eventually(lambda: VALUES[-1] in reader.values)
        assert reader.values == VALUES
        assert committed(kafka, group, name) == [len(VALUES)]


async def test_member_that_had_no_partitions_loses_no_records(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as name:
        group = group_id()
        owner, spare = (Reader(kafka, name, group, batches=True) for _ in range(2))
        async with running(owner.app):
            await owner.ready()
            async with running(spare.app):
                await spare.ready()
                assert not spare.app.consumer.assignment()
                spare.produce_after_next_seek()
                await owner.app.stop()
                await eventually(lambda: VALUES[-1] in spare.values)
        assert spare.values == VALUES
