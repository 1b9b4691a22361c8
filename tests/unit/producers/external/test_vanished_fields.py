"""A producer's renamed field either keeps its values, or causes a warning."""

import logging

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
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
    declaration = Declaration.from_sql(TABLE.format(f", external = 'source', {options}") + VIEW)
    return run(declaration, {"source": records}).tables["sales"][0]["cents"]


def order(*fields):
    values = {field["name"]: 7 + position for position, field in enumerate(fields)}
    return ExternalRecord({"shop": "north", **values}, schema=describe_order(*fields))


@pytest.mark.parametrize(
    ("fields", "cents", "is_reported"),
    [
        ([RENAMED], 7, False),
        ([RENAMED, {"name": "cents", "type": "int"}], 8, False),
        ([RENAMED | {"aliases": []}], 0, True),
    ],
)
def test_alias_of_an_external_writer_names_the_column(fields, cents, is_reported, caplog):
    assert sum_cents("format = 'avro'", [order({"name": "cents", "type": "int"}), order(*fields)]) == 7 + cents
    assert ("lack the field cents" in caplog.text) == is_reported


def test_alias_of_a_writer_of_the_table_names_the_column():
    schema = Catalog([Declaration.from_sql(TABLE.format(""))]).schema_of("orders")
    writer = describe_order(RENAMED)
    records = source_records([DatumWriter(writer, 1).write({"shop": "north", "amount": 7})])
    assert Decoder(schema, StaticSchemas({1: writer})).decode(records).longs("cents").values.tolist() == [7]


@pytest.mark.parametrize(
    ("options", "last", "is_reported"),
    [
        ("", {"amount": 1}, True),
        ("", {}, False),
        ("", {"cents": None, "amount": 1}, False),
        (", aliases = {'cents': 'amount'}", {"amount": 1}, False),
        (", defaults = {'cents': 0}", {"amount": 1}, False),
    ],
)
def test_json_with_a_new_name_in_place_of_a_field_is_reported(options, last, is_reported, caplog):
    caplog.set_level(logging.WARNING)
    sum_cents(f"format = 'json'{options}", [{"shop": "north", "cents": 5}, {"shop": "north", **last}])
    assert ("lack the field cents" in caplog.text) == is_reported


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
