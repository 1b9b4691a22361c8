"""The library object is made from its arguments alone."""

from dataclasses import replace
from datetime import timedelta

import pytest

from fluvial import Declaration, Fluvial, Mean, Pipeline, Topic, Tumbling
from fluvial.errors import PipelineError, SchemaError, SettingsError
from fluvial.settings import KafkaSettings, Settings
from support.rooms import ROOMS, SCHEMA


def test_environment_and_files_have_no_effect(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "fluvial.toml").write_text("not TOML")
    monkeypatch.setenv("FLUVIAL_KAFKA__BROKERS", "127.0.0.1:1")
    monkeypatch.setenv("FLUVIAL_UNKNOWN", "1")

    assert Fluvial(ROOMS).settings.kafka == KafkaSettings()


@pytest.mark.parametrize(
    "settings",
    [
        {"kafka.id_prefix": "a-", "kafka.partitions": 2},
        {"kafka": {"id_prefix": "a-"}, "kafka.partitions": 2},
        Settings(kafka=KafkaSettings(id_prefix="a-", partitions=2)),
    ],
)
def test_settings_are_dotted_nested_or_an_object(settings):
    before = repr(settings)
    app = Fluvial(ROOMS, settings)

    assert (app.settings.kafka.partitions, app.settings.worker.group) == (2, "a-fluvial-worker")
    assert [view.name for view in app.catalog.views] == ["room_minute", "house_minute"]
    assert repr(settings) == before


def test_shipped_views_run_without_a_declaration_or_on_request():
    for app in (Fluvial(), Fluvial(ROOMS, {"worker.shipped": "iot"})):
        assert "sensor_minute" in [view.name for view in app.catalog.views]


@pytest.mark.parametrize(
    ("arguments", "kind", "message"),
    [
        ((ROOMS, {"kafka.broker": "x"}), SettingsError, "unknown setting 'kafka.broker' in the given settings"),
        ((ROOMS, {"kafka.partitions": 0}), SettingsError, "'kafka.partitions'"),
        ((ROOMS, "fluvial.toml"), SettingsError, "the settings are a str"),
        ((ROOMS.pipelines[0],), PipelineError, "needs a Declaration, not a Pipeline"),
        (({"kafka.partitions": 2},), PipelineError, "needs a Declaration, not a dict"),
        ((replace(ROOMS, schemas={"name": "x"}),), SchemaError, "schema x is no Avro record"),
        ((replace(ROOMS, schemas={**SCHEMA, "fields": [{"name": "a"}]}),), SchemaError, "invalid Avro schema"),
        ((replace(ROOMS, schemas=[SCHEMA, {**SCHEMA, "fields": []}]),), SchemaError, "two different schemas"),
    ],
)
def test_invalid_arguments_are_refused(arguments, kind, message):
    with pytest.raises(kind, match=message):
        Fluvial(*arguments)


def test_two_objects_can_have_different_schemas_of_one_name():
    fields = [*SCHEMA["fields"], {"name": "humidity", "type": "double"}]
    topic = Topic("rooms", event="home.Reading", key="room")
    pipeline = Pipeline(
        topic, key="room", window=Tumbling(timedelta(hours=1)), aggregates={"mean": Mean("humidity")}, table="wet"
    )
    first, second = Fluvial(ROOMS), Fluvial(Declaration(pipeline, schemas={**SCHEMA, "fields": fields}))

    assert (first.catalog.schema_of("rooms")["fields"], second.catalog.schema_of("rooms")["fields"]) == (
        SCHEMA["fields"],
        fields,
    )
