"""A producer's renamed field either keeps its values, or makes dead letters. One that is only absent causes a warning."""

import json
from dataclasses import replace

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.vanished_fields import LONG_ABSENCE_EVENTS, BatchFields, FieldSample, VanishedFields
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import ExternalRecord, run
from support.external import source_records

TABLE = "CREATE TABLE orders (shop VARCHAR NOT NULL, cents BIGINT) WITH (key = 'shop'{});"
VIEW = "CREATE MATERIALIZED VIEW sales AS SELECT sum(cents) AS cents FROM orders;"
RENAMED = {"name": "amount", "type": "int", "aliases": ["cents"]}
WHOLE = FieldSample(frozenset(), frozenset({"note"}))
SPARSE = FieldSample(frozenset({"cents"}), frozenset({"note"}))
WITH_NEW_NAME = FieldSample(frozenset({"cents"}), frozenset({"note", "amount"}))


def describe_order(*fields):
    return {"type": "record", "name": "orders", "fields": [{"name": "shop", "type": "string"}, *fields]}


def sum_cents(options, records):
    """Return the sum, and the number of dead letters."""
    declaration = Declaration.from_sql(TABLE.format(f", external = 'source', {options}") + VIEW)
    result = run(declaration, {"source": records})
    return result.tables["sales"][0]["cents"], len(result.dead_letters)


def order(*fields):
    values = {field["name"]: 7 + position for position, field in enumerate(fields)}
    return ExternalRecord({"shop": "north", **values}, schema=describe_order(*fields))


@pytest.mark.parametrize(
    ("fields", "cents", "dead_letters"),
    [
        ([RENAMED], 7, 0),
        ([RENAMED, {"name": "cents", "type": "int"}], 8, 0),
        ([RENAMED | {"aliases": []}], 0, 1),
    ],
)
def test_alias_of_an_external_writer_names_the_column(fields, cents, dead_letters):
    records = [order({"name": "cents", "type": "int"}), order(*fields)]
    assert sum_cents("format = 'avro'", records) == (7 + cents, dead_letters)


def test_field_that_a_schema_has_dropped_is_reported(caplog):
    assert sum_cents("format = 'avro'", [order({"name": "cents", "type": "int"}), order()]) == (7, 0)
    assert "lack the field cents" in caplog.text


def test_alias_of_a_writer_of_the_table_names_the_column():
    schema = Catalog([Declaration.from_sql(TABLE.format(""))]).schema_of("orders")
    writer = describe_order(RENAMED)
    records = source_records([DatumWriter(writer, 1).write({"shop": "north", "amount": 7})])
    assert Decoder(schema, StaticSchemas({1: writer})).decode(records).longs("cents").values.tolist() == [7]


@pytest.mark.parametrize(
    ("options", "last", "expected"),
    [
        ("", {"amount": 1}, (5, 1)),
        ("", {"amount": "1"}, (5, 1)),
        ("", {"note": "a", "amount": 1}, (5, 1)),
        ("", {"note": "a", "price": {"cents": 1}}, (5, 1)),
        ("", {}, (5, 0)),
        ("", {"note": 3}, (5, 0)),
        ("", {"note": "a", "coupon": "b"}, (5, 0)),
        ("", {"cents": None, "amount": 1}, (5, 0)),
        (", aliases = {'cents': 'amount'}", {"amount": 1}, (6, 0)),
        (", defaults = {'cents': NULL}", {"amount": 1}, (5, 0)),
    ],
)
def test_json_with_a_new_name_instead_of_a_field_is_a_dead_letter(options, last, expected):
    records = [{"shop": "north"}, {"shop": "north", "cents": 5, "note": "a"}, {"shop": "north", **last}]
    assert sum_cents(f"format = 'json'{options}", records) == expected


@pytest.mark.parametrize("key", ["", "PRIMARY KEY"])
@pytest.mark.parametrize("more", ["", ", aliases = {'id': 'number'}"], ids=["scanned", "parsed"])
@pytest.mark.parametrize("renamed", [{"sale": {"amount": 2}}, {"order": {"cents": 2}}])
def test_dead_letters_of_a_rename_depend_neither_on_batches_nor_on_restarts(key, more, renamed):
    sql = f"""CREATE TABLE t (id BIGINT {key}, cents BIGINT)
    WITH (external = 'source', format = 'json', fields = {{'cents': 'sale.cents'}}{more})"""
    catalog = Catalog([Declaration.from_sql(sql)])
    values = [
        {"id": 1} | part for part in (renamed, {"sale": {"cents": 1}}, renamed, {}, {"sale": {"cents": 3}}, renamed)
    ]
    for size in (1, 2, 6):
        encodings, offsets = {}, []
        for first in range(0, len(values), size):
            converter = Converter(*catalog.external_topics(""), catalog.schema_of("t"), JsonFormat(), 1)
            converter.adopt_encodings(encodings)
            batch = source_records([json.dumps(value).encode() for value in values[first : first + size]])
            offsets += [
                first + error.row for error in converter.convert(replace(batch, offset=batch.offset + first)).errors
            ]
            encodings = converter.encodings
        assert offsets == [2, 5]


def note(watch, sample, partition=0, events=1):
    watch.note(BatchFields(partition, events, sample, sample, frozenset({"cents"}) - sample.absent))
    return watch.paths


def test_warning_lasts_until_its_partition_has_the_field_again_and_is_not_repeated_for_that_name():
    watch = VanishedFields("source", "json")
    assert [note(watch, sample) for sample in (WHOLE, SPARSE, WHOLE, WITH_NEW_NAME)] == [(), (), (), ("cents",)]
    assert note(watch, WHOLE, partition=1) == ("cents",)
    assert [note(watch, sample) for sample in (WHOLE, WITH_NEW_NAME)] == [(), ()]
    assert note(watch, WITH_NEW_NAME, events=LONG_ABSENCE_EVENTS) == ("cents",)


def test_warning_outlasts_a_restart_but_not_a_declared_default():
    watch = VanishedFields("source", "json")
    watch.restore(["cents", "region"], ["cents"])
    assert [note(watch, sample) for sample in (WITH_NEW_NAME, WHOLE)] == [("cents",), ()]
