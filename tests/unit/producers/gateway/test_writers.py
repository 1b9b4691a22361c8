"""Only requests with an unknown schema wait for an unresponsive registry."""

import asyncio
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from fluvial.base.formats.avro.schema import RegistryUnavailableError, load_schema
from fluvial.base.web.keys import ANONYMOUS
from fluvial.producers.gateway import writer_schemas
from fluvial.producers.gateway.ingest import BatchRejectedError, IngestService
from fluvial.producers.gateway.validation import EventValidator, ValidatedBatch, frame_events
from fluvial.producers.gateway.writer_schemas import CachedSchemas, SchemaNotCachedError
from support.gateway_ingest import READINGS, HeldPublisher, event_validator, ingest_service, reading
from support.transport import eventually


class BlockingRegistry:
    """Returns schema 1 immediately. For other ids it blocks until ``go`` is set, and then fails."""

    def __init__(self) -> None:
        self.asked = 0
        self.go = threading.Event()

    def by_id(self, schema_id: int) -> Any:
        if schema_id == 1:
            return load_schema("fluvial.iot.SensorReading")
        self.asked += 1
        assert self.go.wait(60)
        raise RegistryUnavailableError("away", hint="again")


@pytest.fixture
def registry() -> Iterator[BlockingRegistry]:
    source = BlockingRegistry()
    yield source
    source.go.set()


def of_schema(schema_id: int) -> Any:
    def check(topic: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
        return topic.from_framed(frame_events(schema_id, [b"x"]), now_ms, prefix=prefix)

    return check


def typed(topic: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
    return topic.from_objects([reading()], now_ms, prefix=prefix)


async def test_other_requests_are_served_while_one_waits_for_the_registry(registry: BlockingRegistry) -> None:
    service: IngestService = ingest_service(HeldPublisher())
    service.topics = {READINGS: event_validator(schemas=CachedSchemas(registry))}
    waiting = asyncio.create_task(service.submit(READINGS, ANONYMOUS, 1, of_schema(7)))
    await eventually(lambda: registry.asked == 1)
    assert (await service.submit(READINGS, ANONYMOUS, 1, typed)).accepted == 1
    assert not waiting.done()
    registry.go.set()
    with pytest.raises(BatchRejectedError) as refused:
        await waiting
    assert refused.value.kind == "unavailable"


def test_registry_is_queried_once_at_a_time_and_not_soon_after_a_failure(
    registry: BlockingRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer_schemas, "REQUEST_SECONDS", 0.01)
    now = 0.0
    source = CachedSchemas(registry, lambda: now)

    def ask() -> None:
        with pytest.raises(RegistryUnavailableError, match="away"):
            source.by_id(7)

    first = threading.Thread(target=ask)
    first.start()
    while not registry.asked:
        time.sleep(0.001)
    with pytest.raises(RegistryUnavailableError, match="schema id 8"):
        source.by_id(8)
    registry.go.set()
    first.join(60)
    with pytest.raises(RegistryUnavailableError):
        source.by_id(1)
    assert registry.asked == 1
    now = writer_schemas.RETRY_SECONDS
    assert source.by_id(1)["name"] == "SensorReading"


async def test_registry_is_not_queried_on_the_event_loop(registry: BlockingRegistry) -> None:
    with pytest.raises(SchemaNotCachedError):
        CachedSchemas(registry).by_id(1)
