"""Sparkplug's templates, data sets, arrays, nulls and qualities: each is stored as what it is, or rejected."""

import json
import struct

import pytest

from fluvial.schemas import sparkplug_pb2 as pb
from support.gateway_ingest import NOW_MS
from support.ways_in import TABLE, Destination

INT16, INT32, DOUBLE, STRING, DATA_SET, BYTES, TEMPLATE, INT16_ARRAY, BOOLEAN_ARRAY = 2, 3, 10, 12, 16, 17, 19, 23, 32
SERIES = "sensor_id VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL"
READINGS = "metric VARCHAR NOT NULL, value DOUBLE NOT NULL"
LEVEL = {"name": "level", "datatype": DOUBLE, "double_value": 2.5}
CELLS = [{"int_value": 2**32 - 4}, {"double_value": 0.5}]
BATCHES = {"columns": ["offset", "share"], "types": [INT32, DOUBLE], "rows": [{"elements": CELLS}]}


@pytest.fixture
def receive(tmp_path):
    """Return the values of the stored rows and the reasons of dead letters, for a birth and further messages."""

    async def receive(columns, *messages):
        into = Destination(f"{SERIES}, {columns}", "key = 'sensor_id', time = 'event_time'", tmp_path)
        payloads = [
            (
                f"spBv1.0/g/{'NDATA' if seq else 'NBIRTH'}/n",
                pb.Payload(timestamp=NOW_MS + seq, seq=seq, metrics=metrics).SerializeToString(),
            )
            for seq, metrics in enumerate(messages)
        ]
        rows = into.read(await into.receive(f"spBv1.0/#={TABLE}", payloads))
        return [tuple(row.values())[3:] for row in rows], [message.reason for message in into.rejected_messages]

    return receive


def template(*members, **fields):
    return {"template_value": {"metrics": members}, **fields}


def with_quality(code):
    return {"properties": {"keys": ["engUnit", "Quality"], "values": [{}, {"int_value": code}]}}


async def test_members_of_templates_have_the_paths_and_types_of_their_birth(receive):
    speed = {"name": "Speed", "datatype": INT16, "int_value": 1450}
    definition = {"name": "PumpType", "template_value": {"is_definition": True, "metrics": [speed]}}
    pump = template(speed, template({**LEVEL, "alias": 8}, name="Tank"), name="Pump7", alias=7, datatype=TEMPLATE)
    pump["template_value"]["parameters"] = [{"name": "Rated", "type": INT32, "int_value": 3000}]
    change = template(
        {"name": "Speed", "int_value": 2**32 - 20}, template({"alias": 8, "double_value": 1.5}, name="Tank"), alias=7
    )
    rows, reasons = await receive(READINGS, [definition, pump], [change])
    assert rows == [
        ("Pump7/Speed", 1450), ("Pump7/Tank/level", 2.5), ("Pump7/Rated", 3000), ("Pump7/Speed", -20), ("Pump7/Tank/level", 1.5),
    ]  # fmt: skip
    assert reasons == []


async def test_member_does_not_get_the_name_of_another_instance(receive):
    birth = [template({**LEVEL, "alias": 1}, name=name) for name in ("A", "B")]
    rows, reasons = await receive(READINGS, birth, [template({"alias": 1, "double_value": 9}, name="B")])
    assert (rows, reasons) == ([("A/level", 2.5), ("B/level", 2.5)], ["unknown alias 1: no birth has named it"])


@pytest.mark.parametrize(
    ("datatype", "data", "sql_type", "expected"),
    [
        (22, b"\xe9\x7b", "BIGINT[]", [-23, 123]),
        (23, b"\xd0\x8a\x30\x75", "BIGINT[]", [-30_000, 30_000]),
        (24, struct.pack("<i", -1), "BIGINT[]", [-1]),
        (25, struct.pack("<q", -(2**62)), "BIGINT[]", [-(2**62)]),
        (26, b"\xfa", "BIGINT[]", [250]),
        (27, b"\x88\xcc", "BIGINT[]", [52_360]),
        (28, b"\xff" * 4, "BIGINT[]", [2**32 - 1]),
        (29, b"\xff" * 8, "UBIGINT[]", [2**64 - 1]),
        (30, struct.pack("<2f", 1.5, -2), "DOUBLE[]", [1.5, -2]),
        (31, struct.pack("<d", 0.1), "DOUBLE[]", [0.1]),
        (32, b"\x09\x00\x00\x00\x34\xff", "BOOLEAN[]", [False, False, True, True, False, True, False, False, True]),
        (33, b"ABC\x00\x00hello\x00", "VARCHAR[]", ["ABC", "", "hello"]),
        (34, struct.pack("<q", NOW_MS), "BIGINT[]", [NOW_MS]),
    ],
)
async def test_array_has_the_type_of_its_birth(receive, datatype, data, sql_type, expected):
    birth = [{"name": "items", "alias": 1, "datatype": datatype}]
    assert await receive(f"items {sql_type}", birth, [{"alias": 1, "bytes_value": data}]) == ([(expected,)], [])


async def test_arrays_and_data_sets_become_readings_or_fill_columns(receive):
    metrics = [
        {"name": "phases", "datatype": INT16_ARRAY, "bytes_value": struct.pack("<2h", 230, 231)},
        {"name": "batches", "datatype": DATA_SET, "dataset_value": BATCHES},
        template(LEVEL, name="Tank"),
    ]
    readings = [("phases.0", 230), ("phases.1", 231), ("batches.0.offset", -4), ("batches.0.share", 0.5)]
    assert await receive(READINGS, metrics) == ([*readings, ("Tank/level", 2.5)], [])
    ((*numbers, batches),), _ = await receive("phases_0 INT, phases_1 INT, tank_level DOUBLE, batches JSON", metrics)
    assert (numbers, json.loads(batches)) == ([230, 231, 2.5], [{"offset": -4, "share": 0.5}])


@pytest.mark.parametrize(
    ("metric", "reason"),
    [
        ({"double_value": 0, **with_quality(0)}, "quality is bad"),
        ({"double_value": 0, **with_quality(500)}, "quality is stale"),
        ({"double_value": 0, **with_quality(64)}, "quality is 64"),
        (template(LEVEL, **with_quality(0)), "quality is bad"),
        (template({**LEVEL, **with_quality(500)}), 'quality is stale: "probe/level"'),
        ({"double_value": 0, "is_null": True}, "value: missing"),
        ({"datatype": STRING, "string_value": "0012"}, 'only numbers: "probe"'),
        ({"datatype": BYTES, "bytes_value": b"12"}, 'only numbers: "probe"'),
        ({"bytes_value": b"12"}, "may be an array"),
        ({"datatype": INT16_ARRAY, "bytes_value": b"123"}, "do not fit its datatype"),
        ({"datatype": BOOLEAN_ARRAY, "bytes_value": b"\x09\x00\x00\x00\x01"}, "do not fit its datatype"),
        ({"dataset_value": {**BATCHES, "types": [INT32]}}, "do not fit its columns"),
        ({"dataset_value": {**BATCHES, "columns": ["twice", "twice"]}}, "do not fit its columns"),
        ({"extension_value": b""}, "vendor's extension"),
    ],
)
async def test_value_that_is_no_good_reading_is_rejected_alone(receive, metric, reason):
    rows, (given_reason,) = await receive(READINGS, [{"name": "probe", **metric}, {**LEVEL, **with_quality(192)}])
    assert rows == [("level", 2.5)]
    assert reason in given_reason


async def test_null_is_stored_as_null(receive):
    metrics = [{**LEVEL, "is_null": True, **with_quality(0)}]
    assert await receive("level DOUBLE DEFAULT 1", metrics) == ([(None,)], [])
    assert await receive("metric VARCHAR, value DOUBLE", metrics) == ([("level", None)], [])
