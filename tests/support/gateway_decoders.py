"""All decoders of the gateway as functions of bytes, for fuzzing. They must accept or reject any input without a crash."""

import gzip
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import cbor2
import pyarrow as pa

from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.bodies import PARSERS, decompress_body, parse_body
from fluvial.producers.gateway.grpc_service import _batch_check
from fluvial.producers.gateway.ingest import BatchRejectedError
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.producers.gateway.sparkplug import SparkplugDecoder
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import sparkplug_pb2
from support.gateway_ingest import NOW_MS, POSTS, READINGS, event_validator, read_live_message, reading

LIMIT = 1 << 20
VALIDATORS = (event_validator(READINGS), event_validator(POSTS))

Decoder = Callable[[bytes], None]


def decode_http(content_type: str, data: bytes) -> None:
    """Decode an HTTP body for both topics."""
    for validator in VALIDATORS:
        try:
            events, check = parse_body(data, content_type)
            result = check(validator, NOW_MS, "")
        except BatchRejectedError:
            continue
        assert result.accepted + len(result.rejected) <= max(events, 0)
        assert all(0 <= r.index < max(events, 1) for r in result.rejected)


def decompress(encoding: str, data: bytes) -> None:
    """Decompress an HTTP body with a Content-Encoding."""
    with suppress(BatchRejectedError):
        assert len(decompress_body(data, encoding, LIMIT)) <= LIMIT


def decode_grpc(data: bytes) -> None:
    """Decode a gRPC message for both topics."""
    from google.protobuf.message import DecodeError

    try:
        request = pb.PublishRequest.FromString(data)
    except DecodeError:
        return
    for validator in VALIDATORS:
        try:
            events, check = _batch_check(request)
            result = check(validator, NOW_MS, "")
        except BatchRejectedError:
            continue
        assert result.accepted + len(result.rejected) == events


def decode_mqtt(data: bytes) -> None:
    """Decode a plain MQTT payload."""
    events = read_live_message({"sensor_id": "s", "metric": "t"}, data, VALIDATORS[0])
    result = VALIDATORS[0].from_objects(events, NOW_MS)
    assert result.accepted + len(result.rejected) == len(events)


def decode_sparkplug(data: bytes) -> None:
    """Decode the same bytes as birth and data messages of one Sparkplug node."""
    nodes = SparkplugDecoder()
    for kind in ("NBIRTH", "NDATA", "DDATA"):
        topic = f"spBv1.0/g/{kind}/n" + ("/d" if kind[0] == "D" else "")
        events = [e for _, e in nodes.decode(MqttMessage(topic, data, 0, 0, 1, NOW_MS)).events]
        assert all(isinstance(e, dict | UnparsedEvent) for e in events)
        VALIDATORS[0].from_objects(events, NOW_MS)


DECODERS: Mapping[str, Decoder] = {
    **{kind: partial(decode_http, kind) for kind in PARSERS},
    **{encoding: partial(decompress, encoding) for encoding in ("gzip", "zstd")},
    "grpc": decode_grpc, "mqtt": decode_mqtt, "sparkplug": decode_sparkplug,
}  # fmt: skip


def seeds() -> dict[str, bytes]:
    """Return a valid input for every decoder. Mutations of valid input reach more code than random bytes."""
    events = [reading(), reading(sensor_id="s2", unit="C", sequence=3)]
    lines = "\n".join(map(json.dumps, events)).encode()
    cloud = [{"specversion": "1.0", "id": "1", "source": "x", "type": "t", "data": e} for e in events]
    senml = [{"bn": "s1:", "bt": 1.7e9, "n": "t", "v": 1, "u": "C"}, {"n": "h", "t": -1, "v": 2.5}]
    checked = VALIDATORS[0].from_objects(events, NOW_MS)
    framed = [checked.values.bytes_at(i) or b"" for i in range(2)]
    typed = [pb.SensorReading(sensor_id="s", metric="t", event_time_ms=NOW_MS, value=1.0)]
    node = [sparkplug_pb2.Payload.Metric(name="t", alias=1, timestamp=NOW_MS, datatype=10, double_value=1.0)]
    avro = b"".join(len(f).to_bytes(4, "big") + f for f in framed)
    return {
        "application/json": json.dumps(events).encode(),
        "application/x-ndjson": lines, "application/jsonl": lines,
        "application/cloudevents-batch+json": json.dumps(cloud).encode(),
        "application/cloudevents+json": json.dumps(cloud[0]).encode(),
        "application/senml+json": json.dumps(senml).encode(),
        "application/senml+cbor": cbor2.dumps([{-2: "s1:", -3: 1.7e9, 0: "t", 2: 1}, {0: "h", 6: -1, 2: 2.5}]),
        "application/avro": avro,
        "application/vnd.apache.avro+binary": b"\xc3\x01" + VALIDATORS[0].fingerprint + framed[0][5:],
        "gzip": gzip.compress(lines), "zstd": pa.Codec("zstd").compress(lines, asbytes=True),
        "grpc": pb.PublishRequest(topic="iot.readings", readings=pb.SensorReadings(events=typed)).SerializeToString(),
        "mqtt": json.dumps(senml).encode(),
        "sparkplug": sparkplug_pb2.Payload(timestamp=NOW_MS, seq=0, metrics=node).SerializeToString(),
    }  # fmt: skip
