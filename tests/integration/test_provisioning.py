"""`fluvial init` on real servers: missing objects are created, existing ones compared but not changed."""

import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient
from confluent_kafka.schema_registry import SchemaRegistryClient

from fluvial import Pipeline, Table, Topic, Tumbling
from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.erased import ERASED_TOPIC
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision import Finding, ProvisioningReport
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.errors import SchemaError
from fluvial.settings import RegistrySettings, Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from support.servers import drop_keyspace
from support.transport import change_topic_setting

pytestmark = pytest.mark.integration

ORDER = {
    "type": "record",
    "name": "Order",
    "namespace": "shop",
    "fields": [
        {"name": "shop", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "total", "type": "double"},
    ],
}


@dataclass
class Deployment:
    """A deployment on the shared servers, with its own topics and keyspace."""

    settings: Settings
    name: str
    directory: Path

    @property
    def topic(self) -> str:
        return f"{self.name}.orders"

    @property
    def table(self) -> str:
        return f"{self.name}_minute"

    def init(self, partitions: int = 2) -> ProvisioningReport:
        """Provision one view over a declared topic."""
        pipeline = Pipeline(
            source=Topic(self.topic, "shop.Order", "shop"),
            key=("shop",),
            window=Tumbling(MINUTE_MS),
            aggregates=("count", "sum"),
            value="total",
            table=Table(self.table, ("shop",)),
        )
        kafka = self.settings.kafka.model_copy(update={"partitions": partitions})
        catalog = Catalog([Declaration((pipeline,), self.directory)])
        return provision(kafka, self.settings.registry, self.settings.cassandra, self.name, catalog)


@pytest.fixture
def deployment(cluster_settings: Settings, tmp_path: Path) -> Iterator[Deployment]:
    name = f"p{uuid.uuid4().hex[:10]}"
    cassandra = cluster_settings.cassandra.model_copy(update={"keyspace": name})
    deployment = Deployment(cluster_settings.model_copy(update={"cassandra": cassandra}), name, tmp_path / name)
    deployment.directory.mkdir()
    (deployment.directory / "shop.Order.avsc").write_text(json.dumps(ORDER))
    yield deployment
    admin = AdminClient(librdkafka_config(cluster_settings.kafka))
    topics = [t for t in admin.list_topics(timeout=30).topics if name in t]
    for future in admin.delete_topics(topics).values() if topics else ():
        future.result(timeout=30)
    drop_keyspace(cluster_settings.cassandra, name)


def differing(report: ProvisioningReport) -> dict[str, Finding]:
    return {f.name: f for f in report.findings if f.state == "differs"}


def test_second_run_finds_no_differences(deployment: Deployment) -> None:
    first, second = deployment.init(), deployment.init()
    assert first.ok
    assert {f.kind for f in first.findings if f.state == "created"} == {
        "topic",
        "subject",
        "keyspace",
        "migration",
        "table",
    }
    assert [(f.kind, f.name, f.state) for f in second.findings] == [
        (f.kind, f.name, "verified") for f in first.findings
    ]
    topics = {f.name for f in first.findings if f.kind == "topic"}
    result = f"fluvial.{deployment.table}"
    assert topics == {
        *(deployment.topic, f"{deployment.topic}.dead-letter"),
        *(result, f"{result}.dead-letter", f"{deployment.name}.checkpoints", HANDLED_DEAD_LETTERS_TOPIC, ERASED_TOPIC),
        *(f"{deployment.name}.deployment", f"{deployment.name}.checkpoints.segments"),
    }


def test_different_topic_settings_are_reported_but_not_changed(deployment: Deployment) -> None:
    deployment.init()
    result = f"fluvial.{deployment.table}"
    change_topic_setting(deployment.settings.kafka, result, "retention.ms", "1000")
    for _ in range(2):
        found = differing(deployment.init(partitions=3))[result].differences
        assert [(d.setting, d.found, d.declared) for d in found] == [
            ("partitions", "2", "3"),
            ("retention.ms", "1000", str(168 * 3_600_000)),
        ]
        assert all(d.hint for d in found)


def test_table_with_other_columns_or_keys_is_reported(deployment: Deployment) -> None:
    deployment.init()
    table = f"{deployment.name}.{deployment.table}"
    with connected(deployment.settings.cassandra, "write") as session:
        session.execute(f"DROP TABLE {table}", timeout=60)
        session.execute(f"CREATE TABLE {table} (shop text PRIMARY KEY, count int)", timeout=60)
    report = {(d.setting, d.found, d.declared) for d in differing(deployment.init())[deployment.table].differences}
    assert report >= {("column count", "int", "bigint"), ("column sum", "missing", "double")}
    assert ("partition key", "shop") in {difference[:2] for difference in report}


def test_dropped_table_is_created_again(deployment: Deployment) -> None:
    deployment.init()
    with connected(deployment.settings.cassandra, "write") as session:
        session.execute(f"DROP TABLE {deployment.name}.{deployment.table}", timeout=60)
        session.execute(f"DROP TABLE {deployment.name}.alerts", timeout=60)
        # Earlier releases had this file.
        session.execute(
            f"INSERT INTO {deployment.name}.schema_migrations (scope, name) VALUES ('fluvial', '003_replays.cql')"
        )
    again = deployment.init()
    assert again.ok
    assert [f.name for f in again.findings if f.state == "created"] == ["fluvial/005_alerts.cql", deployment.table]
    assert all(f.state == "verified" for f in deployment.init().findings)


def test_different_replication_of_the_keyspace_is_reported(deployment: Deployment) -> None:
    deployment.init()
    cassandra = deployment.settings.cassandra.model_copy(update={"replication_factor": 3})
    other = replace(deployment, settings=deployment.settings.model_copy(update={"cassandra": cassandra}))
    difference = differing(other.init())[deployment.name].differences[0]
    assert (difference.setting, difference.found, difference.declared) == (
        "replication",
        "datacenter1: 1",
        "datacenter1: 3",
    )


def test_weaker_compatibility_of_a_subject_is_reported(deployment: Deployment) -> None:
    deployment.init()
    subject = f"{deployment.topic}-value"
    with SchemaRegistryClient({"url": deployment.settings.registry.url}) as client:
        client.set_compatibility(subject, "NONE")
    assert differing(deployment.init())[subject].differences[0].found == "NONE"


def test_incompatible_schema_is_rejected(deployment: Deployment) -> None:
    deployment.init()
    fields = [*ORDER["fields"], {"name": "customer", "type": "string"}]  # type: ignore[misc]
    (deployment.directory / "shop.Order.avsc").write_text(json.dumps({**ORDER, "fields": fields}))
    # The file is read once per process and directory, so the changed one is in another directory.
    moved = deployment.directory.rename(deployment.directory.with_name(f"{deployment.name}b"))
    with pytest.raises(SchemaError, match=f"subject {deployment.topic}-value: the schema is incompatible"):
        replace(deployment, directory=moved).init()


def test_registry_distinguishes_known_and_unknown_schemas(registry: RegistrySettings) -> None:
    subject = f"t{uuid.uuid4().hex}-value"
    with Registry(registry) as client:
        schema_id = client.register(subject, ORDER)
        assert client.register(subject, ORDER) == client.schema_id(subject, ORDER) == schema_id
        assert client.compatibility(subject) == "BACKWARD_TRANSITIVE"
        assert client.by_id(schema_id) == ORDER
        with pytest.raises(UnknownSchemaError):
            client.by_id(2_000_000_000)
        with pytest.raises(SchemaError, match="fluvial init"):
            client.schema_id(subject, {**ORDER, "fields": ORDER["fields"][:2]})
