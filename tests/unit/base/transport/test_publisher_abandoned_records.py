"""A publisher whose caller has stopped waiting: nothing remains that would delay the shutdown."""

import asyncio
from types import SimpleNamespace

import pytest

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.publisher import Publisher
from fluvial.base.web.keys import ANONYMOUS
from fluvial.errors import PublishError, TransportError
from fluvial.producers.gateway.ingest import BatchRejectedError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.worker.publishing import publisher_of
from support.gateway_ingest import READINGS, ingest_service, reading

pytestmark = pytest.mark.slow


async def test_unsent_records_do_not_delay_the_shutdown() -> None:
    publisher = Publisher(KafkaSettings(brokers="127.0.0.1:1"), max_in_flight=10, timeout_seconds=1)
    async with publisher:
        first = await publisher.publish("topic", None, spans_from_strings([b"x"] * 10))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await publisher.publish("topic", None, spans_from_strings([b"y"] * 10))
        with pytest.raises(PublishError):
            await first
        async with asyncio.timeout(60):
            await publisher.flush()


async def test_abandoned_records_do_not_delay_the_shutdown() -> None:
    async with asyncio.timeout(60):  # the publisher itself would retry for 120 s
        async with Publisher(KafkaSettings(brokers="127.0.0.1:1")) as publisher:
            sent = await publisher.publish("topic", None, spans_from_strings([b"x"]))
            await publisher.flush_or_abandon(0.05)
        with pytest.raises(PublishError):
            await sent


async def test_failed_worker_stops_while_brokers_are_unavailable() -> None:
    app = SimpleNamespace(failure=None)
    async with asyncio.timeout(60):
        async with publisher_of(app, Publisher(KafkaSettings(brokers="127.0.0.1:1"))) as publisher:
            sent = await publisher.publish("topic", None, spans_from_strings([b"x"]))
            app.failure = TransportError("handing over took too long", hint="…")
        with pytest.raises(PublishError):
            await sent


async def test_long_outage_keeps_no_failed_deliveries() -> None:
    publisher = Publisher(KafkaSettings(brokers="127.0.0.1:1"), timeout_seconds=0.2)
    async with publisher:
        for _ in range(3):
            with pytest.raises(PublishError):
                await (await publisher.publish("topic", None, spans_from_strings([b"x"])))
        assert publisher._failures == []


async def test_failure_of_a_traced_batch_is_raised_only_once() -> None:
    class FakeTraces:
        """A span, and a tracer that starts it for every batch."""

        traceparent = "00-1-1-01"

        def sending(self, topic: str, events: int) -> "FakeTraces":
            return self

        def __enter__(self) -> "FakeTraces":
            return self

        def __exit__(self, *_: object) -> None:
            pass

    publisher = Publisher(KafkaSettings(brokers="127.0.0.1:1"), timeout_seconds=0.2)
    async with publisher:
        service = ingest_service(publisher, traces=FakeTraces())
        with pytest.raises(BatchRejectedError, match="not acknowledged"):
            await service.submit(
                READINGS, ANONYMOUS, 2, lambda topic, now, prefix: topic.from_objects([reading()] * 2, now)
            )
