"""Read a partition and a table for the oracle, without servers."""

import io
import json
import struct
from dataclasses import replace
from typing import Any
from uuid import UUID

import fastavro
import pytest
from confluent_kafka import Producer

from fluvial.operations.audit.plain_reading import parse
from fluvial.pipelines.declare.windows import Tumbling
from fluvial.pipelines.oracle.comparison import as_table
from fluvial.pipelines.oracle.from_kafka import decode
from fluvial.pipelines.oracle.oracle import Record
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.tables import Table
from support.http_server import Handler, http_server
from support.kafka_oracle import registry, run_oracle
from support.oracle_tables import compare

pytestmark = pytest.mark.slow

READING = {
    "type": "record",
    "name": "Reading",
    "fields": [
        {"name": "sensor", "type": "string"},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "value", "type": "double"},
    ],
}
WITH_SITE = READING | {"fields": [*READING["fields"], {"name": "site", "type": "string", "default": "here"}]}
PIPELINE = PlannedPipeline(
    source="readings",
    event="Reading",
    key=("sensor",),
    window=Tumbling(10),
    aggregates=("count", "sum"),
    table=Table("tens", ("sensor",)),
    event_time="at",
    lateness_ms=0,
    early_ms=3,
    value="value",
)


def framed(sensor: str, at: int, value: float) -> bytes:
    out = io.BytesIO()
    fastavro.schemaless_writer(out, parse(READING), {"sensor": sensor, "at": at, "value": value})
    return struct.pack(">bI", 0, 7) + out.getvalue()


def schema_by_id(number: int | UUID) -> Any:
    return {7: parse(READING)}[number]  # type: ignore[index]


def decoded(key: bytes | None, value: bytes | None, *headers: tuple[str, bytes], reader: Any = None) -> Record:
    return decode(offset=4, timestamp=9, key=key, value=value, headers=headers, schemas=schema_by_id, reader=reader)


def test_event_is_decoded_with_its_writer_schema() -> None:
    assert decoded(b"a", framed("a", -5, 1.5)) == Record(4, 9, "event", b"a", {"sensor": "a", "at": -5, "value": 1.5})


def test_schema_id_can_be_in_a_header() -> None:
    event, guid = framed("a", 5, 1.5)[5:], UUID(int=3)
    schemas = {guid: parse(READING), 7: parse(READING)}
    for header in (b"\1" + guid.bytes, b"\0\0\0\0\7"):
        headers = [("__value_schema_id", header)]
        found = decode(offset=4, timestamp=9, key=b"a", value=event, headers=headers, schemas=schemas.__getitem__)
        assert found.event == {"sensor": "a", "at": 5, "value": 1.5}


def test_defaults_of_the_reader_schema_are_used() -> None:
    event = decoded(b"a", framed("a", 5, 1.5), reader=parse(WITH_SITE)).event
    assert event == {"sensor": "a", "at": 5, "value": 1.5, "site": "here"}


def test_tick_is_a_null_value_with_a_number_in_its_header() -> None:
    assert decoded(None, None, ("fluvial-tick", b"-12")) == Record(4, 9, "tick", None, None, -12)
    assert decoded(b"a", None, ("fluvial-tick", b"12")) == Record(4, 9, "keyed_tick", b"a", None, 12)
    rekeyed = decoded(None, None, ("fluvial-upstream", b"3"), ("fluvial-tick", b"12"))
    assert rekeyed == Record(4, 9, "tick", None, None, 12, 3)


@pytest.mark.parametrize("number", [b"", b"1.5", b"1_0", b" 1", b"+1", "١".encode(), b"9223372036854775808"])
def test_tick_without_a_valid_number_is_bad(number: bytes) -> None:
    assert decoded(None, None, ("fluvial-tick", number)).kind == "bad"


def test_invalid_payload_is_bad() -> None:
    good = framed("a", 5, 1.5)
    for value in (None, b"", b"\1" + good[1:], good[:-1], good + b"\0", b"\0\0\0\0\x08" + good[5:]):
        assert decoded(b"a", value).kind == "bad"


def test_schema_is_requested_again_if_the_response_is_lost() -> None:
    requested_paths = []

    class ForgetfulRegistry(Handler):
        def do_GET(self) -> None:
            requested_paths.append(self.path)
            if len(requested_paths) > 1:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps({"schema": json.dumps(READING)}).encode())

    with http_server(ForgetfulRegistry) as url:
        assert registry(url)(7) == parse(READING)
    assert requested_paths == ["/schemas/ids/7"] * 2


@pytest.fixture
def mock_broker() -> tuple[Producer, str]:
    """Return a producer and the address of librdkafka's mock broker, which lives as long as the producer."""
    producer = Producer({"bootstrap.servers": "none:1", "test.mock.num.brokers": 1})
    (broker,) = producer.list_topics(timeout=60).brokers.values()
    return producer, f"{broker.host}:{broker.port}"


def test_oracle_reads_a_partition_to_its_end(mock_broker: tuple[Producer, str]) -> None:
    producer, address = mock_broker
    entries: list[tuple[bytes | None, bytes | None, list[tuple[str, bytes]]]] = [
        (b"a", framed("a", 3, 1.5), []),
        (b"a", framed("a", 4, 2.0), []),
        (b"a", b"garbage", []),
        (b"a", None, [("fluvial-tick", b"10")]),
    ]
    for key, value, headers in entries:
        producer.produce("readings", value, key, partition=0, headers=headers, timestamp=1_000)
    assert producer.flush(60) == 0
    results = run_oracle(PIPELINE, address, schema_by_id)
    (row,) = results[0].rows
    assert (row["sensor"], row["window_start"], row["sum"], row["final"]) == ("a", 0, 3.5, True)
    assert row["source_offset"] == 3
    assert results[0].ledger.dead_lettered == 1
    assert all(result.rows == [] for partition, result in results.items() if partition)


def row(start: int, offset: int, total: float, final: bool = True) -> dict[str, Any]:
    window = {"sensor": "a", "window_start": start, "window_end": start + 10, "count": 1, "sum": total, "duplicates": 0}
    return window | {"final": final, "generation": 1, "source_partition": 0, "source_offset": offset}


def test_row_with_the_greatest_timestamp_wins() -> None:
    table = as_table(PIPELINE, [row(0, 5, 2.0), row(0, 3, 1.0, final=False), row(10, 9, 3.0)])
    assert [(held["sum"], held["writetime"]) for held in table.values()] == [(2.0, 1 << 44 | 5), (3.0, 1 << 44 | 9)]


def test_every_differing_cell_is_reported() -> None:
    wanted = [row(0, 5, 0.0), row(10, 9, 3.0), row(20, 9, 4.0)]
    stored = list(as_table(PIPELINE, wanted).values())
    assert compare(PIPELINE, wanted, stored) == []
    stored[0] = stored[0] | {"sum": -0.0, "writetime": 5}
    extra = row(90, 9, 4.0) | {"writetime": 9}
    assert compare(PIPELINE, wanted, [stored[0], stored[1], extra]) == [
        "missing: sensor='a' window_start=20",
        "not expected: sensor='a' window_start=90",
        "sensor='a' window_start=0: sum is -0.0, should be 0.0",
        f"sensor='a' window_start=0: writetime is 5, should be {1 << 44 | 5}",
    ]


def test_empty_list_equals_null_and_all_nans_are_equal() -> None:
    topped = replace(PIPELINE, aggregates=("count", "top"), top="sensor")
    wanted = [row(0, 5, float("nan")) | {"top": [], "top_counts": []}]
    stored = [next(iter(as_table(topped, wanted).values())) | {"top": None, "top_counts": None, "sum": -float("nan")}]
    assert compare(topped, wanted, stored) == []
