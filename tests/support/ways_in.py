"""Every way into a SQL table, as a function from the same events to what is stored. No servers are needed."""

import asyncio
import base64
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import duckdb
import httpx
import pyarrow as pa
import pyarrow.parquet as pq

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_arrow import table_arrays
from fluvial.base.formats.quoting import quote_text
from fluvial.base.web.keys import Grant
from fluvial.library.events import InvalidEventsError, encode_events
from fluvial.operations.imports.importing import adapt_file_options, import_plan
from fluvial.operations.writing import table_writer
from fluvial.operations.writing.rows import compute_inserted_rows
from fluvial.operations.writing.scripts import read_script
from fluvial.producers.convert.mapping import load_mappings
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES
from fluvial.producers.convert.sql_scalars import as_text, write_json
from fluvial.producers.event_topics import event_topic
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.formats import FileOptions, open_sources
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.input_files import input_files
from fluvial.producers.gateway.grpc_service import IngestServicer
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.ingest import SMALL_BATCH_EVENTS, IngestService
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttMessageParser
from fluvial.producers.gateway.mqtt_delivery import MqttDelivery, MqttMessage
from fluvial.producers.gateway.mqtt_routes import parse_routes
from fluvial.producers.gateway.sparkplug import SparkplugDecoder
from fluvial.producers.gateway.validation import EventValidator
from fluvial.schemas import ingest_pb2, sparkplug_pb2
from fluvial.serving.sql import Options
from fluvial.stream_apps.plan.graph import Catalog
from support.gateway_ingest import NOW_MS, HeldPublisher, RejectedMessages
from support.table_rows import decode, records_of, rows_of

TABLE = "t"
EVENTS_PATH = f"/v1/topics/{TABLE}/events"
# Each event has these two. Formats without fixed columns have places of their own for them.
STATION, TIME = "station", "event_time"
MAPPINGS = load_mappings(None)

# Values as Python's parser returns them from JSON.
Event = dict[str, Any]
# The keys and values of records.
Records = list[tuple[bytes, bytes]]


class Destination:
    """The table ``t``, with a gateway whose API key has a ``prefix``. ``rejected_messages`` are those of MQTT.

    With an ``idempotency_key``, each request has one. ``headers`` are those of the records that the gateway has last published.
    """

    def __init__(self, columns: str, options: str, folder: Path, prefix: str = "") -> None:
        self._definition = columns, options
        self.folder = folder
        self.grant = Grant("device", prefix=prefix)
        self.catalog = self.declare()
        self.table = self.catalog.tables[TABLE]
        self.topic = event_topic(self.catalog, TABLE)
        self.schema = self.topic.schema
        self.encoder = Encoder(self.schema, 1)
        self.validator = EventValidator(
            TABLE,
            self.schema,
            key=self.topic.key,
            event_time=self.topic.event_time,
            not_empty=self.topic.not_empty,
            encoder=self.encoder,
            decoder=Decoder(self.schema, StaticSchemas({1: self.schema})),
            max_ahead_ms=300_000,
            identity=self.topic.identity,
        )
        self.publisher = HeldPublisher()
        self.idempotency_key = None
        self.headers = []
        self.rejected_messages = RejectedMessages()

    def declare(self, *more_options: str) -> Catalog:
        columns, options = self._definition
        all_options = ", ".join(filter(None, (options, *more_options)))
        with_options = f" WITH ({all_options})" if all_options else ""
        return Catalog([Declaration.from_sql(f"CREATE TABLE {TABLE} ({columns}){with_options};")])

    @cached_property
    def ingest(self) -> IngestService:
        return IngestService(
            self.publisher,
            {TABLE: self.validator},
            max_in_flight=10_000,
            max_in_flight_bytes=64 << 20,
            ack_timeout_seconds=60,
            events_per_second=0,
            clock_ms=lambda: NOW_MS,
        )

    def connect(self) -> httpx.AsyncClient:
        app = http_app(self.ingest, lambda _: self.grant, None, max_body_bytes=8 << 20, mappings=MAPPINGS)
        return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway")

    async def post(self, path: str, bodies: list[str], content_type: str = "application/json") -> Records:
        """Send requests at the same time, and return what they publish."""
        async with self.connect() as http:
            requests = (
                http.post(path, content=body, headers={"content-type": content_type, **self.name_request(number)})
                for number, body in enumerate(bodies)
            )
            self.responses = await asyncio.gather(*requests)
        return self.take_records()

    async def receive(self, route: str, messages: list[tuple[str, bytes]]) -> Records:
        """Pass MQTT messages to the bridge, and return what it publishes."""
        routes = parse_routes(route, {TABLE: [field.name for field in self.validator.fields]}, MAPPINGS)
        parser = MqttMessageParser(self.ingest, routes, SparkplugDecoder(), BridgeCounts(), lambda _: None)
        batch = [MqttMessage(topic, payload, 1, 1, 1, NOW_MS) for topic, payload in messages]
        delivery = MqttDelivery(self.ingest, routes, self.rejected_messages, BridgeCounts())
        for topic, (events, origin) in parser.events_of(batch, 0, NOW_MS).items():
            assert await delivery.deliver(topic, events, origin, asyncio.Event())
        return self.take_records()

    def name_request(self, number: int) -> dict[str, str]:
        return {"idempotency-key": f"{self.idempotency_key}-{number}"} if self.idempotency_key else {}

    def take_records(self) -> Records:
        self.headers, self.publisher.headers = self.publisher.headers, []
        records, self.publisher.records = self.publisher.records, []
        return [(key, value) for _, key, value in records]

    def import_file(self, name: str, content: str | None = None) -> Records:
        path = self.folder / name
        if content is not None:
            path.write_text(content)
        # Texts for null, such as NA, are a convention of files.
        request = ImportRequest(nulls=())
        options = adapt_file_options(FileOptions(), self.topic, request)
        [source] = open_sources(input_files([path], None), options)
        plan = import_plan(self.topic, request, [source])
        self.notes = plan.notes
        encoder = EventEncoder(plan, self.encoder)
        return [one for chunk in source.chunks(plan.source_columns, ()) for one in list_records(encoder.encode(chunk))]

    def copy(self, record_format: str, values: list[bytes]) -> Records:
        catalog = self.declare(f"external = 'source', format = '{record_format}'")
        [topic] = catalog.external_topics("")
        decoder = JsonFormat() if record_format == "json" else AvroFormat(StaticSchemas({1: self.schema}))
        self.copied_table = catalog.tables[TABLE]
        converter = Converter(topic, catalog.schema_of(TABLE), decoder, 1)
        return list_records(converter.convert(records_of(values)).events)

    def encode(self, events: list[Event]) -> list[bytes]:
        """Return the valid events as Avro, for the ways that take typed values."""
        return self.validator.from_objects(events, NOW_MS).values.tolist()

    def as_arrow(self, events: list[Event]) -> pa.Table:
        """Return the columns that the events have, in their types and under the names that they use."""
        arrays = table_arrays(self.validator.table, decode(self.table, self.encode(events)).columns)
        names = {name: self.table.new_names.get(name, name) for event in events for name in event}
        return pa.table({name: arrays[column] for name, column in names.items() if column in arrays})

    def read(self, records: Records) -> list[dict[str, Any]]:
        """Return the rows that a worker gets, each with its record key."""
        table = self.__dict__.pop("copied_table", self.table)
        if not records:
            return []
        rows = rows_of(table, decode(table, [value for _, value in records]))
        return [{"record key": key, **row} for (key, _), row in zip(records, rows, strict=True)]


def list_records(batch: Any) -> Records:
    return list(zip(batch.keys.tolist(), batch.values.tolist(), strict=True))


def own_fields(event: Event) -> Event:
    return {name: value for name, value in event.items() if name not in (STATION, TIME)}


def epoch_ms(event: Event) -> int:
    return round(datetime.fromisoformat(event[TIME]).timestamp() * 1000)


def write_text(value: Any) -> str:
    return write_json(value) if isinstance(value, list | dict) else as_text(value)


def write_point(event: Event) -> str:
    def write_field(value: Any) -> str:
        if isinstance(value, int | float):
            return as_text(value) + ("i" if type(value) is int else "")
        return '"' + write_text(value).replace("\\", "\\\\").replace('"', '\\"') + '"'

    fields = (f"{name}={write_field(value)}" for name, value in own_fields(event).items() if value is not None)
    return f"{TABLE},{STATION}={event[STATION]} {','.join(fields)} {epoch_ms(event) * 10**6}"


def write_senml(event: Event) -> str:
    records = [{"bn": f"{event[STATION]}:", "bt": epoch_ms(event) / 1000}]
    for name, value in own_fields(event).items():
        if isinstance(value, int | float):
            records.append({"n": name, "vb" if isinstance(value, bool) else "v": value})
        elif value is not None:
            records.append({"n": name, "vs": write_text(value)})
    return write_json(records)


def write_sparkplug(event: Event) -> bytes:
    def write_metric(value: Any) -> dict[str, Any]:
        if type(value) is int and -(2**63) <= value < 2**63:
            return {"datatype": 4, "long_value": value % 2**64}
        if type(value) in (bool, float):
            return {"boolean_value" if type(value) is bool else "double_value": value}
        return {"is_null": True} if value is None else {"string_value": write_text(value)}

    metrics = [{"name": name, **write_metric(value)} for name, value in own_fields(event).items()]
    return sparkplug_pb2.Payload(timestamp=epoch_ms(event), seq=0, metrics=metrics).SerializeToString()


async def post_json(into: Destination, events: list[Event]) -> Records:
    return await into.post(EVENTS_PATH, [write_json(events)])


async def post_each(into: Destination, events: list[Event]) -> Records:
    return await into.post(EVENTS_PATH, list(map(write_json, events)))


async def post_json_lines(into: Destination, events: list[Event]) -> Records:
    body = "\n".join(map(write_json, events)) + "\n" * SMALL_BATCH_EVENTS
    return await into.post(EVENTS_PATH, [body], "application/x-ndjson")


async def post_cloud_events(into: Destination, events: list[Event]) -> Records:
    into.idempotency_key = None  # their ids take its place
    batch = [
        {"specversion": "1.0", "id": f"{event.get(TIME)}/{number}", "source": "s", "type": "t", "data": event}
        for number, event in enumerate(events)
    ]
    return await into.post(EVENTS_PATH, [write_json(batch)], "application/cloudevents-batch+json")


async def post_senml(into: Destination, events: list[Event]) -> Records:
    return await into.post(EVENTS_PATH, list(map(write_senml, events)), "application/senml+json")


async def post_with_preset(into: Destination, events: list[Event]) -> Records:
    uplinks = [
        {
            "end_device_ids": {"device_id": event[STATION]},
            "received_at": event[TIME],
            "uplink_message": {"decoded_payload": own_fields(event)},
        }
        for event in events
    ]
    return await into.post(f"{EVENTS_PATH}?mapping=ttn", list(map(write_json, uplinks)))


async def post_points(bucket: str, into: Destination, events: list[Event]) -> Records:
    return await into.post(f"/api/v2/write?bucket={bucket}", ["\n".join(map(write_point, events))], "text/plain")


async def call_grpc(into: Destination, events: list[Event]) -> Records:
    servicer = IngestServicer(into.ingest, lambda _: into.grant, window_bytes=1 << 20)
    calls = []
    for number, value in enumerate(into.encode(events)):
        context = SimpleNamespace(invocation_metadata=into.name_request(number).items, time_remaining=lambda: None)
        batch = ingest_pb2.AvroEvents(schema_id=1, events=[value[5:]])
        calls.append(servicer.Publish(ingest_pb2.PublishRequest(topic=TABLE, avro=batch), context))
    await asyncio.gather(*calls)
    return into.take_records()


async def publish_json(into: Destination, events: list[Event]) -> Records:
    messages = [
        (f"d/{event[STATION]}", write_json(own_fields(event) | {TIME: event[TIME]}).encode()) for event in events
    ]
    return await into.receive(f"d/{{{STATION}#}}={TABLE}", messages)


async def publish_with_preset(into: Destination, events: list[Event]) -> Records:
    payloads = [write_json(own_fields(event) | {"last_seen": event[TIME]}).encode() for event in events]
    topics = [f"zigbee2mqtt/{event[STATION]}" for event in events]
    return await into.receive(f"zigbee2mqtt:{TABLE}", list(zip(topics, payloads, strict=True)))


async def publish_sparkplug(into: Destination, events: list[Event]) -> Records:
    topics = [f"spBv1.0/{event[STATION].replace('/', '/NBIRTH/')}" for event in events]
    return await into.receive(f"spBv1.0/#={TABLE}", list(zip(topics, map(write_sparkplug, events), strict=True)))


async def import_json_lines(into: Destination, events: list[Event]) -> Records:
    return into.import_file("rows.ndjson", "\n".join(map(write_json, events)))


async def import_points(into: Destination, events: list[Event]) -> Records:
    return into.import_file("rows.lp", "\n".join(map(write_point, events)))


async def import_csv(into: Destination, events: list[Event]) -> Records:
    def write_cell(name: str, value: Any) -> str:
        if value is None:
            return ""
        is_blob = getattr(into.validator.table.types.get(name), "name", "") == "BLOB"
        text = "\\x" + base64.b64decode(value).hex() if is_blob else write_text(value)
        return '"' + text.replace('"', '""') + '"'

    lines = (",".join(write_cell(name, value) for name, value in event.items()) for event in events)
    return into.import_file("rows.csv", "\n".join([",".join(events[0]), *lines]))


async def import_parquet(into: Destination, events: list[Event]) -> Records:
    rows = into.as_arrow(events)
    for position, name in enumerate(rows.column_names):
        if getattr(into.validator.table.types.get(name), "name", "") == "UUID":
            uuids = [text and UUID(text).bytes for text in rows[name].to_pylist()]
            rows = rows.set_column(position, name, pa.array(uuids, pa.uuid()))
    pq.write_table(rows, into.folder / "rows.parquet")
    return into.import_file("rows.parquet")


async def copy_json(into: Destination, events: list[Event]) -> Records:
    return into.copy("json", [write_json(event).encode() for event in events])


async def copy_avro(into: Destination, events: list[Event]) -> Records:
    return into.copy("avro", into.encode(events))


async def insert_rows(into: Destination, events: list[Event]) -> Records:
    rows = into.as_arrow(events)
    columns = {name: into.table.new_names.get(name, name) for name in rows.column_names}
    types = {name: into.validator.table.types[column].name for name, column in columns.items()}
    # DuckDB cannot read its own text for a list of JSON.
    casts = (f"{name}::{'VARCHAR[]' if kind == 'JSON[]' else kind}::VARCHAR" for name, kind in types.items())
    texts = duckdb.from_arrow(rows).project(", ".join(casts)).fetchall()
    literals = [
        [
            "NULL" if text is None else quote_text(text) + "::VARCHAR[]" * (kind == "JSON[]")
            for text, kind in zip(row, types.values(), strict=True)
        ]
        for row in texts
    ]
    values = ", ".join(f"({', '.join(row)})" for row in literals)
    [insert] = read_script(f"INSERT INTO {TABLE} ({', '.join(columns.values())}) VALUES {values}", into.catalog)
    fields = {field.name: field for field in into.validator.fields}
    inserted = compute_inserted_rows(insert, fields, None, Options(), 256)
    destination = table_writer._Destination(into.topic, into.encoder, NO_PRIVACY_RULES, None, None, None)
    return [record for batch in table_writer._encode(inserted, destination) for record in list_records(batch)]


async def send_objects(into: Destination, events: list[Event]) -> Records:
    try:
        return list_records(encode_events(events, into.validator, NOW_MS))
    except InvalidEventsError as error:
        invalid_rows = {event.index for event in error.rejected}
        return await send_objects(into, [event for row, event in enumerate(events) if row not in invalid_rows])


async def send_arrow(into: Destination, events: list[Event]) -> Records:
    return list_records(encode_events(into.as_arrow(events), into.validator, NOW_MS))


@dataclass(frozen=True)
class Way:
    """A transport with a format.

    Attributes:
        has_api_key: whether a prefix restricts it.
        is_typed: whether its values have the types of their columns, so that they have only one spelling.
        reads_some_fields: whether it reads the declared columns from its source, instead of rejecting other fields.
    """

    send: Callable[[Destination, list[Event]], Any]
    has_api_key: bool = False
    is_typed: bool = False
    reads_some_fields: bool = False


WAYS: Mapping[str, Way] = {
    "http-json": Way(post_json, has_api_key=True),
    "http-combined": Way(post_each, has_api_key=True),
    "http-ndjson": Way(post_json_lines, has_api_key=True),
    "http-cloudevents": Way(post_cloud_events, has_api_key=True),
    "http-senml": Way(post_senml, has_api_key=True),
    "http-preset": Way(post_with_preset, has_api_key=True),
    "line-protocol-bucket": Way(partial(post_points, TABLE), has_api_key=True),
    "line-protocol-measurement": Way(partial(post_points, "telegraf"), has_api_key=True),
    "grpc": Way(call_grpc, has_api_key=True, is_typed=True),
    "mqtt-json": Way(publish_json),
    "mqtt-preset": Way(publish_with_preset),
    "mqtt-sparkplug": Way(publish_sparkplug),
    "file-ndjson": Way(import_json_lines, reads_some_fields=True),
    "file-csv": Way(import_csv, reads_some_fields=True),
    "file-line-protocol": Way(import_points, reads_some_fields=True),
    "file-parquet": Way(import_parquet, is_typed=True),
    "external-json": Way(copy_json, reads_some_fields=True),
    "external-avro": Way(copy_avro, is_typed=True),
    "insert": Way(insert_rows, is_typed=True),
    "library-objects": Way(send_objects),
    "library-arrow": Way(send_arrow, is_typed=True),
}
