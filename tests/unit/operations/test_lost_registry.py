"""Registries of each kind get their schemas back under the former ids, also if the restore is interrupted."""

import json
from collections import Counter
from copy import deepcopy
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from fluvial.base.transport.registry import COMPATIBILITY, Registry
from fluvial.deployment.snapshots import schema_ids
from fluvial.deployment.snapshots.schema_ids import TopicSchemas
from fluvial.errors import FluvialError, SchemaError
from fluvial.operations.backups import lost_registry
from fluvial.operations.backups.lost_registry import LostRegistry
from fluvial.settings import settings_from
from support.fake_registry import fake_registry

# By the distance of their ids from the first. Other applications had those between them.
VERSIONS = {"orders": [0, 5], "letters": [3], "other-letters": [3, 6]}
UNRECORDED = 7
KINDS = {
    "without modes": {"wastes_ids": True},
    "Apicurio": {"wastes_ids": True, "modes": {}, "ignores_ids": True},
    "Confluent": {"modes": {}},
    "Confluent Cloud": {"modes": {}, "first_id": 100_001},
}


def build_schema(schema_id):
    return {"type": "record", "name": f"r{schema_id}", "fields": []}


def lose_registry(monkeypatch, url, first_id):
    """Return the settings of a deployment that has recorded the `VERSIONS`."""
    ids = {topic: [first_id + distance for distance in distances] for topic, distances in VERSIONS.items()}
    recorded = {
        topic: TopicSchemas("", [1], 0, own, {one: build_schema(one) for one in own}) for topic, own in ids.items()
    }
    monkeypatch.setattr(lost_registry, "read_recorded_schemas", lambda _: recorded)
    monkeypatch.setattr(schema_ids, "read_logs", lambda *_: {"orders": Mock(end_offsets=[1])})
    monkeypatch.setattr(LostRegistry, "_count_unknown_ids", AsyncMock(return_value=Counter([first_id + UNRECORDED])))
    admin = Mock(describe_group=lambda group: Mock(members={}))
    monkeypatch.setattr(lost_registry, "KafkaAdmin", Mock(connect=lambda kafka: admin))
    return settings_from({"registry.url": url})


def assert_restored(settings, first_id):
    with Registry(settings.registry) as client:
        for topic, distances in VERSIONS.items():
            ids = tuple(first_id + distance for distance in distances)
            assert client.list_schema_ids(topic) == ids
            assert next(client.read_versions(f"{topic}-value"))[1] == build_schema(ids[-1])
            assert list(map(client.by_id, ids)) == list(map(build_schema, ids))
            assert client.compatibility(f"{topic}-value") == COMPATIBILITY
        assert client.register("new-value", build_schema(0)) > first_id + UNRECORDED
    assert not LostRegistry(settings).topics


@pytest.fixture(params=KINDS)
def registry(request):
    with fake_registry() as registry:
        vars(registry).update(deepcopy(KINDS[request.param]))
        yield registry


def test_schemas_get_their_ids_and_only_registries_that_count_get_all_placeholders(registry, monkeypatch):
    settings = lose_registry(monkeypatch, registry.url, registry.first_id)
    lost = LostRegistry(settings)
    assert "has lost 4 schemas" in next(lost.describe())
    lost.restore()
    assert (registry.first_id + 4 in registry.schemas) == registry.wastes_ids
    assert not registry.modes
    assert_restored(settings, registry.first_id)


@pytest.mark.slow
def test_restore_continues_after_any_request(registry, monkeypatch):
    """Each run gets one write further."""
    settings = lose_registry(monkeypatch, registry.url, registry.first_id)
    respond = registry.respond

    def stop_after_one_change(method, path, body):
        state = (len(registry.schemas), sum(map(len, registry.subjects.values())))
        return (
            respond(method, path, body)
            if method == "GET" or state == start
            else (401, {"error_code": 401, "message": ""})
        )

    monkeypatch.setattr(registry, "respond", stop_after_one_change)
    for attempt in count():
        assert attempt < 20
        start = (len(registry.schemas), sum(map(len, registry.subjects.values())))
        lost = LostRegistry(settings)
        assert lost.topics
        try:
            lost.restore()
            break
        except FluvialError:
            continue
    monkeypatch.setattr(registry, "respond", respond)
    assert attempt > 5
    assert_restored(settings, registry.first_id)


def test_low_ids_are_imported_among_those_of_other_applications(monkeypatch):
    with fake_registry() as registry:
        registry.modes = {}
        for schema_id in (2, 9, 100_001):
            registry.add(schema_id, json.dumps(build_schema(schema_id)))
        registry.subjects["other"] = list(registry.schemas)
        settings = lose_registry(monkeypatch, registry.url, 1)
        LostRegistry(settings).restore()
        assert_restored(settings, 1)


@pytest.mark.parametrize(
    ("kind", "problem"), [("without modes", "may set the mode IMPORT"), ("Apicurio", "given the id 1")]
)
def test_high_ids_need_an_import(kind, problem, monkeypatch):
    with fake_registry() as registry:
        vars(registry).update(deepcopy(KINDS[kind]))
        with pytest.raises(SchemaError, match=problem):
            LostRegistry(lose_registry(monkeypatch, registry.url, 100_001)).restore()
        assert registry.schemas.keys() <= {1}
