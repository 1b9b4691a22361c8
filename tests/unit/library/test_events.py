"""Events from dicts and tables."""

import io
from datetime import timedelta

import fastavro
import polars
import pyarrow as pa
import pytest

from fluvial import InvalidEventsError
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.library.events import encode_events
from fluvial.producers.gateway.validation import EventValidator
from support.rooms import NOON, SCHEMA

EVENTS = [
    {"room": "küche", "event_time": NOON + timedelta(milliseconds=1500), "celsius": 20.5, "heated": True},
    {"room": "hall", "event_time": NOON, "celsius": 18.0, "heated": None},
]


def encode(events):
    validator = EventValidator(
        "rooms",
        SCHEMA,
        key="room",
        event_time="event_time",
        not_empty=frozenset({"room"}),
        encoder=Encoder(SCHEMA, 1),
        decoder=Decoder(SCHEMA, StaticSchemas({1: SCHEMA})),
        max_ahead_ms=300_000,
    )
    return encode_events(events, validator, ms_from_datetime(NOON))


def decode(records):
    values = [records.values.bytes_at(row)[5:] for row in range(len(records.values))]
    return [fastavro.schemaless_reader(io.BytesIO(value), SCHEMA) for value in values]


@pytest.mark.parametrize("form", [list, iter, pa.Table.from_pylist, polars.DataFrame])
def test_dicts_and_tables_give_the_same_records(form):
    records = encode(form(EVENTS))

    assert decode(records) == EVENTS
    assert records.keys.bytes_at(0) == "küche".encode()
    assert decode(records.sort_by_time()) == EVENTS[::-1]


def test_times_of_one_call_can_have_several_forms():
    times = [NOON, "2026-03-01T13:00:00+01:00", ms_from_datetime(NOON)]

    assert encode([{**EVENTS[1], "event_time": time} for time in times]).times.tolist() == [times[2]] * 3


def test_no_events_are_no_records():
    assert len(encode([]).sort_by_time().values) == 0


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        ({**EVENTS[0], "event_time": NOON.replace(tzinfo=None)}, "a time without a zone"),
        ({**EVENTS[0], "event_time": NOON + timedelta(hours=1)}, "ahead"),
        ({**EVENTS[0], "celsius": "warm"}, "celsius: not a finite number"),
        ({**EVENTS[0], "room": ""}, "room: empty"),
        ({**EVENTS[0], "celcius": 1}, "unknown field celcius"),
        (("hall", NOON, 1.0), "a tuple, not a dict"),
    ],
)
def test_an_invalid_event_is_named(event, reason):
    with pytest.raises(InvalidEventsError, match="1 of 3 events") as raised:
        encode([*EVENTS, event])

    (rejected,) = raised.value.rejected
    assert (rejected.index, reason in rejected.reason) == (2, True)


@pytest.mark.parametrize(
    ("events", "message"),
    [
        (EVENTS[0], "are a dict"),
        (None, "are a NoneType"),
        (pa.table({"rom": ["a"]}), "home.Reading has no field rom"),
        (pa.Table.from_pylist(EVENTS).drop_columns("celsius"), "2 of 2 events.*celsius"),
        (pa.Table.from_pylist([{**EVENTS[0], "event_time": NOON.replace(tzinfo=None)}]), "without a zone"),
    ],
)
def test_what_is_no_list_of_events_is_refused(events, message):
    with pytest.raises(InvalidEventsError, match=message):
        encode(events)
