"""Topics, schemas and tables that follow from declarations; the shipped CQL tables match them."""

import io
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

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
    apply_migrations,
    create_statement,
    migrations_in,
    missing_tables,
    statements,
)
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC, topic_specs
from fluvial.errors import PipelineError, SchemaError, SettingsError
from fluvial.pipelines.plan.result_table import table_spec
from fluvial.pipelines.shipped import DECLARATION, POSTS_BY_HASHTAG, SENSOR_MINUTE, TRENDING_HOUR
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.plan.cql_types import cql_type
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.results import TableSpec
from support.avro_schemas import data_of, without_logical_types
from support.batches import framed, records_of

CATALOG = Catalog([DECLARATION])


def test_result_fields_are_in_the_documented_order() -> None:
    assert [f["name"] for f in CATALOG.schema_of("fluvial.sensor_minute")["fields"]] == [
        *("sensor_id", "metric", "window_start", "window_end"),
        *("count", "sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99"),
        *("duplicates", "final", "generation", "source_partition", "source_offset"),
    ]
    trending = {f["name"]: f["type"] for f in CATALOG.schema_of(TRENDING_HOUR.result_topic)["fields"]}
    assert trending["top"] == {"type": "array", "items": "string"}
    assert trending["top_counts"] == {"type": "array", "items": "double"}


def test_rekeyed_records_have_their_origin() -> None:
    fields = {f["name"]: f["type"] for f in CATALOG.schema_of(POSTS_BY_HASHTAG.topic)["fields"]}
    assert fields["hashtag"] == "string"
    upstream = {name: fields[name] for name in fields if name.startswith("upstream")}
    assert upstream == {"upstream_partition": "int", "upstream_offset": "long", "upstream_index": "int"}


@pytest.mark.parametrize("topic", [t.name for t in CATALOG.topics if t.role in ("events", "rekeyed", "results")])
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


def test_every_topic_has_late_and_dead_letter_topics() -> None:
    roles = {t.name: t.role for t in CATALOG.topics}
    assert roles["iot.readings"] == "events"
    assert roles["iot.readings.late"] == "late"
    assert roles["iot.readings.dead-letter"] == roles["fluvial.sensor_minute.dead-letter"] == "dead-letter"
    assert roles["fluvial.posts-by-hashtag"] == "rekeyed"
    assert len(roles) == len(CATALOG.topics)


def test_topics_have_the_prefix_of_the_settings() -> None:
    kafka = KafkaSettings(topic_prefix="team-a.")
    catalog = Catalog([DECLARATION], kafka)
    assert [t.name for t in catalog.topics] == [f"team-a.{t.name}" for t in CATALOG.topics]
    assert [t.schema for t in catalog.topics] == [t.schema for t in CATALOG.topics]
    assert catalog.schema_of("iot.readings") == catalog.schema_of("team-a.iot.readings")
    plain = [s.name for s in topic_specs(CATALOG, KafkaSettings(), "w")]
    assert [s.name for s in topic_specs(catalog, kafka, "w")] == [f"team-a.{name}" for name in plain]


def test_catalog_of_settings_has_their_prefix() -> None:
    catalog = load_catalog(Settings(kafka=KafkaSettings(topic_prefix="team-a.")))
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
    assert specs["iot.readings"].config["retention.ms"] == "3600000"
    assert specs["iot.readings.dead-letter"].config["retention.ms"] == str(30 * 24 * 3_600_000)
    assert specs["w.checkpoints"].config["cleanup.policy"] == "compact"
    assert int(specs["iot.readings.late"].config["max.message.bytes"]) > int(
        specs["iot.readings"].config["max.message.bytes"]
    )


def test_unlimited_retention_applies_to_dead_letters() -> None:
    specs = {s.name: s for s in topic_specs(CATALOG, KafkaSettings(retention_hours=-1), "w")}
    assert specs["iot.readings"].config["retention.ms"] == specs["iot.readings.late"].config["retention.ms"] == "-1"


def test_shipped_tables_have_a_column_for_every_field() -> None:
    cql = " ".join(s for m in migrations_in(SCHEMA_DIR, "fluvial") for s in statements(m.text))
    for pipeline in CATALOG.engine.pipelines:
        spec = table_spec(pipeline, CATALOG.schema_of(pipeline.result_topic))
        body = cql.split(f"CREATE TABLE IF NOT EXISTS {spec.name} (")[1].split(") WITH")[0]
        for column, kind in spec.columns.items():
            assert f"{column} {kind}," in body, (spec.name, column)
        clustering = "".join(f", {name}" for name, _ in spec.clustering)
        assert f"PRIMARY KEY (({', '.join(spec.partition_key)}){clustering})" in body


def test_duplicate_pipeline_name_is_rejected() -> None:
    with pytest.raises(PipelineError, match="two pipelines are named sensor_minute"):
        Catalog([DECLARATION, Declaration((SENSOR_MINUTE,))])


def test_topic_with_two_event_types_is_rejected() -> None:
    table = replace(SENSOR_MINUTE.table, name="other")
    other = replace(SENSOR_MINUTE, event="fluvial.social.SocialPost", table=table)
    with pytest.raises(SchemaError, match=r"iot.readings is declared with"):
        _ = Catalog([DECLARATION, Declaration((other,))]).topics


def test_undeclared_topic_is_rejected() -> None:
    with pytest.raises(SchemaError, match="no table or pipeline declares the events of elsewhere"):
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


def test_dropped_table_is_created_again_by_its_own_statements_only() -> None:
    migrations = (
        Migration("s", "1", "CREATE TABLE IF NOT EXISTS a (x int); CREATE TABLE IF NOT EXISTS b (x int)"),
        Migration("s", "2", "ALTER TABLE a ADD y int; ALTER TABLE b ADD y int; CREATE INDEX IF NOT EXISTS i ON b (y)"),
        Migration("s", "3", "CREATE TABLE old (x int); DROP TABLE IF EXISTS old"),
    )

    class Session:
        """Has applied everything, but the table ``b`` was dropped."""

        def __init__(self) -> None:
            self.ran: list[str] = []

        def execute(self, query: Any, parameters: Any = None, timeout: float = 0) -> Any:
            if "system_schema.tables" in query:
                return [SimpleNamespace(table_name="a")]
            if query.startswith("SELECT"):
                return [SimpleNamespace(name=m.name, checksum=m.checksum) for m in migrations]
            self.ran.append(query)
            return []

    session = Session()
    assert missing_tables(session, "k", migrations) == {"b"}
    assert [f.state for f in apply_migrations(session, "k", migrations)] == ["created", "created", "verified"]
    assert [q for q in session.ran if not q.startswith("INSERT")][1:] == [
        "CREATE TABLE IF NOT EXISTS b (x int)", "ALTER TABLE b ADD y int", "CREATE INDEX IF NOT EXISTS i ON b (y)",
    ]  # fmt: skip


def test_comments_do_not_change_the_checksum_of_a_migration() -> None:
    one, other = Migration("s", "n", "CREATE TABLE a (x int);"), Migration("s", "n", "-- why\nCREATE TABLE\n a (x int)")
    assert one.checksum == other.checksum
    assert one.checksum != Migration("s", "n", "CREATE TABLE a (x text);").checksum


def test_avro_types_have_cql_types() -> None:
    assert cql_type(["null", "string"]) == "text"
    assert cql_type({"type": "long", "logicalType": "timestamp-millis"}) == "timestamp"
    assert cql_type({"type": "array", "items": "double"}) == "frozen<list<double>>"


def test_generated_table_matches_the_shipped_one() -> None:
    def parts(statement: str) -> tuple[str, set[str], str]:
        head, _, rest = statement.partition(" (")
        columns, key, options = rest.partition(", PRIMARY KEY")
        return head, set(columns.split(", ")), (key + options).partition(" AND comment")[0]

    written = {s.split("(")[0].split()[-1]: s for m in migrations_in(SCHEMA_DIR, "fluvial") for s in statements(m.text)}
    for pipeline in CATALOG.engine.pipelines:
        spec = table_spec(pipeline, CATALOG.schema_of(pipeline.result_topic))
        [generated] = statements(create_statement(spec))
        assert parts(generated) == parts(written[spec.name])


def test_reserved_words_are_quoted_in_generated_tables() -> None:
    columns = {"order": "text", "month": "date", "window_start": "timestamp"}
    spec = TableSpec("orders", columns, ("order", "month"), (("window_start", "desc"),))
    assert 'PRIMARY KEY (("order", month), window_start)' in create_statement(spec)


def test_event_time_must_be_declared_in_milliseconds(tmp_path: Path) -> None:
    text = (SCHEMA_DIR / "iot.SensorReading.avsc").read_text().replace("timestamp-millis", "timestamp-micros")
    (tmp_path / "iot.SensorReading.avsc").write_text(text)
    declaration = Declaration((SENSOR_MINUTE,), schema_dir=tmp_path)
    with pytest.raises(SchemaError, match="event_time is not in milliseconds"):
        Catalog([declaration]).schema_of(SENSOR_MINUTE.source)


@pytest.mark.parametrize("prefix", ["", "team-"])
def test_topics_can_have_their_own_number_of_partitions(prefix: str) -> None:
    kafka = KafkaSettings(topic_prefix=prefix, topic_partitions="*.late=1, iot.*=64, g.checkpoints=2, fluvial.*=8")
    counts = {s.name.removeprefix(prefix): s.partitions for s in topic_specs(Catalog([DECLARATION], kafka), kafka, "g")}
    expected = {"iot.readings": 64, "iot.readings.late": 1, "g.checkpoints": 2, "social.posts": 4, ERASED_TOPIC: 1}
    assert {name: counts[name] for name in expected} == expected


def test_invalid_or_unused_partition_counts_are_rejected() -> None:
    for text in ("iot.readings", "iot.readings=0", "=3"):
        with pytest.raises(ValueError, match="not a topic and a positive number"):
            KafkaSettings(topic_partitions=text)
    for text in ("iot.raedings=8", "iot.*=2, iot.readings=8", f"{ERASED_TOPIC}=2"):
        with pytest.raises(SettingsError, match="applies to no topic"):
            topic_specs(CATALOG, KafkaSettings(topic_partitions=text), "g")


def test_default_retention_applies_only_to_tables_that_declare_none() -> None:
    key = SENSOR_MINUTE.key
    tables = Table("none", key), Table("unlimited", key, retention_days=0), Table("week", key, retention_days=7)
    declared = [Declaration(tuple(replace(SENSOR_MINUTE, table=t) for t in tables))]
    assert [p.table.retention_days for p in Catalog(declared).engine.pipelines] == [0, 0, 7]
    assert [p.table.retention_days for p in Catalog(declared, retention_days=90).engine.pipelines] == [90, 0, 7]
    shipped = load_catalog(Settings(sink={"retention_days": 30})).engine.pipelines
    assert {p.table.retention_days for p in shipped} == {30}
