"""A table with Debezium's change data has the rows of the database."""

import base64
import io
import random
from datetime import UTC, date, datetime
from decimal import Decimal

import fastavro
import numpy as np
import pyarrow as pa
import pytest
from google.protobuf import message_factory

from fluvial import Declaration
from fluvial.base.formats.avro.change_fields import Doubt
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.errors import PipelineError
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.detected_format import DetectedFormat
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.protobuf_format import ProtobufFormat
from fluvial.producers.inference.statements import format_table
from fluvial.producers.inference.topics.changes import infer_change_table
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.storage.changes import consolidate
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.testing import ExternalRecord, run
from support.batches import framed
from support.change_data import (
    SHOP_SQL,
    SOURCE,
    change_event,
    count_rows,
    read_postgresql_results,
    read_recording,
    without_schema,
)
from support.dataflows import shared_workspace
from support.external_tables import UNAVAILABLE, as_records, convert_and_decode, declare_external, follow
from support.protobuf import compile_file

ORDER_COLUMNS = """customer TEXT NOT NULL, country TEXT, status TEXT, amount DECIMAL(12, 2), ordered TIMESTAMPTZ,
due DATE, packed TIMESTAMP, note TEXT"""
TOMBSTONE = ExternalRecord(None, {"id": 1})


def declare(columns="x INT", options=""):
    return declare_external(f"id BIGINT PRIMARY KEY, {columns}", f"format = 'debezium', {options}")


def read_table(table, given, record_format=None, batch_size=4):
    return follow(table, given, record_format, batch_size)[:2]


def change(operation, lsn, **source):
    return change_event(operation, None if operation == "t" else {"id": 1, "x": lsn}, lsn, **source)


@pytest.mark.extended
@pytest.mark.parametrize("result", read_postgresql_results(), ids=lambda result: result["name"])
def test_the_recording_gives_the_rows_of_postgresql_with_and_without_schemas(result):
    records = read_recording()[: result["records"]]
    for given in (records, list(map(without_schema, records))):
        rows, errors = read_table(declare(ORDER_COLUMNS), given)
        assert count_rows(rows) == count_rows(result["orders"])
        assert errors == []


@pytest.mark.slow
def test_the_views_of_the_shop_equal_those_of_postgresql():
    result = run(Declaration.from_sql(SHOP_SQL), {SOURCE: read_recording()})
    assert result.dead_letters == []
    for view in ("revenue", "customer_total"):
        assert count_rows(result.tables[view]) == count_rows(read_postgresql_results()[-1][view])


def mysql(number, file, position, operation="u", **source):
    return change(operation, number, connector="mysql", file=file, pos=position, **{"ts_ms": 1_000} | source)


def sql_server(number, commit_lsn, change_lsn):
    return change("u", number, connector="sqlserver", commit_lsn=commit_lsn, change_lsn=change_lsn, ts_ms=1_000)


def at_once(operation, lsn, previous_commit):
    return change(operation, lsn, ts_ms=1, sequence=f'["{previous_commit}","{lsn}"]')


def routed(table, operation, lsn, key=1):
    """Return a record of one of several tables in a topic. Without an operation, it is a tombstone."""
    event = operation and change_event(operation, {"id": key, "x": lsn}, lsn, table=table)
    return ExternalRecord(event, None if operation == "t" else {"id": key, "__dbz__physicalTableIdentifier": table})


HISTORIES = {
    "repeated update": ([change("u", 9), change("u", 16), change("u", 9)], [16]),
    "repeated insert after a deletion": ([change("c", 1), change("d", 2), TOMBSTONE, change("c", 1)], []),
    "repeated deletion and tombstone": ([change("d", 2), TOMBSTONE, change("c", 3), change("d", 2), TOMBSTONE], [3]),
    "wrapped tombstone": ([change("c", 1), ExternalRecord({"schema": None, "payload": None}, {"id": 1})], []),
    "compacted deletion": ([change("c", 1), TOMBSTONE], []),
    "deletion without an image": ([change("c", 1), ExternalRecord(change_event("d", None, 2), {"id": 1})], []),
    "key changed by an update": (
        [change("c", 1), change("u", 2) | {"before": {"id": 1}, "after": {"id": 2, "x": 2}}],
        [2],
    ),
    "repeated truncation": ([change("t", 2), change("c", 3), change("t", 2)], [3]),
    "truncation overtakes a row": ([change("t", 2), change("c", 1)], []),
    "truncation overtakes a snapshot": ([change("t", 2), change("r", 2)], []),
    "transaction open during a snapshot": ([change("r", 5), change("u", 4)], [4]),
    "redriven snapshot": ([change("u", 6), change("r", 5)], [6]),
    "incremental snapshot": ([change("u", 6), change("r", 5, snapshot="incremental")], [5]),
    "new log after a failover": ([change("t", 8), change("u", 9), change("u", 1, ts_ms=10)], [1]),
    "clock set back": ([change("u", 8), change("u", 9, ts_ms=1)], [9]),
    "MySQL": ([mysql(1, "bin.1000000", 20), mysql(2, "bin.1000000", 4), mysql(3, "bin.999999", 90, ts_ms=9)], [1]),
    "replica within a second": ([mysql(1, "bin.412", 4), mysql(2, "bin.9", 4)], [2]),
    "replica with the same file": ([mysql(1, "bin.1", 9, gtid="0-1-9"), mysql(2, "bin.1", 4, gtid="0-1-10")], [2]),
    "repeated GTID": ([mysql(1, "bin.2", 4, gtid="a-b:10"), mysql(2, "bin.1", 9, gtid="a-b:9")], [1]),
    "undated snapshot after a failover": ([mysql(1, "bin.412", 4), mysql(2, "bin.3", 4, "r", ts_ms=0)], [2]),
    "no times, late snapshot": ([mysql(2, "bin.1", 9, ts_ms=0), mysql(1, "bin.1", 4, "r", ts_ms=0)], [2]),
    "no times, late change": ([mysql(2, "bin.1", 9, ts_ms=0), mysql(1, "bin.1", 4, ts_ms=0)], [2]),
    "undated snapshot is repeated": ([mysql(1, "bin.1", 4, "r", ts_ms=0), mysql(2, "bin.1", 9)] * 2, [2]),
    "MySQL before a snapshot": ([mysql(1, "bin.1", 9, "r"), mysql(2, "bin.1", 4, ts_ms=9)], [1]),
    "SQL Server": (
        [sql_server(1, "27:0b", "27:05"), sql_server(2, "27:0b", "27:02"), sql_server(3, "27:0a", "27:09")],
        [2],
    ),
    "insert that has waited": ([at_once("c", 2, 1), at_once("d", 4, 1), at_once("c", 3, 5)], [3]),
    "repetition within a transaction": ([at_once("c", 2, 1), at_once("u", 3, 1), at_once("c", 2, 1)], [3]),
    "replay after two snapshots": ([change("u", 2), change("r", 5), change("r", 6), change("u", 2)], [6]),
    "replayed deletion after a snapshot": ([change("d", 2), TOMBSTONE, change("r", 5), change("d", 2), TOMBSTONE], [5]),
    "replay after an incremental one": ([change("u", 2), change("r", 5, snapshot="incremental"), change("u", 2)], [5]),
    "one partition is truncated": ([routed("a", "c", 1), routed("b", "c", 2, 2), routed("a", "t", 3)], [2]),
    "its truncation overtakes": ([routed("a", "t", 3), routed("a", "c", 1), routed("b", "c", 2, 2)], [2]),
    "row moves before its tombstone": ([routed("a", "d", 1), routed("b", "c", 2), routed("a", None, 0)], [2]),
    "other connector": ([change("u", 2, connector="db2"), change("u", 1, connector="db2")], [1]),
    "truncation of another connector": ([change("t", 2, connector="db2"), change("u", 1, connector="db2")], []),
}


@pytest.mark.parametrize(("records", "values"), HISTORIES.values(), ids=HISTORIES)
def test_the_newest_change_counts(records, values):
    rows, errors = read_table(declare(), records, batch_size=1)
    assert ([row["x"] for row in rows], errors) == (values, [])


def update(lsn, value):
    return change_event("u", {"id": 1, "x": value}, lsn)


DOUBTS = {
    "no stored value": ([update(1, UNAVAILABLE), update(2, UNAVAILABLE)], Doubt.UNKNOWN_VALUE, change("u", 9)),
    "redriven value": ([update(1, 1), update(3, UNAVAILABLE), update(2, 2)], Doubt.UNCLEAR_ORDER, change("r", 9)),
    "dropped column": ([change_event("c", {"id": 1}, 1)], Doubt.ABSENT_COLUMN, TOMBSTONE),
    "key in two tables": ([routed("a", "c", 1), routed("b", "c", 3)], Doubt.SHARED_KEY, routed("a", "d", 2)),
    "missed deletion": (
        [change("c", 1), change_event("r", {"id": 2, "x": 2}, 5, snapshot="last")],
        Doubt.NOT_IN_SNAPSHOT,
        change("r", 5),
    ),
    "clock behind after a failover": ([change("u", 6), change("r", 5)], Doubt.UNCLEAR_ORDER, change("u", 6)),
    "unseen change before a snapshot": ([change("r", 5), change("u", 4)], Doubt.UNCLEAR_ORDER, change("u", 6)),
}


@pytest.mark.parametrize(("records", "doubt", "settling"), DOUBTS.values(), ids=DOUBTS)
def test_a_row_is_in_doubt_until_a_record_settles_it(records, doubt, settling):
    assert follow(declare(), records).doubts == {doubt: 1}
    assert follow(declare(), [*records, settling], batch_size=len(records)).doubts == {}


@pytest.mark.parametrize(
    "layouts", [["y"], ["y", "yx"], ["xy", "y"], ["xy", "yz"]], ids=["not yet", "added", "dropped", "and another added"]
)
def test_an_added_or_dropped_column_is_null_beside_undeclared_ones(layouts):
    records = [change_event("c", {"id": key} | dict.fromkeys(names, 7), 1) for key, names in enumerate(layouts)]
    rows = [{"id": key, "x": 7 if "x" in names else None} for key, names in enumerate(layouts)]
    assert follow(declare(), records) == (rows, [], {Doubt.ABSENT_COLUMN: 1})


def test_an_infinite_time_is_in_doubt_until_it_is_replaced():
    records = [update(1, "infinity"), update(2, "9999-12-31")]
    assert follow(declare("x DATE"), records[:1]).doubts == {Doubt.INFINITE_TIME: 1}
    assert follow(declare("x DATE"), records).doubts == {}


def test_a_row_waits_for_an_unknown_value_that_must_not_be_null():
    assert follow(declare("x INT NOT NULL"), [update(1, UNAVAILABLE)]) == ([], [], {Doubt.UNKNOWN_VALUE: 1})


def test_tables_in_one_topic_can_be_selected_or_told_apart():
    records = [routed("a", "c", 1), routed("b", "c", 2), routed("c", "c", 3), routed("b", "d", 4), routed("b", None, 0)]
    selected = declare(options="where = {'$source.table': 'a'}")
    assert follow(selected, [*records, routed("c", "t", 5)]) == ([{"id": 1, "x": 1}], [], {})
    assert follow(selected, [*records, routed("a", "t", 5)]).rows == []
    shards = infer_change_table(SOURCE, JsonFormat(), [as_records(records)], None).table
    rows = [{"id": 1, "x": 1, "source_table": "a"}, {"id": 1, "x": 3, "source_table": "c"}]
    assert follow(shards, records) == (rows, [], {})


@pytest.mark.parametrize(
    ("sql_type", "values", "expected"),
    [
        ("DECIMAL(12, 0)", ["1500", "980"], [1500, 980]),
        ("DECIMAL(12, 0)", ["1500", "Dw=="], [-2_646_732, 15]),
        ("TIMESTAMP", [140_486_400 * 10**9, 803_174_400 * 10**9], [datetime(1974, 6, 15), datetime(1995, 6, 15)]),
        ("TIMESTAMP", [253_402_214_400_000, 803_174_400_000], [datetime(9999, 12, 31), datetime(1995, 6, 15)]),
        # The first is in January 1970, unless the column has got another unit.
        ("TIMESTAMP", [803_174_400_000, 803_174_400_000_000], [datetime(1995, 6, 15)]),
    ],
)
def test_all_values_of_a_column_have_one_encoding(sql_type, values, expected):
    records = [change_event("c", {"id": key, "x": value}, 1) for key, value in enumerate(values)]
    rows, errors = read_table(declare(f"x {sql_type}"), records)
    assert [row["x"] for row in rows] == expected
    assert len(errors) == len(values) - len(expected)


def list_net_changes(records, refreshed, batch_size):
    """Return what the next refresh of a view receives, if the last one has followed so many records."""
    _, events = convert_and_decode(declare(), records)
    stored = open_table(declare(), shared_workspace(), 0)
    batches = np.split(np.arange(len(events)), range(refreshed, len(events), batch_size))
    changes = [stored.apply(events_to_arrow(declare(), events, batch, stored.schema), batch) for batch in batches]
    return consolidate(pa.concat_tables(changes[1:])).to_pylist()


@pytest.mark.parametrize("batch_size", [1, 2])
def test_an_outdated_deletion_and_its_tombstone_yield_no_changes(batch_size):
    assert list_net_changes([change("c", 3), change("d", 2), TOMBSTONE], 1, batch_size) == []


@pytest.mark.trial
@pytest.mark.parametrize("seed", range(25))
def test_any_history_has_the_same_rows_however_it_is_cut(seed):
    rng = random.Random(seed)
    records = []
    for number in range(60):
        key = {"id": rng.randrange(8)}
        table = rng.choice(["a", "a", "b", None])
        source = {"ts_ms": rng.randrange(9), "table": table, "sequence": f'["{rng.randrange(3)}"]'}
        source["snapshot"] = rng.choice(["true", "true", "true", "last"])
        row = key | {"x": rng.choice([number, number, UNAVAILABLE])}
        event = change_event(rng.choice("ccuuuurrddt"), row, rng.randrange(9), **source)
        records.append(ExternalRecord(event if rng.random() < 0.8 else None, key | {"table": table}))
    assert follow(declare(), records, batch_size=2) == follow(declare(), records, batch_size=60)
    assert list_net_changes(records[:25], 15, batch_size=1) == list_net_changes(records[:25], 15, batch_size=10)


@pytest.mark.parametrize(
    ("sql_type", "value", "options", "expected"),
    [
        ("DECIMAL(9, 2)", "19.90", "", Decimal("19.90")),
        ("DECIMAL(9, 2)", {"scale": 1, "value": "Dw=="}, "", Decimal("1.5")),
        ("DECIMAL(9, 2)", "Dw==", "logical_types = {'x': 'org.apache.kafka.connect.data.Decimal(0)'}", 15),
        ("DATE[]", [1, None], "", [date(1970, 1, 2), None]),
        ("DECIMAL(9, 0)", "1500", "logical_types = {'x': 'string'}", 1500),
        ("DECIMAL(9, 2)", "NULL", "nulls = ['NULL']", None),
        ("DATE", -2_147_472_692, "", date.max),
        ("DATE", -2_147_472_691, "", date.min),
        ("DATE", -622_191_234, "", date.max),
        ("DATE", 0, "nulls = ['0']", None),
        ("TIMESTAMP", -1, "nulls = ['-1']", None),
        ("TIMESTAMP", 9_223_372_036_825_200_000, "nulls = ['infinity']", None),
        ("TIMESTAMPTZ", "infinity", "time_zone = 'Asia/Tokyo'", datetime.max.replace(tzinfo=UTC)),
        ("INT", {"y": 3}, "fields = {'x': 'x.y'}", 3),
    ],
)
def test_a_value_without_a_schema_is_read_by_the_type_of_its_column(sql_type, value, options, expected):
    records = [change_event("c", {"id": 1, "x": value}, 1)]
    assert read_table(declare(f"x {sql_type}", options), records) == ([{"id": 1, "x": expected}], [])


@pytest.mark.parametrize(
    ("sql_type", "members", "message"),
    [
        ("DECIMAL(9, 2)", {"after": {"id": 1, "x": "1234"}}, "may be Base64"),
        ("TIMESTAMP", {"after": {"id": 1, "x": 253_402_214_400_000}}, "unit of this time"),
        ("TIME", {"after": {"id": 1, "x": 1_000}}, "unit of this time"),
        ("BLOB", {"after": {"id": 1, "x": base64.b64encode(UNAVAILABLE.encode()).decode()}}, "left out"),
        ("TEXT[]", {"after": {"id": 1, "x": [UNAVAILABLE]}}, "left out"),
        ("INT[]", {"after": {"id": 1, "x": list(UNAVAILABLE.encode())}}, "left out"),
        ("INT", {"after": {"id": 1, "y": 1}}, "x is not in the record, which has 'y'"),
        ("INT", {"op": None}, "no change event"),
        ("INT", {"after": '{"_id": 1}'}, "relational"),
        ("INT", {"op": "d"}, "id is missing"),
        ("INT", {"source": {"connector": "postgresql", "lsn": "0/16"}}, "log position"),
    ],
)
def test_what_could_be_misread_is_a_dead_letter(sql_type, members, message):
    rows, [error] = read_table(
        declare(f"x {sql_type}"), [change_event("c", {"id": 2, "x": None}, 1), change("c", 2) | members]
    )
    assert rows == [{"id": 2, "x": None}]
    assert message in error


@pytest.mark.parametrize("options", ["version = 'x'", "where = {'x': 1}", "explode = 'x'"])
def test_options_that_would_miss_changes_are_refused(options):
    with pytest.raises(PipelineError, match="change data"):
        declare(options=options)


@pytest.mark.slow
def test_avro_and_protobuf_are_detected_in_values_and_keys():
    def record_type(name, **types):
        return {"type": "record", "name": name, "fields": [{"name": field, "type": types[field]} for field in types]}

    row = record_type("Value", id="long", x={"type": "int", "connect.name": "io.debezium.time.Date"})
    source = record_type("Source", connector="string", lsn="long", ts_ms="long")
    schemas = {1: record_type("Envelope", before=["null", row], after=["null", "Value"], source=source, op="string")}
    schemas[2] = record_type("Key", id="long")
    proto = """syntax = "proto3"; message Envelope {
      message Value { int64 id = 1; int32 x = 2; }
      message Source { string connector = 1; int64 lsn = 2; int64 ts_ms = 3; }
      Value before = 1; Value after = 2; Source source = 3; string op = 4; }"""
    envelope = message_factory.GetMessageClass(compile_file(proto, {}).message_types_by_name["Envelope"])

    def write_avro(value, schema_id=1):
        datum = io.BytesIO()
        fastavro.schemaless_writer(datum, schemas[schema_id], value)
        return framed(schema_id, datum.getvalue())

    def write_protobuf(value):
        return framed(3, b"\0" + envelope(**value).SerializeToString())

    formats = {
        "json": JsonFormat(),
        "avro": AvroFormat(StaticSchemas(schemas)),
        "protobuf": ProtobufFormat(lambda _: (proto, {})),
    }
    detected = DetectedFormat({1: "AVRO", 2: "AVRO", 3: "PROTOBUF"}.get, formats.get)
    history = [("c", 0, 1), ("t", 0, 2), ("c", 1, 3), ("u", 1, 4), ("c", 1, 3), ("c", 2, 5), ("c", 3, 6), ("d", 2, 7)]
    for write in (write_avro, write_protobuf):
        records = [write(change_event(operation, {"id": key, "x": lsn}, lsn)) for operation, key, lsn in history]
        records.append(ExternalRecord(None, write_avro({"id": 3}, 2)))
        assert read_table(declare("x DATE"), records, detected) == ([{"id": 1, "x": date(1970, 1, 5)}], [])


def test_the_suggested_table_has_the_rows_of_postgresql():
    suggestion = infer_change_table(SOURCE, JsonFormat(), [as_records(read_recording())], None)
    [table] = Declaration.from_sql(format_table(suggestion.table)).tables
    assert (table.name, table.primary_key, suggestion.view.measure.name) == ("orders", ("id",), "amount")
    assert count_rows(read_table(table, read_recording())[0]) == count_rows(read_postgresql_results()[-1]["orders"])


def test_no_table_is_suggested_without_a_key():
    assert infer_change_table(SOURCE, JsonFormat(), [as_records([change("c", 1)])], None) is None


@pytest.mark.parametrize(
    ("sql_type", "options", "expected"),
    [
        ("DECIMAL", "", None),
        ("NUMERIC[]", "", None),
        ("DECIMAL(10, 2)", "", Decimal("19.99")),
        ("DECIMAL", ", logical_types = {'x': 'org.apache.kafka.connect.data.Decimal(2)'}", Decimal("19.99")),
    ],
)
def test_base64_decimal_needs_a_stated_scale(sql_type, options, expected):
    table = declare_external(f"id BIGINT PRIMARY KEY, x {sql_type}", f"format = 'debezium'{options}")
    rows, errors, _ = follow(table, [change_event("c", {"id": 1, "x": ["B88="] if "[]" in sql_type else "B88="}, 1)])
    assert [row["x"] for row in rows] == ([expected] if expected else [])
    assert all("does not say the scale" in error for error in errors)
    assert len(errors) == (expected is None)
