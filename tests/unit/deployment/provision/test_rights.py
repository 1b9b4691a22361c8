"""The permissions of each service: derived from declarations and settings, in the syntax of Kafka and Cassandra."""

import json
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.cli import main
from fluvial.deployment.dead_letters.redrive import TRANSACTIONAL_ID
from fluvial.deployment.provision.rights import (
    DEAD_LETTERS_TRANSACTION,
    FEED_TOPICS,
    Acl,
    CqlGrant,
    ServiceRights,
    commands,
    service_rights,
)
from fluvial.producers.convert.privacy import DELETIONS
from fluvial.producers.feeds.connector import CURSORS_TOPIC
from fluvial.settings import Settings, SinkSettings, WorkerSettings, load_settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog

SQL = """
CREATE MATERIALIZED VIEW peaks AS SELECT sensor_id, max(value) AS peak FROM iot_readings GROUP BY ALL;
CREATE MATERIALIZED VIEW hot WITH (alert = true) AS FROM peaks WHERE peak > 90;
"""
CATALOG = Catalog([Declaration.from_sql(SQL)])
SETTINGS = Settings(worker=WorkerSettings(group="plant", pipelines="peaks"), sink=SinkSettings(group="rows"))


def rights(settings: Settings, service: str) -> ServiceRights:
    return next(r for r in service_rights(settings, CATALOG) if r.service == service)


def test_worker_may_use_the_topics_of_its_views_only() -> None:
    worker = rights(SETTINGS, "worker")

    def list_topics(operation: str) -> set[str]:
        acls = (acl for acl in worker.acls if (acl.resource, acl.pattern) == ("topic", "literal"))
        return {name for acl in acls if operation in acl.operations for name in acl.names}

    shared = {"iot.readings", "iot.readings.dead-letter", "fluvial.peaks", "plant.deployment"}
    shared |= {"plant.checkpoints", "plant.checkpoints.segments"}
    assert list_topics("Write") == shared | {"fluvial.alerts"}
    assert list_topics("Read") == shared | {
        "fluvial.peaks.dead-letter",
        "fluvial.dead-letters.handled",
        "fluvial.erased-records",
    }
    assert Acl("group", ("plant",), ("Read",)) in worker.acls
    assert worker.grants == (CqlGrant("SELECT", "store_marks"),)


def test_only_those_who_change_the_deployment_may_take_its_lease() -> None:
    def list_holders(settings: Settings) -> set[str]:
        fencing = Acl("transactional-id", ("plant.lease",), ("Write", "Describe"))
        return {one.service for one in service_rights(settings, CATALOG) if fencing in one.acls}

    assert list_holders(SETTINGS) == {"init", "erase"}
    assert "worker" in list_holders(Settings(worker=WorkerSettings(group="plant", generation=1)))


def test_sink_may_write_its_tables_only() -> None:
    found = rights(SETTINGS, "sink")
    assert found.grants == (
        *(CqlGrant("MODIFY", table) for table in ("peaks", "series_catalogue", "alerts", "store_marks")),
        *(CqlGrant("SELECT", table) for table in ("peaks", "store_marks")),
    )
    assert Acl("group", ("rows",), ("Read",)) in found.acls


def test_prefixes_apply_to_all_topics_groups_and_transactions(tmp_path: Path) -> None:
    rules = tmp_path / "rules.sql"
    rules.write_text(SQL)

    def ids(prefix: str) -> dict[str, set[str]]:
        flags = {"kafka.id_prefix": prefix, "kafka.topic_prefix": prefix, "worker.declarations": str(rules)}
        settings = load_settings(flags, environ={}, cluster_file=tmp_path / "none")
        found: dict[str, set[str]] = {"topic": set(), "group": set(), "transactional-id": set()}
        for service in service_rights(settings, load_catalog(settings)):
            for acl in service.acls:
                found[acl.resource].update(acl.names)
        return found

    names = ids("")
    assert {"fluvial-worker", "fluvial-sink", "fluvial-notify", "fluvial-look"} < names["group"]
    assert {"iot.readings", "fluvial.peaks", "fluvial.alerts", "fluvial-worker.checkpoints"} < names["topic"]
    assert ids("team-a.") == {kind: {f"team-a.{name}" for name in of_kind} for kind, of_kind in names.items()}


def test_names_match_those_of_the_services() -> None:
    assert DEAD_LETTERS_TRANSACTION == TRANSACTIONAL_ID
    assert {CURSORS_TOPIC, DELETIONS} == set(FEED_TOPICS)


def test_permissions_are_shown_as_commands() -> None:
    found = ServiceRights(
        "sink",
        (Acl("topic", ("a", "b"), ("Read",)), Acl("group", (), ("Read",))),
        (CqlGrant("MODIFY", "t"), CqlGrant("SELECT")),
    )
    assert list(commands(found, "fluvial-sink", "k:9092", "ks")) == [
        "kafka-acls --bootstrap-server k:9092 --add --allow-principal User:fluvial-sink --operation Read --topic a --topic b",
        'GRANT MODIFY ON TABLE ks.t TO "fluvial-sink";',
        'GRANT SELECT ON KEYSPACE ks TO "fluvial-sink";',
    ]


def test_init_shows_permissions_without_servers(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLUVIAL_WORKER__SHIPPED", "iot")
    monkeypatch.setenv("FLUVIAL_KAFKA__BROKERS", "127.0.0.1:1")
    with pytest.raises(SystemExit) as e:
        main(["init", "--rights", "show", "--role", "plant_{service}", "--format", "json"])
    assert e.value.code == 0
    shown = json.loads(capsys.readouterr().out)
    assert {"plant_worker", "plant_sink", "plant_api"} <= {r["role"] for r in shown}
