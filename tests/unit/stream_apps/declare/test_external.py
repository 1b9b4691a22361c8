"""Declarations of external topics."""

from datetime import timedelta
from typing import Any

import pytest

from fluvial import Declaration, External, Pipeline, Topic, Tumbling
from fluvial.errors import FluvialError, PipelineError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.stream_apps.plan.graph import Catalog


def declaration(source: External | None, table: str = "counts") -> Declaration:
    topic = Topic("iot.readings", "fluvial.iot.SensorReading", key="sensor_id", source=source)
    return Declaration((Pipeline(source=topic, key="sensor_id", window=Tumbling(timedelta(hours=1)), table=table),))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"topic": "a b"}, "not a topic name"),
        ({"format": "xml"}, "use one of json, avro, protobuf"),
        ({"fields": ["a"]}, "give a dict"),
        ({"fields": {"site": 1}}, "fields has 'site': 1"),
        ({"fields": {"site": "{a"}}, "field site is '{a'"),
        ({"fields": {"site": "$.a.b"}}, "write a.b"),
        ({"fields": {"site": "a"}, "constants": {"site": "b"}}, "site is in fields and in constants"),
        ({"nulls": "NA"}, "give a tuple of texts"),
        ({"units": {"temp": "°C"}}, "apply to measures"),
        ({"fields": {"place": "a"}}, "place"),
        ({"topic": "iot.readings"}, "its own source"),
    ],
)
def test_an_invalid_source_is_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FluvialError) as error:
        Catalog([declaration(External(**{"topic": "devices", **options}))])
    assert message in str(error.value)


def test_the_prefix_applies_to_the_copy_and_its_dead_letters_but_not_to_the_source() -> None:
    catalog = Catalog([declaration(External("devices"))], KafkaSettings(topic_prefix="app."))
    assert catalog.event_topics["app.iot.readings"].source == External("devices")
    names = [topic.name for topic in catalog.topics]
    assert "app.iot.readings.source.dead-letter" in names
    assert not [name for name in names if "devices" in name]


def test_the_shipped_views_read_an_external_topic_that_another_declaration_names() -> None:
    source = External("devices", values="data")
    table = Catalog([load_shipped("iot"), declaration(source)]).views[0].tables["iot_readings"]
    assert table.source == source
    assert table.identity == ("sensor_id", "metric", "event_time", ("sequence", "value"))


def test_a_topic_has_one_source() -> None:
    with pytest.raises(PipelineError, match="is declared with source="):
        Catalog([declaration(External("a")), declaration(External("b"), "other")])


def test_adding_a_source_keeps_the_state_of_pipelines() -> None:
    plain, copied = (Catalog([declaration(source)]) for source in (None, External("devices")))
    assert plain.views[0].digest == copied.views[0].digest
