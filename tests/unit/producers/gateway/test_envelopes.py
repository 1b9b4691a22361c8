"""No column's name turns an event into something else, and an envelope is no event."""

import json

import pytest

from fluvial import Declaration
from fluvial.producers.gateway.bodies import parse_body
from fluvial.producers.gateway.ingest import BatchRejectedError
from fluvial.stream_apps.plan.graph import Catalog
from support.gateway_ingest import read_live_message
from support.table_producers import NOW_MS, read_back, validator_of

IGNORING = "WITH (unknown_fields = 'ignore')"
A, B = {"door": "a"}, {"door": "b"}


def declare(columns, options=""):
    return Catalog([Declaration.from_sql(f"CREATE TABLE t ({columns}) {options}")]).tables["t"]


def describe(table, batch):
    """Return the stored rows without their nulls, and then the reasons of rejected events."""
    rows = read_back(table, batch) if batch.accepted else []
    values = [{name: value for name, value in row.items() if value is not None} for row in rows]
    return values + [event.reason.split(" (")[0].split(";")[0] for event in batch.rejected]


def post(table, body, content_type="application/json"):
    validator = validator_of(table)
    count, check = parse_body(json.dumps(body).encode(), content_type, validator)
    outcomes = describe(table, check(validator, NOW_MS, ""))
    assert count == len(outcomes)
    return outcomes


def publish(table, body, levels=None):
    validator = validator_of(table)
    events = read_live_message(levels or {}, json.dumps(body).encode(), validator)
    return describe(table, validator.from_objects(events, NOW_MS))


@pytest.mark.parametrize("name", ["events", "data", "n", "v", "bn", "value", "specversion", "sequence"])
@pytest.mark.parametrize(
    ("sql_type", "value"),
    [("VARCHAR[]", []), ("VARCHAR[]", ["x"]), ("STRUCT(door VARCHAR)[]", [B]), ("INTEGER", 1), ("VARCHAR", "x")],
)
def test_event_is_stored_whatever_its_columns_are_called(name, sql_type, value):
    table = declare(f"door VARCHAR NOT NULL, {name} {sql_type}")
    event = A | {name: value}
    cloud_event = {"specversion": "1.0", "id": "1", "source": "s", "type": "t", "data": event}
    assert post(table, event, "application/x-ndjson") == [event]
    assert post(table, cloud_event, "application/cloudevents+json") == [event]
    for body in (event, [event]):
        assert post(table, body) == publish(table, body) == [event], body
    for body in ({"events": [event]}, {"events": [event], "sent": 1}):
        assert post(table, body) == [event], body
        assert publish(table, body) == [event] or (name, value) == ("events", [B])
    assert publish(table, {name: value}, A) == publish(table, [{name: value}], A) == [event]


@pytest.mark.parametrize(
    ("columns", "options", "body", "expected"),
    [
        ("door VARCHAR NOT NULL", "", {"events": []}, []),
        ("door VARCHAR NOT NULL", "", {"events": [], "sent": 1}, []),
        ("door VARCHAR NOT NULL", "", {"events": [A, B], "door": "hub"}, [A, B]),
        ("door VARCHAR NOT NULL", "", {"events": [{"Door": "a"}] * 2}, ["unknown field Door"] * 2),
        ("door VARCHAR NOT NULL", "", A | {"events": []}, ["unknown field events"]),
        ("door VARCHAR NOT NULL", IGNORING, A | {"events": []}, [A]),
        ("door VARCHAR NOT NULL", IGNORING, A | {"events": [{"kind": "opened"}]}, [A]),
        ("door VARCHAR NOT NULL, events VARCHAR[]", "", {"events": []}, []),
        ("door VARCHAR NOT NULL, events VARCHAR[]", "", {"Door": "a", "events": []}, ["unknown field Door"]),
        ("door VARCHAR NOT NULL, events JSON", "", A | {"events": []}, [A | {"events": "[]"}]),
        ("door VARCHAR NOT NULL, events JSON", "", A | {"events": [B]}, [A | {"events": '[{"door":"b"}]'}]),
        ("door VARCHAR, events VARCHAR[]", "", {"events": []}, [{"events": []}]),
        ("events VARCHAR[]", "", {"events": ["x"]}, [{"events": ["x"]}]),
    ],
)
def test_columns_decide_what_an_envelope_is(columns, options, body, expected):
    assert post(declare(columns, options), body) == expected


@pytest.mark.parametrize(("options", "body"), [("", {"site": "x", "events": [A]}), (IGNORING, A | {"events": [B]})])
def test_body_is_refused_if_either_reading_would_drop_a_value(options, body):
    with pytest.raises(BatchRejectedError, match="may be one event or a batch"):
        post(declare("door VARCHAR NOT NULL, site VARCHAR", options), body)
