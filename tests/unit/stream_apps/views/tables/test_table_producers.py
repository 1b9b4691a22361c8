"""Gateway, client, library, import and copier write all types to both kinds of table, and the archive stores them."""

import math
import re
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from fluvial import Declaration, External
from fluvial.base.archive.events import event_row_format
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.cli import build_app
from fluvial.cli.publish import _parse_event
from fluvial.client.outbox import _json
from fluvial.library.events import InvalidEventsError, encode_events, encode_table_rows
from fluvial.producers.convert.json_values import parse_json_lines
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.inference.topics.tables import infer_topic_table
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from support.table_producers import NOW_MS, converter_of, import_file, read_back, validator_of
from support.table_rows import COLUMNS, EVENT_TIME, MOMENT, ROWS, decode, records_of, table_of, write

EVENTS = table_of(EVENT_TIME, *COLUMNS, time="moment", key="c1")
CHANGING = table_of(EVENT_TIME, *COLUMNS, primary_key=("moment",))
TIMED_ROWS = [{"moment": MOMENT} | row for row in ROWS]
LINES = [_json(row).encode() for row in TIMED_ROWS]
both_kinds = pytest.mark.parametrize("table", [EVENTS, CHANGING], ids=["events", "changing"])


@both_kinds
def test_all_producers_write_the_same_records(table, tmp_path):
    validator = validator_of(table)
    validator.warm_up()
    expected = encode_events(TIMED_ROWS, validator, NOW_MS)
    assert read_back(table, expected) == TIMED_ROWS
    (tmp_path / "rows.ndjson").write_bytes(b"\n".join(LINES))
    writer = table_schema(CHANGING)
    from_avro = converter_of(table, External("s", "avro"), AvroFormat(StaticSchemas({1: writer})))
    for batch in (
        validator.from_objects(parse_json_lines(b"\n".join(LINES)), NOW_MS),
        validator.from_framed(expected.values, NOW_MS),
        import_file(table, tmp_path / "rows.ndjson"),
        converter_of(table, External("s")).convert(records_of(LINES)).events,
        from_avro.convert(records_of(write(writer, TIMED_ROWS))).events,
    ):
        assert read_back(table, batch) == TIMED_ROWS
        assert batch.keys.tolist() == expected.keys.tolist()


@both_kinds
def test_archived_rows_can_be_published_again(table, tmp_path):
    schema = table_schema(table)
    records = records_of([*encode_table_rows(TIMED_ROWS, schema, 1).values.tolist(), b"damaged"])
    archived = pa.table(event_row_format(schema, StaticSchemas({1: schema})).make(records, np.ones(4, np.bool_)))
    rows = archived.select(list(TIMED_ROWS[0]))
    assert rows.to_pylist(maps_as_pydicts="strict") == [*TIMED_ROWS, dict.fromkeys(TIMED_ROWS[0])]
    assert read_back(table, encode_table_rows(rows[:3], schema, 1)) == TIMED_ROWS
    pq.write_table(rows[:3], tmp_path / "rows.parquet")
    assert read_back(table, import_file(table, tmp_path / "rows.parquet")) == TIMED_ROWS


@pytest.mark.parametrize(
    ("sql_type", "value"),
    [
        ("UTINYINT", -1),
        ("UBIGINT", 2**64),
        ("FLOAT", 1e39),
        *[("DECIMAL(4,2)", value) for value in (100, "1.234", "1e999999999", "1e-999999999", "Infinity", True, [1])],
        ("DECIMAL(38,2)", 1234567890123456.78),
        ("DATE", "2026-03-01T10:00:00"),
        ("TIME", "10:00+01:00"),
        ("UUID", "x"),
        ("BLOB", "no Base64"),
        ("JSON", "{"),
        ("VARCHAR[]", ["\ud800"]),
        ("INTEGER[]", [2**40]),
        ("INTEGER[]", 1),
        ("FLOAT[]", [1e39]),
        ("STRUCT(a DATE)", {"b": None}),
        ("MAP(VARCHAR, DATE)", {"\ud800": None}),
    ],
    ids=ascii,
)
def test_a_misfit_rejects_its_own_row(sql_type, value):
    schema = table_schema(table_of(EVENT_TIME, SqlColumn("v", sql_type), time="moment"))
    with pytest.raises(InvalidEventsError, match=r"1 of 2 .*event 1: (unknown field )?v"):
        encode_table_rows([{"moment": MOMENT}, {"moment": MOMENT, "v": value}], schema, 1)


def test_json_keeps_all_digits_and_nan():
    table = table_of(
        SqlColumn("k", "DECIMAL(38,20)"), SqlColumn("v", "DOUBLE"), SqlColumn("w", "FLOAT[]"), primary_key=("k",)
    )
    validator = validator_of(table)
    line = b'{"k": 1.00000000000000000001}'
    for batch in (validator.from_json_lines(line, NOW_MS), validator.from_objects(parse_json_lines(line), NOW_MS)):
        assert read_back(table, batch)[0]["k"] == Decimal("1.00000000000000000001")
    [row] = read_back(table, validator.from_objects([{"k": 1, "v": "NaN", "w": ["-Infinity"]}], NOW_MS))
    assert math.isnan(row["v"])
    assert row["w"] == [-math.inf]


@pytest.mark.parametrize(
    ("text", "explode"),
    [
        ('{"moment": %s, "v": %s}', ()),
        ('[{"moment": %s, "v": [%s]}]', ("v",)),
        ('{"moment": %s, "v": {"$numberDecimal": "%s"}}', ()),
    ],
)
def test_json_files_keep_all_digits(text, explode, tmp_path):
    table = table_of(EVENT_TIME, SqlColumn("v", "DECIMAL(38,20)"), time="moment")
    (tmp_path / "a.json").write_text(text % ('"2026-03-01T10:00:00Z"', "1.00000000000000001"))
    [row] = read_back(table, import_file(table, tmp_path / "a.json", explode))
    assert row["v"] == Decimal("1.00000000000000001")


def test_push_keeps_all_digits():
    line = '{"v": 1.00000000000000001, "w": [0.5, {"x": -12345678901234567.89}], "y": "z"}'
    assert _json(_parse_event(line.encode())) == line


@pytest.mark.parametrize(
    ("sql_type", "avro_type", "datum", "key"),
    [
        ("BIGINT", "long", b"\0", b"0"),
        ("INTEGER", ["null", "int"], b"\2\3", b"-2"),
        ("VARCHAR", "string", b"\4ab", b"ab"),
    ],
)
def test_external_tombstones_may_have_primitive_avro_keys(sql_type, avro_type, datum, key):
    table = table_of(SqlColumn("k", sql_type), primary_key=("k",))
    converter = converter_of(table, External("s", "avro"), AvroFormat(StaticSchemas({1: avro_type})))
    framed = b"\0\0\0\0\1" + datum
    conversion = converter.convert(records_of([None, None], [framed[:-1], framed]))
    assert conversion.events.keys.tolist() == [key]
    assert decode(table, conversion.events.values.tolist()).longs(TOMBSTONE).values.tolist() == [1]
    assert [error.row for error in conversion.errors] == [0]


def test_external_tombstones_delete_in_the_order_of_the_log():
    table = table_of(SqlColumn("k", "BIGINT"), SqlColumn("v", "DATE", is_nullable=False), primary_key=("k",))
    converter = converter_of(table, External("s", fields={"k": "row.id"}, where={"type": "a"}))
    values = [b'{"type": "a", "row": {"id": 1}, "v": "2026-03-01"}', *[None] * 5, b'{"type": "a", "row": {"id": 1}}']
    conversion = converter.convert(records_of(values, [b"1", b"1", b'{"id": 2}', b'"3"', b"x", None, b"1"]))
    assert conversion.events.keys.tolist() == [b"1", b"1", b"2", b"3"]
    assert decode(table, conversion.events.values.tolist()).longs(TOMBSTONE).values.tolist() == [0, 1, 1, 1]
    assert len(set(conversion.events.time)) == 1
    assert [(error.row, error.error_type) for error in conversion.errors] == [(4, "InvalidField"), (6, "MissingField")]


@pytest.mark.parametrize(("cleanup_policy", "primary_key"), [("delete", ()), ("compact", ("id",))])
def test_an_inferred_table_fits_its_sample(cleanup_policy, primary_key):
    values = [_json({"id": n, "at": MOMENT, "order": "ab"[n % 2], "it's": {"price": 1.5}}).encode() for n in range(4)]
    records = records_of(values, [b"%d" % n for n in range(4)])
    [table] = Declaration.from_sql(
        infer_topic_table("orders", "json", JsonFormat(), [records], None, cleanup_policy).sql
    ).tables
    assert table.primary_key == primary_key
    rows = read_back(table, converter_of(table, table.source).convert(records).events)
    assert rows[0] == {"id": 0, "at": MOMENT, "order": "a", "it_s_price": 1.5}


@pytest.mark.slow
@pytest.mark.parametrize("changed", ["2026-03-01T10:00:00.000001Z", "2026-03-01"])
def test_the_table_that_an_import_suggests_takes_the_file(changed, tmp_path, monkeypatch):
    app = build_app()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fluvial.operations.imports.importing.accepts_connections", lambda _: False)
    (tmp_path / "a.csv").write_text(f"id,changed,zip,unit price\n1,{changed},01234,19.90\n2,{changed},12345,\n")
    hint = CliRunner().invoke(app, ["import", "sales", "a.csv", "--dry-run"]).exception.hint
    assert "zip VARCHAR,\n    unit_price DECIMAL(18,2)" in hint
    assert hint.endswith("import again")
    view = "CREATE MATERIALIZED VIEW totals AS SELECT sum(unit_price) AS total FROM sales;"
    (tmp_path / "views.sql").write_text(re.search(r"(?s)CREATE.*?;", hint)[0] + view)
    monkeypatch.setenv("FLUVIAL_WORKER__DECLARATIONS", str(tmp_path / "views.sql"))
    monkeypatch.setenv("FLUVIAL_WORKER__SHIPPED", "false")
    arguments = ["import", "sales", "a.csv", "--dry-run"]
    output = CliRunner().invoke(app, arguments, catch_exceptions=False).output
    assert "2 events, 0 lines rejected" in output
    assert changed in output
    assert "19.90" in output
