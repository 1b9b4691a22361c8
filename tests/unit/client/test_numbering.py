"""The client's defaults work with tables with and without a sequence."""

import sqlite3
from contextlib import closing
from unittest.mock import ANY

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.client import Client, numbering, outbox
from fluvial.producers.gateway.validation import EventValidator
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from support.gateway import fake_gateway


@pytest.fixture
def gateway():
    with fake_gateway() as fake:
        yield fake


def serve_table(gateway, column):
    [table] = Declaration.from_sql(f"CREATE TABLE t (id INT PRIMARY KEY, {column})").tables
    schema = table_schema(table)
    validator = EventValidator(
        "t",
        schema,
        key="id",
        event_time=table_topic(table).event_time,
        not_empty=frozenset(),
        encoder=Encoder(schema, 1),
        decoder=Decoder(schema, StaticSchemas({1: schema})),
        max_ahead_ms=0,
    )

    def respond(_, events):
        batch = validator.from_objects(events, 0)
        rejected = [{"index": event.index, "reason": event.reason} for event in batch.rejected]
        body = {"type": "urn:fluvial:problem:invalid", "accepted": batch.accepted, "rejected": rejected}
        return 200 if batch.accepted else 422, body, {}

    gateway.respond = respond


def open_client(gateway, folder):
    return Client(gateway.url, key="k", topic="t", buffer=folder / "buffer.db", batch_seconds=0)


def deliver(client, *events):
    client.send(*events)
    assert client.flush(60)


@pytest.mark.parametrize(
    "column", ["name TEXT", *(f"sequence {kind}" for kind in ("TEXT", "UUID", "INT[]", "ENUM('a')"))]
)
def test_table_without_a_numeric_sequence_gets_the_events_as_they_were_given(gateway, tmp_path, column, caplog):
    serve_table(gateway, column)
    with open_client(gateway, tmp_path) as client:
        deliver(client, {"id": 1}, {"id": 2})
        deliver(client, {"id": 3})
        assert client.rejected() == []
    assert gateway.accepted == [{"id": 1}, {"id": 2}, {"id": 3}]
    assert (gateway.requests, client.acknowledged, caplog.messages) == (3, 3, [])


@pytest.mark.parametrize(
    ("column", "event", "reason"),
    [
        ("name TEXT", {"id": 1, "sequence": 1}, "unknown field sequence ("),
        ("name TEXT", {"id": 1, "colour": 1}, "unknown field colour ("),
        ("sequence TEXT NOT NULL", {"id": 1}, "sequence: missing"),
        ("sequence DECIMAL(2, 2)", {"id": 1}, "sequence: not a valid DECIMAL"),
    ],
)
def test_mistakes_are_still_rejected(gateway, tmp_path, column, event, reason):
    serve_table(gateway, column)
    with open_client(gateway, tmp_path) as client:
        deliver(client, event)
        [(_, found)] = client.rejected()
    assert found.startswith(reason)


@pytest.mark.parametrize(("column", "seconds"), [("sequence BIGINT NOT NULL", 600), ("sequence BIGINT", 0)])
def test_table_that_gets_a_sequence_gets_the_numbers(gateway, tmp_path, column, seconds, monkeypatch):
    serve_table(gateway, "name TEXT")
    with open_client(gateway, tmp_path) as client:
        deliver(client, {"id": 1})
        serve_table(gateway, column)
        monkeypatch.setattr(numbering, "RECHECK_SECONDS", seconds)
        deliver(client, {"id": 2})
    assert gateway.accepted == [{"id": 1}, {"id": 2, "sequence": ANY}]


@pytest.mark.parametrize("field", ["sequence", "n"])
def test_narrow_column_gets_shorter_numbers(gateway, tmp_path, field):
    serve_table(gateway, f"{field} INTEGER NOT NULL")
    with Client(
        gateway.url, key="k", topic="t", buffer=tmp_path / "b.db", batch_seconds=0, sequence_field=field
    ) as client:
        deliver(client, {"id": 1}, {"id": 2})
        deliver(client, {"id": 3})
        assert client.rejected() == []
    assert len({event[field] for event in gateway.accepted}) == 3
    assert gateway.requests == 3


def test_earlier_buffer_reaches_an_earlier_gateway_and_retries_keep_their_key(gateway, tmp_path):
    with closing(sqlite3.connect(tmp_path / "buffer.db")) as buffer:
        buffer.executescript(outbox.SCHEMA + """INSERT INTO events VALUES (7, 't', '{"id": 1, "sequence": 7}');""")
    rejection = {"accepted": 0, "rejected": [{"index": 0, "reason": "unknown field sequence"}]}
    gateway.respond = lambda number, _: {0: (200, rejection, {}), 1: "before"}.get(number)
    with open_client(gateway, tmp_path) as client:
        assert client.flush(60)
    assert gateway.accepted == [{"id": 1}]
    assert gateway.names[0] != gateway.names[1] == gateway.names[2]
