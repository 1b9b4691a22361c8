"""What a copy remembers of its declarations, and of erased ids."""

from dataclasses import fields, replace
from typing import Any

import pytest

from fluvial import External, Topic
from fluvial.base.transport.erased import hash_id
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.erased_ids import ErasedIdFilter, ErasedIds
from fluvial.producers.external.history import CopyDeclaration
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.positions import CopyPosition
from fluvial.producers.external.resuming import continue_history
from support.external import NOON_MS, schema_with, source_records

OTHER_VALUES = {
    "aliases": {"a": "b"},
    "defaults": {"a": None},
    "topic": "other",
    "format": "avro",
    "fields": {"id": "a.b"},
    "constants": {"id": "a"},
    "where": {"op": ("c", "r")},
    "explode": "lines",
    "time_zone": "UTC",
    "time_unit": "s",
    "time_format": "day-first",
    "logical_types": {"event_time": "io.debezium.time.Date"},
    "nulls": ("-",),
    "values": "data",
    "units": {"a": "m"},
    "texts": {"on": 1},
    "ignore": ("a",),
    "start": "latest",
}
SALT = "00" * 16
ERASED = ErasedIds("copy", "orders", "buyer", "by.id", True, SALT, [hash_id(SALT, b"7")], NOON_MS, "s1", [0, 0, 0, 3])


def declare(schema: dict[str, Any] | None = None, **options: Any) -> CopyDeclaration:
    source = replace(External("orders", values=""), **options)
    return CopyDeclaration.of(Topic("copy", "Order", "id", source=source), schema or schema_with())


@pytest.mark.parametrize("option", [option.name for option in fields(External)])
def test_every_option_is_part_of_the_declaration(option: str) -> None:
    options: dict[str, Any] = {option: OTHER_VALUES[option]}
    changed = declare(**options)
    assert changed.digest != declare().digest
    assert CopyDeclaration.of(changed.as_topic("copy"), changed.schema) == changed


def test_order_and_documentation_are_no_change() -> None:
    schema = schema_with()
    reordered = schema | {"doc": "x", "fields": [field | {"doc": "y"} for field in reversed(schema["fields"])]}
    assert declare(reordered, where={"a": [1], "b": 2}, nulls=[]).digest == declare(where={"b": 2, "a": (1,)}).digest


def test_a_declaration_is_remembered_once_it_has_copied_something() -> None:
    first = declare()
    second = declare(time_zone="UTC")
    empty = CopyPosition("orders", "s1", "t1", {0: 4})
    empty = replace(empty, history=continue_history(None, empty, first))
    assert continue_history(empty, empty, second).differing_from(second) == []
    filled = replace(empty, offsets={0: 5})
    mixed = continue_history(filled, filled, second)
    assert (mixed.differing_from(first), mixed.differing_from(second)) == ([second], [first])


@pytest.mark.parametrize("source_id", ["s1", "mirror"])
def test_an_erased_id_is_found_without_its_field_but_not_in_later_records(source_id: str) -> None:
    records = [
        {"id": "erased", "event_time": NOON_MS, "by": {"id": 7.0}},
        {"event_time": NOON_MS, "by": {"id": 7}},
        {"id": "another", "event_time": NOON_MS, "by": {"id": 8}},
        {"id": "later", "event_time": NOON_MS + 1, "by": {"id": 7}},
    ]
    converter = Converter(Topic("copy", "Order", "id", source=External("orders")), schema_with(), JsonFormat(), 1)
    conversion = converter.without_erased(ErasedIdFilter([ERASED], source_id)).convert(source_records(records))
    assert conversion.events.keys.tolist() == [b"another", b"later"]
    assert (conversion.letters, conversion.skipped) == ([], 2)
