"""Flattened rows, Maxwell, Canal and compacted topics give the rows of their source."""

import random

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.change_fields import CHANGE_TYPES, Doubt
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.messages import PlainRecord
from fluvial.errors import PipelineError
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.history import CopyDeclaration, CopyHistory
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.progress import CopyCounts
from fluvial.producers.external.time_order import TimeOrder
from fluvial.producers.inference.statements import format_table
from fluvial.producers.inference.topics.changes import infer_change_table
from fluvial.producers.inference.topics.tables import infer_topic_table
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from fluvial.testing import ExternalRecord, run
from support.batches import framed
from support.external import source_records
from support.external_tables import UNAVAILABLE, as_records, declare_external, follow

COLUMNS = "id BIGINT PRIMARY KEY, x TEXT"
MAXWELL = "fields = {'id': 'data.id', 'x': 'data.x'}"


def plain(key, value, **others):
    return ExternalRecord({"id": key, "x": value, **others}, {"id": key})


def flat(key, value, deleted="false", **others):
    return plain(key, value, __deleted=deleted, **others)


def maxwell(operation, key, value, table="t", **others):
    place = {"database": "d", "table": table}
    change = operation and place | {"type": operation, "data": {"id": key, "x": value} if key else {}, **others}
    return ExternalRecord(change, place | {"pk.id": key})


def canal(operation, rows, **others):
    data = [{"id": key, "x": value} for key, value in rows.items()]
    return {"database": "d", "table": "t", "type": operation, "pkNames": ["id"], "data": data, **others}


MAXWELL_CHANGES = [
    maxwell("bootstrap-start", None, None),
    maxwell("bootstrap-insert", 1, "a"),
    maxwell("insert", 2, "b"),
    maxwell("update", 3, "b", old={"id": 2}),
    maxwell("delete", 1, "a"),
]
CANAL_CHANGES = [
    canal("INSERT", {1: "a", 2: "b"}),
    canal("UPDATE", {1: "c", 3: "b"}, old=[{"x": "a"}, {"id": 2}]),
    canal("DELETE", {1: "c"}),
]
# Further columns, options, records, and x by id.
CASES = {
    "unchanged value": ("", "", [plain(1, "a"), plain(1, UNAVAILABLE), plain(1, UNAVAILABLE)], {1: "a"}),
    "operation only": ("", "", [plain(1, "a", __op="c"), plain(1, None, __op="d")], {}),
    "delete from 1970": (
        ", v TIMESTAMPTZ",
        "version = 'v'",
        [flat(1, "a", v="2026-03-01T10:00:00Z"), flat(1, "", "true", v="1970-01-01T00:00:00.000000Z")],
        {},
    ),
    "delete with a default": (", v INT", "version = 'v'", [flat(1, "a", v=5), flat(1, "", "true", v=1)], {}),
    "delete without a version": (
        ", v INT NOT NULL, gone BOOL",
        "version = 'v', deleted = 'gone'",
        [plain(1, "a", v=5), plain(1, None, gone=True), plain(2, "b", v=5), plain(2, None, v=4, gone=True)],
        {2: "b"},
    ),
    "words": (", op BOOL", "deleted = 'op'", [plain(1, "a", op="I"), plain(2, "b", op="DELETE")], {1: "a"}),
    "yes with a code for no version": (
        ", v INT, gone BOOL",
        "version = 'v', deleted = 'gone', nulls = ['-1']",
        [plain(1, "a", v=5), plain(1, None, v=-1, gone="Y")],
        {},
    ),
    "key of a StringConverter": ("", "", [plain(1, "a"), ExternalRecord(None, b"Struct{shop=a,b,id=1}")], {}),
    "renamed key": ("", "aliases = {'id': 'uid'}", [plain(1, "a"), ExternalRecord(None, {"uid": 1})], {}),
    "nulls in plain JSON": ("", "", [{"id": 1}, plain(2, None, other=1)], {1: None, 2: None}),
    "unusual name": ("", "fields = {'x': 'Größe (m)'}", [{"id": 1, "Größe (m)": None, "y": 1}], {1: None}),
    "optional field": ("", "defaults = {'x': NULL}", [{"id": 1, "other": 1}], {1: None}),
    "required text": (" NOT NULL", "nulls = ['NA']", [plain(1, "NA")], {1: "NA"}),
    "flattened digits": (", yen DECIMAL(9, 0), day DATE", "", [flat(1, "a", yen="1500", day=20260301)], {1: "a"}),
    "Maxwell": ("", MAXWELL, MAXWELL_CHANGES, {3: "b"}),
    "Maxwell's tombstone": ("", MAXWELL, [maxwell("insert", 1, "a"), maxwell(None, 1, None)], {}),
    "Maxwell's other tables": (
        "",
        MAXWELL + ", where = {'table': 't'}",
        [maxwell("insert", 1, "a"), *(maxwell(operation, 1, "b", "other") for operation in ("insert", "delete", None))],
        {1: "a"},
    ),
    "Canal": ("", MAXWELL + ", explode = 'data'", CANAL_CHANGES, {3: "b"}),
    "row leaves where": ("", "where = {'x': 'a'}", [plain(1, "a"), plain(2, "a"), plain(1, "b")], {2: "a"}),
    "by an undeclared field": ("", "where = {'y': 1}", [plain(1, "a", y=1), plain(1, "a", y=2)], {}),
    "delete lacks the field": ("", "where = {'y': 1}", [flat(1, "a", y=1), flat(1, None, "true", y=None)], {}),
    "outdated version leaves": (
        ", v INT",
        "version = 'v', where = {'x': 'a'}",
        [plain(1, "a", v=3), plain(1, "b", v=2)],
        {1: "a"},
    ),
    "record of another kind": (
        ", kind TEXT",
        "where = {'kind': 'order'}",
        [plain(1, "a", kind="order"), ExternalRecord({"id": 1, "kind": "customer", "name": "b"}, {"id": 1})],
        {1: "a"},
    ),
    "alias and default": (
        "",
        "aliases = {'x': ['y', 'z']}, defaults = {'x': NULL}",
        [{"id": 1, "z": "a", "__op": "c"}, {"id": 2, "other": 1, "__op": "c"}],
        {1: "a", 2: None},
    ),
}


@pytest.mark.parametrize(("columns", "options", "records", "expected"), CASES.values(), ids=CASES)
def test_a_table_has_the_rows_of_its_source(columns, options, records, expected):
    rows, errors, doubts = follow(declare_external(COLUMNS + columns, options), records, batch_size=2)
    assert ({row["id"]: row["x"] for row in rows}, errors, doubts) == (expected, [], {})


@pytest.mark.parametrize(
    ("options", "records", "doubt"),
    [
        ("", [plain(1, "a"), ExternalRecord(None, b"1"), plain(1, UNAVAILABLE)], Doubt.UNKNOWN_VALUE),
        (MAXWELL, [maxwell("insert", 1, "a"), maxwell("delete", 1, "b", "other")], Doubt.SHARED_KEY),
        ("format = 'avro'", [{"id": 1, "renamed": "a"}], Doubt.ABSENT_COLUMN),
        ("", [{"id": 1, "x": "a", "note": 1}, {"id": 1, "note": 1}], Doubt.ABSENT_COLUMN),
        ("fields = {'x': 'a.x'}", [{"id": 1, "a": {"y": 1}}, ExternalRecord(None, b"2")], Doubt.ABSENT_COLUMN),
        ("version = 'x'", [flat(1, "b"), flat(1, "", "true"), flat(1, "a")], Doubt.LOWER_VERSION),
    ],
)
def test_what_the_records_cannot_tell_is_a_doubt(options, records, doubt):
    assert follow(declare_external(COLUMNS, options), records).doubts == {doubt: 1}


CARTS = """CREATE TABLE lines (id BIGINT, sku VARCHAR, gone BOOLEAN, PRIMARY KEY ({key}))
WITH (external = 'carts', format = 'json', explode = 'lines', fields = {{'sku': 'lines.sku'{fields}}}{options});
CREATE MATERIALIZED VIEW skus AS SELECT sku FROM lines;"""


def follow_cart(key, fields, options):
    declaration = Declaration.from_sql(CARTS.format(key=key, fields=fields, options=options))
    records = [{"id": 1, "lines": [{"sku": "a"}, {"sku": "b"}]}, {"id": 1, "lines": [{"sku": "b", "gone": True}]}]
    return run(declaration, {"carts": records}).tables["skus"]


@pytest.mark.parametrize(
    ("key", "fields", "options"),
    [
        ("id, sku", "", ""),
        ("sku", "", ""),
        ("sku", "", ", deleted = 'gone'"),
        ("id, sku", ", 'gone': 'lines.gone'", ", deleted = 'gone'"),
    ],
)
def test_items_that_could_leave_their_list_unnoticed_are_refused(key, fields, options):
    with pytest.raises(PipelineError, match=r"would keep its row.*unnest it in a view"):
        follow_cart(key, fields, options)


def test_items_that_are_changes_are_followed():
    assert follow_cart("sku", ", 'gone': 'lines.gone'", ", deleted = 'gone'") == [{"sku": "a"}]


def test_list_that_is_named_like_that_of_canal_is_a_dead_letter():
    table = declare_external(COLUMNS, MAXWELL + ", explode = 'data'")
    [error] = follow(table, [{"data": [{"id": 1, "x": "a"}]}]).errors
    assert "no record of Canal" in error


def test_an_epoch_number_in_another_unit_than_its_column_is_reported(caplog):
    table = declare_external("id BIGINT PRIMARY KEY, x TIMESTAMP", "")
    records = [plain(1, 803_174_400_000), plain(2, 864_000_000)]
    assert follow(table, records).doubts == {Doubt.OTHER_UNIT: 1}
    first, successor = (Converter(table_topic(table), table_schema(table), JsonFormat(), 1) for _ in range(2))
    assert not first.convert(as_records(records[:1])).mixed_units
    successor.adopt_encodings(first.encodings)
    CopyCounts(successor, lambda: 0).note_conversion(successor.convert(as_records(records[1:])))
    assert "field x of db.t seems to have epoch numbers in several units" in caplog.text


def test_a_renamed_column_is_a_dead_letter():
    records = [maxwell("insert", 1, "a"), maxwell("update", 1, None, data={"id": 1, "y": "a"})]
    [error] = follow(declare_external(COLUMNS, MAXWELL), records).errors
    assert error.startswith("field data.x is not in the record, which has 'y'")


@pytest.mark.parametrize("seed", range(4))
def test_any_history_has_the_same_rows_and_doubts_however_it_is_cut(seed):
    rng = random.Random(seed)
    table = declare_external(COLUMNS + " NOT NULL" * (seed % 2) + ", v INT", "version = 'v'")
    records = [
        flat(
            rng.randrange(9),
            rng.choice([str(number), UNAVAILABLE]),
            rng.choice(["true", *["false"] * 3]),
            v=rng.randrange(5),
        )
        for number in range(50)
    ]
    assert follow(table, records, batch_size=3) == follow(table, records, batch_size=50)


def test_partitions_are_merged_by_their_timestamps_but_keep_their_own_order():
    table = declare_external(COLUMNS, "")
    converter = Converter(table_topic(table), table_schema(table), JsonFormat(), 1)
    order = TimeOrder({0: 0, 1: 0}, {0: 2, 1: 2})
    for partition, timestamps in enumerate([(30, 5), (10, 20)]):
        records = [PlainRecord(offset, ms, None, b'{"id": %d}' % ms) for offset, ms in enumerate(timestamps)]
        order.add(partition, converter.convert(source_records(records)).events, [], 2, 2)
    assert order.take().events.keys.tolist() == [b"10", b"20", b"30", b"5"]


def test_a_copy_without_the_change_fields_continues_and_stays_auditable():
    table = declare_external(COLUMNS, "")
    schema = table_schema(table)
    released = schema | {"fields": [field for field in schema["fields"] if field["name"] not in CHANGE_TYPES]}
    old, new = (CopyDeclaration.of(table_topic(table), one) for one in (released, schema))
    history = CopyHistory((old,)).including(new)
    assert (history.declarations, history.differing_from(new)) == ((old, new), [])
    conversion = Converter(table_topic(table), released, JsonFormat(), 1).convert(as_records([flat(1, "a", "true")]))
    assert conversion.events.values.tolist() == [framed(1, b"\2\2\2a\1")]


@pytest.mark.parametrize("records", [MAXWELL_CHANGES, CANAL_CHANGES, [flat(1, "a"), flat(3, "b"), flat(1, "", "true")]])
def test_the_inferred_table_of_a_database_has_its_rows(records):
    suggestion = infer_change_table("db.t", JsonFormat(), [as_records(records)], None)
    [table] = Declaration.from_sql(format_table(suggestion.table)).tables
    assert follow(table, records) == ([{"id": 3, "x": "b"}], [], {})


def infer_compacted(records, name="json", record_format=None):
    suggestion = infer_topic_table("s", name, record_format or JsonFormat(), [as_records(records)], None, "compact")
    return Declaration.from_sql(suggestion.sql).tables[0]


@pytest.mark.parametrize(
    ("keys", "primary_key"),
    [
        ([{"shop_id": 1, "item": item} for item in ("1.1", "1.10", "1.2")], ("shop_id", "item")),
        ([{"shop_id": 1, "place": {"row": row}} for row in range(3)], ("shop_id", "place_row")),
        ([b'"1.1"', b'"1.10"', b'"1.2"'], ("item",)),
        ([b"1/a", b"1/b", b"1/c"], ("record_key",)),
    ],
)
def test_the_inferred_primary_key_is_the_record_key(keys, primary_key):
    values = [{"shop_id": 1, "item": item} for item in ("1.1", "1.10", "1.2")]
    records = [*map(ExternalRecord, values, keys, strict=False), ExternalRecord(None, keys[2])]
    table = infer_compacted(records)
    rows, errors, _ = follow(table, records)
    assert (table.primary_key, len(rows), errors) == (primary_key, 2, [])


@pytest.mark.slow
def test_avro_keys_are_decoded_for_the_primary_key():
    fields = [{"name": name, "type": "long"} for name in ("shop_id", "item_id")]
    avro = AvroFormat(StaticSchemas({1: {"type": "record", "name": "Stock", "fields": fields}}))
    records = [ExternalRecord(framed(1, datum), framed(1, datum)) for datum in (b"\2\2", b"\2\4")]
    assert infer_compacted(records, "avro", avro).primary_key == ("shop_id", "item_id")


def test_no_primary_key_is_guessed_for_keys_that_cannot_be_decoded():
    assert infer_compacted([ExternalRecord({"shop_id": 1}, b"\0\xff")]).primary_key == ()


@pytest.mark.parametrize("sql_type", ["TEXT", "BIGINT"])
@pytest.mark.parametrize("key", [b"user:7", b'"user:7"', b"7/profile", b"u7", b"8"])
def test_a_tombstone_with_another_key_than_the_primary_one_names_the_edit(sql_type, key):
    records = [ExternalRecord({"id": 7}, key), ExternalRecord(None, key)]
    options = "fields = {'record_key': '$key.value'}"
    [error] = follow(declare_external(f"id {sql_type} PRIMARY KEY", ""), records).errors
    assert error.endswith(options)
    assert follow(declare_external(f"record_key VARCHAR PRIMARY KEY, id {sql_type}", options), records) == ([], [], {})


@pytest.mark.parametrize(("row_key", "key"), [(b"007", b"007"), (None, b"7"), (b"shop:1", b"7"), (b"1", {"id": 7})])
def test_a_tombstone_with_the_primary_key_deletes_its_row(row_key, key):
    records = [ExternalRecord({"id": 7, "x": "a"}, row_key), ExternalRecord(None, key)]
    assert follow(declare_external(COLUMNS, ""), records) == ([], [], {})


def test_the_form_of_record_keys_outlasts_a_restart_and_spares_earlier_offsets():
    table = declare_external("id TEXT PRIMARY KEY", "")
    first, successor = (Converter(table_topic(table), table_schema(table), JsonFormat(), 1) for _ in range(2))
    first.convert(as_records([{"id": 6}, ExternalRecord({"id": 7}, b"user:7")]))
    assert "user" not in str(first.encodings)
    successor.adopt_encodings(first.encodings)
    assert [error.row for error in successor.convert(as_records([ExternalRecord(None, b"user:7")] * 3)).errors] == [2]
