"""The gateway that `gateway.py` measures, or the baseline: SETTINGS TOPIC KIND CORE."""

import asyncio
import os
import sys

HTTP_PORT, GRPC_PORT = 28_070, 28_071
EVENT = "fluvial.iot.SensorReading"
SCHEMA_ID = 1


async def gateway(settings_json: str, topic: str) -> None:
    """Serve gRPC and HTTP without authentication."""
    import uvicorn

    from fluvial.base.formats.avro.decoder import Decoder
    from fluvial.base.formats.avro.encoder import Encoder
    from fluvial.base.formats.avro.schema import StaticSchemas, load_schema
    from fluvial.base.transport.bulk import BulkPublisher
    from fluvial.base.web.keys import ANONYMOUS
    from fluvial.producers.gateway.grpc_service import grpc_server
    from fluvial.producers.gateway.http_app import http_app
    from fluvial.producers.gateway.ingest import IngestService
    from fluvial.producers.gateway.validation import EventValidator
    from fluvial.settings import Settings

    settings, schema = Settings.model_validate_json(settings_json), load_schema(EVENT)
    limits = settings.gateway
    validator = EventValidator(
        topic, schema, key="sensor_id", event_time="event_time", not_empty=frozenset({"sensor_id", "metric"}),
        encoder=Encoder(schema, SCHEMA_ID), decoder=Decoder(schema, StaticSchemas({SCHEMA_ID: schema})), max_ahead_ms=300_000,
    )  # fmt: skip
    validator.warm_up()

    async def ready() -> str | None:
        return None

    async with BulkPublisher(settings.kafka) as publisher:
        service = IngestService(
            publisher, {topic: validator}, max_in_flight=limits.max_in_flight,
            max_in_flight_bytes=limits.max_in_flight_bytes, ack_timeout_seconds=limits.ack_timeout_seconds,
            events_per_second=0,
        )  # fmt: skip
        app = http_app(service, lambda _: ANONYMOUS, ready, max_body_bytes=limits.max_body_bytes)
        rpc, _ = grpc_server(
            service, lambda _: ANONYMOUS, window_bytes=limits.window_bytes, max_message_bytes=limits.max_body_bytes
        )
        rpc.add_insecure_port(f"127.0.0.1:{GRPC_PORT}")
        await rpc.start()
        config = uvicorn.Config(
            app, host="127.0.0.1", port=HTTP_PORT, log_config=None, access_log=False, lifespan="off"
        )
        await uvicorn.Server(config).serve()
        await rpc.stop(1)


async def baseline(settings_json: str, topic: str) -> None:
    """Serve a FastAPI route that calls `produce` for each event and waits for its delivery."""
    import json

    import uvicorn
    from confluent_kafka import Producer
    from fastapi import FastAPI, Request
    from pydantic import BaseModel

    from fluvial.settings import Settings

    class Reading(BaseModel):
        sensor_id: str
        site: str = ""
        metric: str
        event_time: int
        value: float
        unit: str | None = None
        sequence: int | None = None

    settings = Settings.model_validate_json(settings_json)
    producer = Producer({"bootstrap.servers": settings.kafka.brokers, "acks": "all", "enable.idempotence": True})
    app, loop = FastAPI(), asyncio.get_running_loop()

    async def poll() -> None:
        while True:
            producer.poll(0)
            await asyncio.sleep(0.001)

    @app.post("/v1/topics/{name}/events")
    async def publish(name: str, request: Request) -> dict[str, int]:
        waiting = []
        for line in (await request.body()).splitlines():
            reading = Reading.model_validate_json(line)
            done = loop.create_future()
            producer.produce(
                name, json.dumps(reading.model_dump()).encode(), reading.sensor_id.encode(),
                on_delivery=lambda error, _, done=done: done.set_result(error),
            )  # fmt: skip
            waiting.append(done)
        assert not any([await w for w in waiting])
        return {"accepted": len(waiting)}

    @app.get("/healthz")
    async def healthz() -> dict[str, str]:
        return {"status": "alive"}

    polling = asyncio.create_task(poll())
    config = uvicorn.Config(app, host="127.0.0.1", port=HTTP_PORT, log_config=None, access_log=False)
    await uvicorn.Server(config).serve()
    polling.cancel()


if __name__ == "__main__":
    os.sched_setaffinity(0, {int(sys.argv[4])})
    serve = baseline if sys.argv[3] == "baseline" else gateway
    asyncio.run(serve(sys.argv[1], sys.argv[2]))
