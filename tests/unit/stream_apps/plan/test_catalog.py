"""Topics, schemas and tables that follow from declarations."""

import io
from pathlib import Path

import fastavro
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import SCHEMA_DIR, StaticSchemas, load_schema
from fluvial.base.transport.erased import ERASED_TOPIC
from fluvial.deployment.provision.tables import (
    Migration,
    create_statement,
    statements,
)
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC, topic_specs
from fluvial.errors import SchemaError, SettingsError
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.results import TableSpec
from support.avro_schemas import data_of, without_logical_types
from support.batches import framed, records_of

DECLARATION = load_shipped("iot")
CATALOG = Catalog([DECLARATION])


@pytest.mark.parametrize("topic", [t.name for t in CATALOG.topics if t.role in ("events", "results")])
@settings(max_examples=5)
@given(data=st.data())
@pytest.mark.slow
def test_declared_topic_can_be_encoded_and_decoded_in_columns(topic: str, data: st.DataObject) -> None:
    schema = CATALOG.schema_of(topic)
    plain = without_logical_types(schema)
    values = []
    for row in data.draw(st.lists(data_of(plain), min_size=1, max_size=3)):
        datum = io.BytesIO()
        fastavro.schemaless_writer(datum, plain, row)
        values.append(framed(1, datum.getvalue()))
    events = Decoder(schema, StaticSchemas({1: schema})).decode(records_of(values))
    assert events.errors == ()
    assert Encoder(schema, 1).encode(events.columns).tolist() == values


def test_topics_have_the_prefix_of_the_settings() -> None:
    kafka = KafkaSettings(topic_prefix="team-a.")
    catalog = Catalog([DECLARATION], kafka)
    assert [t.name for t in catalog.topics] == [f"team-a.{t.name}" for t in CATALOG.topics]
    assert [t.schema for t in catalog.topics] == [t.schema for t in CATALOG.topics]
    assert catalog.schema_of("iot.readings") == catalog.schema_of("team-a.iot.readings")
    plain = [s.name for s in topic_specs(CATALOG, KafkaSettings(), "w")]
    assert [s.name for s in topic_specs(catalog, kafka, "w")] == [f"team-a.{name}" for name in plain]


def test_catalog_of_settings_has_their_prefix() -> None:
    catalog = load_catalog(Settings(kafka=KafkaSettings(topic_prefix="team-a."), worker={"shipped": "iot"}))
    assert {t.name for t in catalog.topics} == {f"team-a.{t.name}" for t in CATALOG.topics}


def test_topics_are_provisioned_by_role() -> None:
    kafka = KafkaSettings(partitions=3, replication_factor=3, min_insync_replicas=2, retention_hours=1)
    specs = {s.name: s for s in topic_specs(CATALOG, kafka, "w")}
    for name in ("w.deployment", HANDLED_DEAD_LETTERS_TOPIC, ERASED_TOPIC):
        small = specs.pop(name)
        assert (small.partitions, small.config["cleanup.policy"]) == (1, "compact")
    assert {(s.partitions, s.replication_factor, s.config["min.insync.replicas"]) for s in specs.values()} == {
        (3, 3, "2")
    }
    assert specs["iot.readings"].config["message.timestamp.type"] == "LogAppendTime"
    assert "message.timestamp.type" not in specs["fluvial.sensor_minute"].config
    assert specs["fluvial.sensor_minute"].config["retention.ms"] == "3600000"
    assert specs["iot.readings.dead-letter"].config["retention.ms"] == "-1"  # a table keeps its open dead letters
    assert specs["w.checkpoints"].config["cleanup.policy"] == "compact"
    assert int(specs["iot.readings.dead-letter"].config["max.message.bytes"]) > int(
        specs["iot.readings"].config["max.message.bytes"]
    )


def test_unlimited_retention_applies_to_dead_letters() -> None:
    specs = {s.name: s for s in topic_specs(CATALOG, KafkaSettings(retention_hours=-1), "w")}
    assert (
        specs["iot.readings"].config["retention.ms"] == specs["iot.readings.dead-letter"].config["retention.ms"] == "-1"
    )


def test_undeclared_topic_is_rejected() -> None:
    with pytest.raises(SchemaError, match="no table declares the events of elsewhere"):
        CATALOG.schema_of("elsewhere")


def test_avro_file_is_found_by_schema_name(tmp_path: Path) -> None:
    (tmp_path / "shop.Order.avsc").write_text('{"type": "record", "name": "shop.Order", "fields": []}')
    assert load_schema("shop.Order", tmp_path)["name"] == "shop.Order"
    (tmp_path / "shop.Cart.avsc").write_text('{"type": "record", "name": "Order", "namespace": "shop", "fields": []}')
    with pytest.raises(SchemaError, match=r"shop.Cart.avsc declares shop.Order, not shop.Cart"):
        load_schema("shop.Cart", tmp_path)
    with pytest.raises(SchemaError, match=r"add shop.Basket.avsc"):
        load_schema("shop.Basket", tmp_path)


def test_statements_are_not_split_in_strings_and_comments() -> None:
    text = "-- one; two\nCREATE  TABLE a (\n x text); /* ; */ INSERT INTO a (x) VALUES ('it''s; -- so'); // end\n"
    assert statements(text) == ("CREATE TABLE a ( x text)", "INSERT INTO a (x) VALUES ('it''s; -- so')")


def test_comments_do_not_change_the_checksum_of_a_migration() -> None:
    one, other = Migration("n", "CREATE TABLE a (x int);"), Migration("n", "-- why\nCREATE TABLE\n a (x int)")
    assert one.checksum == other.checksum
    assert one.checksum != Migration("n", "CREATE TABLE a (x text);").checksum


def test_reserved_words_are_quoted_in_generated_tables() -> None:
    columns = {"order": "text", "month": "date", "window_start": "timestamp"}
    spec = TableSpec("orders", columns, ("order", "month"), (("window_start", "desc"),))
    assert 'PRIMARY KEY (("order", month), window_start)' in create_statement(spec)


def test_event_time_must_be_declared_in_milliseconds(tmp_path: Path) -> None:
    text = (SCHEMA_DIR / "iot.SensorReading.avsc").read_text().replace("timestamp-millis", "timestamp-micros")
    (tmp_path / "iot.SensorReading.avsc").write_text(text)
    declaration = Declaration(topics=READINGS, schema_dir=tmp_path)
    with pytest.raises(SchemaError, match="event_time is not in milliseconds"):
        Catalog([declaration])


@pytest.mark.parametrize("prefix", ["", "team-"])
def test_topics_can_have_their_own_number_of_partitions(prefix: str) -> None:
    kafka = KafkaSettings(
        topic_prefix=prefix, topic_partitions="*.dead-letter=1, iot.*=64, g.checkpoints=2, fluvial.*=8"
    )
    counts = {s.name.removeprefix(prefix): s.partitions for s in topic_specs(Catalog([DECLARATION], kafka), kafka, "g")}
    expected = {
        "iot.readings": 64,
        "iot.readings.dead-letter": 1,
        "g.checkpoints": 2,
        "fluvial.site_day": 8,
        ERASED_TOPIC: 1,
    }
    assert {name: counts[name] for name in expected} == expected


def test_invalid_or_unused_partition_counts_are_rejected() -> None:
    for text in ("iot.readings", "iot.readings=0", "=3"):
        with pytest.raises(ValueError, match="not a topic and a positive number"):
            KafkaSettings(topic_partitions=text)
    for text in ("iot.raedings=8", "iot.*=2, iot.readings=8", f"{ERASED_TOPIC}=2"):
        with pytest.raises(SettingsError, match="applies to no topic"):
            topic_specs(CATALOG, KafkaSettings(topic_partitions=text), "g")
