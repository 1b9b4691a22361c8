"""From JSON records to events and dead letters."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial import External
from fluvial.base.transport.messages import PlainRecord
from fluvial.errors import PipelineError
from fluvial.producers.convert.privacy import PrivacyRules, PseudonymKey
from support.external import NOON, NOON_MS, convert, schema_with

ORDER = {"id": "o1", "event_time": NOON}
EVENT = {"id": "o1", "event_time": NOON_MS}
STRINGS = {"type": "array", "items": "string"}
STATES = {"type": "enum", "name": "State", "symbols": ["open", "paid"]}


def test_fields_come_from_paths_templates_constants_and_the_record() -> None:
    fields = {
        "id": "$key",
        "event_time": "$timestamp",
        "total": "payment.amounts.1",
        "place": "{shop.city}/{shop.number}",
        "skus": "items.sku",
        "trace": "$headers.trace",
        "origin": "{$partition}@{$offset}",
    }
    schema = schema_with(total="double", place="string", skus=STRINGS, trace="string", origin="string", vip="boolean")
    value = {
        "payment": {"amounts": [1, 2.5]},
        "shop": {"city": "Köln", "number": 7},
        "items": [{"sku": "a"}, {"sku": 2}],
    }
    record = PlainRecord(9, NOON_MS, b"o1", json.dumps(value).encode(), [("trace", b"t")])
    source = External("orders", fields=fields, constants={"vip": True}, time_unit="s")
    events, conversion = convert([record], schema, source)
    assert events == [
        EVENT | {"total": 2.5, "place": "Köln/7", "skus": ["a", "2"], "trace": "t", "origin": "3@9", "vip": True}
    ]
    assert conversion.events.keys.tolist() == [b"o1"]


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        ("double", '"12.50"', 12.5),
        ("double", "1e3", 1000.0),
        ("long", '"9007199254740993"', 9007199254740993),
        ("long", "14620.0", 14620),
        ("string", "1.10", "1.10"),
        ("string", "true", "true"),
        ("boolean", '"false"', False),
        (["null", "double"], '""', None),
        (STRINGS, '"one"', ["one"]),
        (STRINGS, "null", []),
        ({"type": "array", "items": "double"}, '[1, "2.5"]', [1.0, 2.5]),
    ],
)
def test_values_are_converted_without_loss(kind: Any, text: str, expected: Any) -> None:
    value = f'{{"id": "o1", "event_time": "{NOON}", "x": {text}}}'.encode()
    assert convert([value], schema_with(x=kind))[0] == [EVENT | {"x": expected}]


@pytest.mark.parametrize(
    ("time", "options"),
    [
        (NOON_MS, {}),
        (NOON_MS // 1000, {}),
        (NOON_MS / 1000, {}),
        (str(NOON_MS * 1000), {}),
        ("2026-03-01 13:00:00+01:00", {}),
        ("2026-03-01 13:00:00", {"time_zone": "Europe/Berlin"}),
        ("01.03.2026 12:00", {"time_zone": "UTC", "time_format": "%d.%m.%Y %H:%M"}),
    ],
)
def test_times_have_many_forms(time: Any, options: dict[str, Any]) -> None:
    assert convert([ORDER | {"event_time": time}], schema_with(), External("orders", **options))[0] == [EVENT]


@pytest.mark.parametrize(
    ("value", "error_type", "message"),
    [
        (b"{nope", "NotJson", "not JSON: Expecting property name enclosed in double quotes at character 2"),
        (b"[1]", "NotJson", "JSON, but not an object"),
        (ORDER, "MissingField", "field total (pay.total) is missing or null"),
        (ORDER | {"pay": {"total": "12,5"}}, "InvalidField", 'field total (pay.total): not a finite number: "12,5"'),
        (ORDER | {"pay": {"total": float("nan")}}, "InvalidField", 'not a finite number: "NaN"'),
        (ORDER | {"pay": {"total": {"cents": 1}}}, "InvalidField", "an object; name one of its values"),
        (ORDER | {"pay": {"total": [1]}}, "InvalidField", "a list; pay.total.0 is its first item"),
        (ORDER | {"id": ""}, "InvalidField", "field id: empty"),
        (ORDER | {"id": "\ud83d"}, "InvalidField", "field id: not UTF-8"),
        (ORDER | {"event_time": "2026-03-01 12:00"}, "InvalidField", "a time without a zone (set time_zone)"),
        (ORDER | {"event_time": 20260301}, "InvalidField", "20260301 could be a date"),
        (ORDER | {"pay": {"total": 1}, "state": "lost"}, "InvalidField", 'field state: not one of open, paid: "lost"'),
        (ORDER | {"pay": {"total": 1}, "count": 1.5}, "InvalidField", 'field count: not a 64-bit integer: "1.5"'),
        (ORDER | {"pay": {"total": 1}, "count": 2**31}, "InvalidField", "field count: not between"),
        (ORDER | {"pay": {"total": 1}, "tags": ["a", None]}, "InvalidField", "field tags: null in a list"),
        (ORDER | {"pay": {"total": 1}, "tags": ["x" * 950_000]}, "TooLarge", "more than 900,000 bytes"),
    ],
)
def test_a_dead_letter_names_field_and_reason(value: Any, error_type: str, message: str) -> None:
    schema = schema_with(total="double", state=["null", STATES], count=["null", "int"], tags=STRINGS)
    valid = ORDER | {"pay": {"total": 1}}
    events, conversion = convert([valid, value, None, valid], schema, External("orders", fields={"total": "pay.total"}))
    (letter,) = (letter.fields for letter in conversion.letters)
    assert (len(events), conversion.skipped, conversion.events.offset.tolist()) == (2, 1, [0, 3])
    assert letter["error_type"] == error_type
    assert message in letter["error_message"]
    assert "shop.orders.source[3]@1" in letter["error_message"]
    assert letter["payload"] == (value if isinstance(value, bytes) else json.dumps(value).encode())


def test_a_record_without_a_timestamp_cannot_give_the_event_time() -> None:
    _, conversion = convert([ORDER], schema_with(), External("orders", fields={"event_time": "$timestamp"}))
    assert [error.message for error in conversion.errors] == ["field event_time ($timestamp) is missing or null"]


def test_where_skips_other_kinds_of_records_whatever_their_fields() -> None:
    values = [
        ORDER | {"type": "a", "live": True},
        {"type": "other"},
        ORDER | {"type": 2, "live": True},
        ORDER | {"type": "a"},
    ]
    _, conversion = convert(values, schema_with(), External("orders", where={"type": ("a", 2), "live": True}))
    assert (conversion.events.offset.tolist(), conversion.skipped, conversion.errors) == ([0, 2], 2, [])


def test_an_exploded_record_has_all_of_its_events_or_none() -> None:
    lines = [[{"price": 1}, {"price": 2}], [], [{"price": 3}, {"price": "x"}], None]
    source = External("orders", explode="lines", fields={"price": "lines.price"})
    events, conversion = convert([ORDER | {"lines": one} for one in lines], schema_with(price="double"), source)
    assert [event["price"] for event in events] == [1, 2]
    assert ([error.row for error in conversion.errors], conversion.skipped) == ([2, 3], 1)


def test_measures_become_readings_as_in_the_gateway() -> None:
    source = External(
        "barn", values="data", fields={"id": "data.id"}, texts={"on": 1}, units={"temp": "°C"}, ignore=("rssi",)
    )
    value = {"event_time": NOON, "data": {"id": 7, "temp": 20.5, "fan": {"state": "on"}, "rssi": -80, "note": "x"}}
    schema = schema_with(metric="string", value="double", unit=["null", "string"])
    events, conversion = convert([value, {"event_time": NOON}], schema, source)
    readings = [(event["id"], event["metric"], event["value"], event["unit"]) for event in events]
    assert readings == [
        ("7", "temp", 20.5, "°C"),
        ("7", "fan.state", 1, None),
    ]
    assert [error.row for error in conversion.errors] == [1]


def test_private_fields_reach_neither_events_nor_dead_letters() -> None:
    key = PseudonymKey("k", b"secret")
    values = [ORDER | {"mail": "a@example.org"}, ORDER | {"mail": "a@example.org", "event_time": None}]
    events, conversion = convert(
        values, schema_with(mail=["null", "string"]), privacy=PrivacyRules(key, ("id",), ("mail",))
    )
    assert events == [EVENT | {"id": key.pseudonym(b"o1").decode(), "mail": None}]
    assert conversion.letters[0].key == key.pseudonym(b"o1")
    assert "example.org" not in repr(conversion.letters)


@pytest.mark.parametrize(
    ("options", "kind", "message"),
    [
        ({"time_zone": "Mars/Base"}, "double", "is no time zone"),
        ({"time_format": "%H"}, "double", "correct time_zone or time_format"),
        ({"constants": {"x": "many"}}, "double", "the constant x: not a finite number"),
        ({}, "bytes", "field x has a type that cannot be converted"),
    ],
)
def test_a_mapping_that_cannot_work_is_refused(options: dict[str, Any], kind: str, message: str) -> None:
    with pytest.raises(PipelineError, match=message):
        convert([], schema_with(x=kind), External("orders", **options))


CELLS = st.sampled_from(
    [None, "", " 1", "+1", "0x1f", "1e3", "on", "nan", "é", 1, -0.0, 2.5, 2**63, True, [], {}, NOON, NOON_MS]
)


@given(st.lists(st.fixed_dictionaries(dict.fromkeys(("id", "a", "b", "c", "d"), CELLS)), max_size=6))
def test_a_result_does_not_depend_on_the_other_records(documents: list[dict[str, Any]]) -> None:
    time = {"type": "long", "logicalType": "timestamp-micros"}
    for name, kind in (("a", "double"), ("b", "long"), ("c", "boolean"), ("d", time)):
        schema, values = schema_with(**{name: ["null", kind]}), [ORDER | {name: one[name]} for one in documents]
        assert convert(values, schema)[0] == [event for value in values for event in convert([value], schema)[0]]
