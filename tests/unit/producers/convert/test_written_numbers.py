"""A number of JSON that becomes a text keeps its spelling, however it comes in."""

import pytest

from fluvial.base.formats.avro.sql_types import parse_sql_type
from fluvial.base.formats.avro.sql_values import stored_values
from fluvial.cli.publish import _parse_event
from fluvial.client.outbox import _json
from fluvial.producers.convert.json_values import parse_event_json
from fluvial.producers.convert.mapping import PayloadMapping
from fluvial.producers.event_topics import sql_field
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.inference.topics.tables import infer_topic_table
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from support.external_tables import as_records, declare_external, follow
from support.gateway_ingest import read_live_message
from support.table_imports import import_table, infer_and_import, write_lines
from support.table_producers import convert_values
from support.table_rows import table_of

NUMBERS = ["1.10", "1.1", "2.0", "7", "12E4", "1e-07", "0.00001", "0.00", "0.12345678901234567891"]
LIST = f"[{', '.join(NUMBERS)}]"


def write_values(folder, values, name="v"):
    return write_lines(folder, *(f'{{"id": {row}, "{name}": {value}}}' for row, value in enumerate(values)))


@pytest.mark.parametrize(
    ("name", "sql_type", "values", "expected"),
    [
        ("v", "VARCHAR", NUMBERS, NUMBERS),
        ("v", "VARCHAR", ["1.10", '"beta"', "null"], ["1.10", "beta", None]),
        ("v", "VARCHAR", ['{"$numberDouble": "1.10"}'], ["1.10"]),
        ("v", "VARCHAR[]", [LIST], [NUMBERS]),
        ("v", "STRUCT(a VARCHAR, b INTEGER)", ['{"a": 1.10, "b": 12E4}'], [{"a": "1.10", "b": 120_000}]),
        ("v", "ENUM('1.1', '1.10')", ["1.10"], ["1.10"]),
        ("customer_id", "VARCHAR", ["41.0", "1.10"], ["41.0", "1.10"]),
    ],
)
def test_import(tmp_path, name, sql_type, values, expected):
    table = table_of(SqlColumn("id", "BIGINT"), SqlColumn(name, sql_type), primary_key=("id",))
    assert import_table(table, write_values(tmp_path, values, name)).values(name) == expected


@pytest.mark.parametrize("first", ["3.2", '"3.2"'])
def test_inferred_types_keep_versions_apart(tmp_path, first):
    path = write_values(tmp_path, [first, "3.20"])
    assert infer_and_import(path)[1].values("v") == ["3.2", "3.20"]
    records = [line.replace(b"{", b'{"time": 1772360000, "steps": 5, ') for line in path.read_bytes().splitlines()]
    suggestion = infer_topic_table("apps", "json", JsonFormat(), [as_records(records)], None)
    assert [column.type for column in suggestion.table.columns if column.name == "v"] == ["VARCHAR"]
    assert suggestion.view.measure.name == "steps"


def test_publish_and_gateway():
    event = parse_event_json(_json(_parse_event(f'{{"v": {LIST}}}'.encode())).encode())
    list_type = parse_sql_type("VARCHAR[]")
    invalid = InvalidRows(1)
    column = convert_values([event["v"]], sql_field("v", list_type), invalid)
    assert stored_values(column, list_type) == [NUMBERS]
    column = convert_values(event["v"], sql_field("v", list_type.item), InvalidRows(len(NUMBERS)))
    assert stored_values(column, list_type.item) == NUMBERS


def test_mqtt_mapping():
    mapping = PayloadMapping(fields={"sensor_id": "{room}", "event_time": "{time}"})
    [reading] = read_live_message({}, b'{"room": 1.10, "time": 1.7E9, "power": 2.50}', mapping=mapping)
    assert reading == {"sensor_id": "1.10", "event_time": "1700000000.0", "metric": "power", "value": 2.5}


def test_external_topic():
    table = declare_external("id TEXT PRIMARY KEY, v TEXT[]", "")
    assert follow(table, [f'{{"id": 1.10, "v": {LIST}}}'.encode()]).rows == [{"id": "1.10", "v": NUMBERS}]
