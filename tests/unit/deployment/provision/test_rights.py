"""The permissions of each service: derived from declarations and settings, in the syntax of Kafka and Cassandra."""

import json
from pathlib import Path

import pytest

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
from fluvial.stream_apps.plan.loading import load_catalog

RULES = """
from fluvial import AlertRule, Declaration, Threshold

DECLARATION = Declaration(alerts=(AlertRule("hot", "sensor_minute", Threshold(above=90.0), "mean"),))
"""
SETTINGS = Settings(worker=WorkerSettings(group="plant", pipelines="sensor_hour"), sink=SinkSettings(group="rows"))


def rights(settings: Settings, service: str) -> ServiceRights:
    return next(r for r in service_rights(settings, load_catalog(settings)) if r.service == service)


def test_worker_may_use_the_topics_of_its_pipelines_only() -> None:
    assert rights(SETTINGS, "worker").acls == (
        Acl("topic", ("iot.readings",), ("Read",)),
        Acl("topic", ("fluvial.sensor_hour", "iot.readings.dead-letter", "iot.readings.late"), ("Write",)),
        Acl("topic", ("plant.checkpoints", "plant.deployment"), ("Read", "Write")),
        Acl("group", ("plant",), ("Read",)),
        Acl("group", ("fluvial-reader", "plant.checkpoints-reader"), ("Describe",)),
        Acl("topic", ("fluvial.erased-records",), ("Read",)),
    )
    assert rights(SETTINGS, "worker").grants == (CqlGrant("SELECT", "replays"), CqlGrant("SELECT", "store_marks"))


def test_only_those_who_change_the_deployment_may_take_its_lease() -> None:
    def list_holders(settings: Settings) -> set[str]:
        fencing = Acl("transactional-id", ("plant.lease",), ("Write", "Describe"))
        return {one.service for one in service_rights(settings, load_catalog(settings)) if fencing in one.acls}

    assert list_holders(SETTINGS) == {"init", "replay", "erase"}
    assert "worker" in list_holders(Settings(worker=WorkerSettings(group="plant", generation=1)))


def test_sink_may_write_its_tables_only() -> None:
    found = rights(SETTINGS, "sink")
    assert found.grants == (
        *(CqlGrant("MODIFY", table) for table in ("sensor_hour", "series_catalogue", "store_marks")),
        *(CqlGrant("SELECT", table) for table in ("sensor_hour", "store_marks")),
    )
    assert Acl("group", ("rows",), ("Read",)) in found.acls
    raw = SETTINGS.model_copy(update={"sink": SinkSettings(raw_readings=True)})
    assert CqlGrant("MODIFY", "sensor_readings") in rights(raw, "sink").grants


def test_prefixes_apply_to_all_topics_groups_and_transactions(tmp_path: Path) -> None:
    rules = tmp_path / "rules.py"
    rules.write_text(RULES)

    def ids(prefix: str) -> dict[str, set[str]]:
        flags = {"kafka.id_prefix": prefix, "kafka.topic_prefix": prefix, "worker.declarations": str(rules)}
        settings = load_settings(flags, environ={}, cluster_file=tmp_path / "none")
        found: dict[str, set[str]] = {"topic": set(), "group": set(), "transactional-id": set()}
        for service in service_rights(settings, load_catalog(settings)):
            for acl in service.acls:
                found[acl.resource].update(acl.names)
        return found

    names = ids("")
    assert {"fluvial-worker", "fluvial-sink", "fluvial-notify", "oracle"} < names["group"]
    assert {"iot.readings", "fluvial.sensor_minute", "fluvial.alerts", "fluvial-worker.checkpoints"} < names["topic"]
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
    monkeypatch.setenv("FLUVIAL_KAFKA__BROKERS", "127.0.0.1:1")
    with pytest.raises(SystemExit) as e:
        main(["init", "--rights", "show", "--role", "plant_{service}", "--format", "json"])
    assert e.value.code == 0
    shown = json.loads(capsys.readouterr().out)
    assert {"plant_worker", "plant_sink", "plant_api"} <= {r["role"] for r in shown}
