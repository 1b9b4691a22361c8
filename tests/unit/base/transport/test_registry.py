"""The registry client: cached schemas, unknown schemas, and an unavailable registry."""

import io
import json
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import fastavro
import pytest

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import RegistryUnavailableError, UnknownSchemaError, load_schema
from fluvial.base.transport.registry import Registry
from fluvial.errors import SchemaError
from fluvial.settings import RegistrySettings
from support.batches import framed, records_of, value_at
from support.fake_registry import LISTED_SUBJECTS, FakeRegistry, fake_registry

READING = load_schema("fluvial.iot.SensorReading")
SUBJECT = "iot.readings-value"


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def server() -> Iterator[FakeRegistry]:
    with fake_registry() as registry:
        yield registry


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def client(server: FakeRegistry, clock: Clock) -> Iterator[Registry]:
    with Registry(RegistrySettings(url=server.url), timeout_seconds=60, retries=0, clock=clock) as registry:
        yield registry


def test_registered_schema_has_an_id_and_the_strictest_compatibility(server: FakeRegistry, client: Registry) -> None:
    schema_id = client.register(SUBJECT, READING)
    assert client.register(SUBJECT, READING) == schema_id == client.schema_id(SUBJECT, READING)
    assert client.by_id(schema_id) == READING
    assert server.levels == {SUBJECT: "BACKWARD_TRANSITIVE"}


def test_known_schema_is_requested_once(server: FakeRegistry, client: Registry) -> None:
    server.add(4, json.dumps(READING))
    for _ in range(3):
        client.by_id(4)
    assert len(server.requests) == 1


def test_unknown_id_is_requested_again_later(server: FakeRegistry, client: Registry, clock: Clock) -> None:
    server.subjects["other"] = []
    for _ in range(3):
        with pytest.raises(UnknownSchemaError, match="unknown schema id 4"):
            client.by_id(4)
    assert server.requests.count("GET /schemas/ids/4") == 1
    server.add(4, json.dumps(READING))
    clock.now = 31.0
    assert client.by_id(4) == READING


def test_subjects_are_listed_beyond_the_default_limit(server: FakeRegistry, client: Registry) -> None:
    server.subjects = {f"other-{number}": [] for number in range(LISTED_SUBJECTS + 1)}
    assert client.subjects() == sorted(server.subjects)


@pytest.mark.parametrize("status", [401, 403, 404, 500])
def test_failure_does_not_mean_that_a_subject_is_missing(server: FakeRegistry, client: Registry, status: int) -> None:
    assert not client.has_subject(SUBJECT)
    server.fail_with = status
    with pytest.raises(RegistryUnavailableError):
        client.has_subject(SUBJECT)


def test_registry_without_subjects_is_unavailable(client: Registry) -> None:
    with pytest.raises(RegistryUnavailableError, match="may still be loading"):
        client.by_id(4)


def test_id_out_of_range_is_unknown_without_a_request(server: FakeRegistry, client: Registry) -> None:
    with pytest.raises(UnknownSchemaError):
        client.by_id(1 << 31)
    assert server.requests == []


@pytest.mark.parametrize("status", [401, 403, 404, 429, 500, 503])
def test_failing_registry_is_unavailable(server: FakeRegistry, client: Registry, status: int) -> None:
    server.fail_with = status
    with pytest.raises(RegistryUnavailableError, match="cannot get schema id 4 from"):
        client.by_id(4)
    server.fail_with = None
    server.add(4, json.dumps(READING))
    assert client.by_id(4) == READING


def test_stopped_registry_is_unavailable_for_the_decoder() -> None:
    with Registry(RegistrySettings(url="http://127.0.0.1:1"), timeout_seconds=1, retries=0) as client:
        decoder = Decoder(READING, client)
        with pytest.raises(RegistryUnavailableError, match=r"check that it is running"):
            decoder.decode(records_of([framed(4, b"\x00")]))


def test_schemas_are_found_by_the_guid_in_a_header(server: FakeRegistry, client: Registry) -> None:
    known, unknown = UUID(int=5), UUID(int=6)
    server.add(4, json.dumps(READING), guid=str(known))
    server.subjects[SUBJECT] = [4]
    written = io.BytesIO()
    event = {"sensor_id": "", "site": "", "metric": "t", "event_time": 1, "value": 2.5}
    fastavro.schemaless_writer(written, READING, event)
    decoder = Decoder(READING, client)
    guids = [b"\1" + known.bytes, b"\1" + unknown.bytes] * 2
    for _ in range(2):
        events = decoder.decode(records_of([written.getvalue()] * 4, headers=guids))
        assert [value_at(events.columns["value"], row) for row in (0, 2)] == [2.5, 2.5]
        assert [(e.row, e.error_type) for e in events.errors] == [(1, "UnknownSchema"), (3, "UnknownSchema")]
    assert [r for r in server.requests if "guids" in r] == [f"GET /schemas/guids/{g}" for g in (known, unknown)]


def test_registry_without_guids_does_not_know_them(server: FakeRegistry, client: Registry) -> None:
    server.subjects[SUBJECT] = []
    server.has_guids = False
    with pytest.raises(UnknownSchemaError):
        client.by_id(UUID(int=5))


def test_missing_subject_error_mentions_init(client: Registry) -> None:
    with pytest.raises(SchemaError, match="run `fluvial init`"):
        client.schema_id(SUBJECT, READING)


def test_schema_of_another_type_is_rejected(server: FakeRegistry, client: Registry) -> None:
    server.add(4, "syntax = 'proto3'", schemaType="PROTOBUF")
    with pytest.raises(SchemaError, match="schema id 4 is PROTOBUF"):
        client.by_id(4)


def test_references_are_inlined_at_their_first_use(server: FakeRegistry, client: Registry) -> None:
    place = {"type": "record", "name": "a.Place", "fields": [{"name": "x", "type": "long"}]}
    fields: list[dict[str, Any]] = [{"name": "at", "type": "a.Place"}, {"name": "to", "type": ["null", "a.Place"]}]
    trip = {"type": "record", "name": "a.Trip", "fields": fields}
    server.add(1, json.dumps(place))
    server.subjects["place"] = [1]
    references = [{"name": "a.Place", "subject": "place", "version": 1}]
    server.add(2, json.dumps(trip), references=references)
    assert client.by_id(2)["fields"] == [{"name": "at", "type": place}, {"name": "to", "type": ["null", "a.Place"]}]


def test_references_without_a_namespace_are_found_and_defined_once(server: FakeRegistry, client: Registry) -> None:
    """Registries store the canonical text, which omits a namespace that is equal to the enclosing one."""

    def record(name: str, **fields: Any) -> str:
        listed = [{"name": n, "type": t} for n, t in fields.items()]
        return json.dumps({"type": "record", "name": name, "namespace": "plant", "fields": listed})

    def reference(name: str) -> dict[str, Any]:
        return {"name": f"plant.{name}", "subject": name, "version": 1}

    server.add(1, record("Unit", symbol="string"))
    server.add(2, record("Range", least="double", unit="Unit"), references=[reference("Unit")])
    server.subjects |= {"Unit": [1], "Range": [2]}
    reading = record("Reading", unit="Unit", normal="Range", previous=["null", "Unit"])
    server.add(3, reading, references=[reference("Range"), reference("Unit")])
    schema = fastavro.parse_schema(client.by_id(3))
    value = {"unit": {"symbol": "V"}, "normal": {"least": 1.0, "unit": {"symbol": "A"}}, "previous": {"symbol": "W"}}
    written = io.BytesIO()
    fastavro.schemaless_writer(written, schema, value)
    written.seek(0)
    assert fastavro.schemaless_reader(written, schema, None) == value
