"""An ingest service with a publisher whose acknowledgements a test controls."""

import asyncio
import io
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import fastavro
import httpx

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import SchemaSource, StaticSchemas, load_schema
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.transport.outgoing import Headers, Record, group_by_record
from fluvial.base.web.keys import Grant
from fluvial.errors import PublishError
from fluvial.producers.convert.mapping import DeviceMessage, PayloadMapping
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules
from fluvial.producers.gateway.device_times import LiveMessages, Receipt
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.ingest import IngestService
from fluvial.producers.gateway.mqtt_dead_letters import RejectedMessage
from fluvial.producers.gateway.mqtt_routes import MqttRoute, read_message
from fluvial.producers.gateway.notices import HourlyWarnings
from fluvial.producers.gateway.validation import EventValidator

NOW_MS = 1_800_000_000_000
READINGS, POSTS = "iot.readings", "social.posts"


class HeldPublisher:
    """Stores published records and acknowledges them at once. After `hold`, batches wait for `release` or `fail`."""

    def __init__(self) -> None:
        self.records: list[tuple[str, bytes | None, bytes | None]] = []
        self.headers: list[Headers] = []
        self._held: list[asyncio.Future[None]] | None = None

    async def publish(self, topic: str, keys: Spans, values: Spans, headers: Any = None) -> "asyncio.Future[None]":
        return self.publish_at_once(topic, list(zip(keys.tolist(), values.tolist(), strict=True)), headers)

    def publish_at_once(self, topic: str, records: Sequence[Record], headers: Any = None) -> "asyncio.Future[None]":
        self.records += [(topic, *record) for record in records]
        self.headers += group_by_record(headers) if headers else [[] for _ in records]
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._held is None:
            done.set_result(None)
        else:
            self._held.append(done)
        return done

    @property
    def held(self) -> int:
        """The number of batches that wait for acknowledgement."""
        return len(self._held or ())

    def hold(self) -> None:
        """Stop acknowledging batches."""
        self._held = []

    def release(self) -> None:
        """Acknowledge the waiting batches, and later ones at once."""
        held, self._held = self._held or [], None
        for f in held:
            if not f.done():  # the caller may have cancelled it
                f.set_result(None)

    async def flush_or_abandon(self, within_seconds: float) -> None:
        self.fail()

    def fail(self) -> None:
        """Fail the waiting batches."""
        held, self._held = self._held or [], []
        for f in [f for f in held if not f.done()]:
            f.set_exception(PublishError("not acknowledged", hint="again"))


class RejectedMessages(list[RejectedMessage]):
    """Takes the place of the dead letters of an MQTT bridge."""

    async def __call__(self, table: str, messages: Sequence[RejectedMessage]) -> None:
        self.extend(messages)


def event_validator(
    topic: str = READINGS, privacy: PrivacyRules = NO_PRIVACY_RULES, schemas: SchemaSource | None = None
) -> EventValidator:
    """Return a topic's validator. Without ``schemas``, schema id 1 is the topic's event schema and 2 is a string."""
    event, key = (
        ("fluvial.iot.SensorReading", "sensor_id") if topic == READINGS else ("fluvial.social.SocialPost", "author_id")
    )
    schema = load_schema(event)
    return EventValidator(
        topic, schema, key=key, event_time="event_time",
        not_empty=frozenset({key, "metric"} if topic == READINGS else {key, "network"}),
        encoder=Encoder(schema, 1), decoder=Decoder(schema, schemas or StaticSchemas({1: schema, 2: {"type": "string"}})),
        max_ahead_ms=300_000, privacy=privacy,
    )  # fmt: skip


def ingest_service(publisher: Any, clock_ms: Callable[[], int] = lambda: NOW_MS, **options: Any) -> IngestService:
    """Return an ingest service for both topics."""
    defaults = {
        "max_in_flight": 10_000,
        "max_in_flight_bytes": 64 << 20,
        "ack_timeout_seconds": 10.0,
        "events_per_second": 0.0,
    }
    return IngestService(
        publisher,
        {READINGS: event_validator(), POSTS: event_validator(POSTS)},
        clock_ms=clock_ms,
        **{**defaults, **options},
    )  # type: ignore[arg-type]


@asynccontextmanager
async def http_client(
    publisher: HeldPublisher, grants: Mapping[str, Grant], headers: Mapping[str, str] | None = None
) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of the HTTP application, without a socket."""

    async def ready() -> str | None:
        return None

    app = http_app(ingest_service(publisher, max_in_flight=100), grants.get, ready, max_body_bytes=100_000)  # type: ignore[arg-type]
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://gateway", headers=headers) as client:
        yield client


def read_live_message(
    levels: Mapping[str, str],
    payload: bytes,
    validator: EventValidator | None = None,
    mapping: PayloadMapping | None = None,
    *,
    topic: str = "",
    received_ms: int = NOW_MS,
    warn: Callable[[str], None] = lambda _: None,
) -> list[Any]:
    """Return the events of an MQTT message, by default for the topic of sensor readings."""
    validator = validator or event_validator()
    route = MqttRoute(topic, validator.topic, mapping)
    events = read_message(route, DeviceMessage(topic, levels, payload, received_ms), validator, warn)
    LiveMessages(HourlyWarnings()).complete(events, validator, Receipt(received_ms, topic))
    return events


def reading(**fields: Any) -> dict[str, Any]:
    """Return a valid reading with some fields changed. None removes a field."""
    event = {"sensor_id": "s1", "metric": "t", "event_time": NOW_MS, "value": 21.5, **fields}
    return {k: v for k, v in event.items() if v is not None}


def published_readings(publisher: HeldPublisher) -> list[dict[str, Any]]:
    """Return the published sensor readings, with times in epoch ms."""
    schema = load_schema("fluvial.iot.SensorReading")
    found = []
    for topic, _, value in publisher.records:
        if topic == READINGS and value is not None:
            event: Any = fastavro.schemaless_reader(io.BytesIO(value[5:]), dict(schema), None)
            found.append({**event, "event_time": round(event["event_time"].timestamp() * 1000)})
    return found
