"""The bridge that `mqtt.py` measures: SETTINGS TOPIC URL CORE. It prints a line when it is ready."""

import asyncio
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fluvial.producers.gateway.mqtt_dead_letters import RejectedMessage

EVENT = "fluvial.iot.SensorReading"
SCHEMA_ID = 1


async def bridge(settings_json: str, topic: str, url: str) -> None:
    """Bridge all topics under plants/ until killed."""
    from fluvial.base.formats.avro.decoder import Decoder
    from fluvial.base.formats.avro.encoder import Encoder
    from fluvial.base.formats.avro.schema import StaticSchemas, load_schema
    from fluvial.base.transport.publisher import Publisher
    from fluvial.producers.gateway.ingest import IngestService
    from fluvial.producers.gateway.metrics import BridgeCounts
    from fluvial.producers.gateway.mqtt import MqttBridge
    from fluvial.producers.gateway.mqtt_routes import MqttRoute
    from fluvial.producers.gateway.validation import EventValidator
    from fluvial.settings import Settings

    settings, schema = Settings.model_validate_json(settings_json), load_schema(EVENT)
    limits = settings.gateway
    validator = EventValidator(
        topic, schema, key="sensor_id", event_time="event_time", not_empty=frozenset({"sensor_id", "metric"}),
        encoder=Encoder(schema, SCHEMA_ID), decoder=Decoder(schema, StaticSchemas({SCHEMA_ID: schema})), max_ahead_ms=300_000,
    )  # fmt: skip
    validator.warm_up()

    async def exit_on_rejection(table: str, messages: "Sequence[RejectedMessage]") -> None:
        sys.exit(str(messages[0]))

    async with Publisher(settings.kafka) as publisher:
        service = IngestService(
            publisher, {topic: validator}, max_in_flight=limits.max_in_flight, ack_timeout_seconds=limits.ack_timeout_seconds,
            events_per_second=0, max_in_flight_bytes=limits.max_in_flight_bytes,
        )  # fmt: skip
        route = MqttRoute("plants/{site}/{sensor_id}/{metric}", topic)
        counts = BridgeCounts()
        mqtt_bridge = MqttBridge(service, [route], exit_on_rejection, counts, url=url, client_id="bench", group="bench")
        task = asyncio.create_task(mqtt_bridge.run(asyncio.Event()))
        while not counts.connected:  # noqa: ASYNC110 – another thread sets it
            await asyncio.sleep(0.01)
        print("ready", flush=True)
        await task


if __name__ == "__main__":
    os.sched_setaffinity(0, {int(sys.argv[4])})
    asyncio.run(bridge(*sys.argv[1:4]))
