"""``fluvial doctor``: findings about settings, versions, clocks and disks, without servers."""

import json
from collections import namedtuple
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError
from typer.testing import CliRunner

from fluvial.base.transport.admin import KafkaRequestError
from fluvial.base.web.keys import KeyFile
from fluvial.cli import build_app
from fluvial.deployment.monitoring.observations import Problem
from fluvial.operations import doctor
from fluvial.operations.doctor.advice import check_skew, convert_findings
from fluvial.operations.doctor.cassandra import check_consistency, replicas_for
from fluvial.operations.doctor.configuration import check_settings, loopback
from fluvial.operations.doctor.kafka import check_groups
from fluvial.operations.doctor.machine import check_disk, check_keys, check_packages
from fluvial.operations.doctor.state import check_cache
from fluvial.settings import Settings


def advice(found: list[Problem], level: str) -> list[str]:
    assert all(a.what and (a.level == "ok" or (a.why and a.do)) for a in found)
    return [a.what for a in found if a.level == level]


def settings(**sections: dict[str, Any]) -> Settings:
    return Settings.model_validate(sections)


def test_default_settings_give_no_warnings() -> None:
    assert [one.level for one in check_settings(Settings())] == ["ok"]


@pytest.mark.parametrize(
    ("workers", "notes"), [(0, []), (2, ["tables and views have 20,000 MB, and the workers cache 16,200 MB"]), (3, [])]
)
def test_files_are_compared_with_the_caches_of_all_workers(workers: int, notes: list[str]) -> None:
    found = check_cache(settings(worker={"view_disk_mb": 8_100}), 20 * 10**9, workers)
    assert advice(list(found), "note") == notes


def test_missing_permission_is_not_a_missing_worker() -> None:
    denial = KafkaRequestError("read the members", KafkaError(KafkaError.GROUP_AUTHORIZATION_FAILED))
    found = advice(list(check_groups(Settings(), Mock(describe_group=Mock(side_effect=denial)))), "error")
    missing = "Kafka's user lacks the permission Describe for group"
    assert found == [f"{missing} fluvial-worker", f"{missing} fluvial-sink"]


@pytest.mark.parametrize(
    ("sections", "level", "part"),
    [
        ({"kafka": {"min_insync_replicas": 3, "replication_factor": 2}}, "error", "min_insync_replicas is 3"),
        ({"kafka": {"min_insync_replicas": 3, "replication_factor": 3}}, "warning", "are both 3"),
        ({"kafka": {"replication_factor": 3, "min_insync_replicas": 1}}, "warning", "min_insync_replicas is 1"),
        ({"kafka": {"brokers": "kafka-1:9092", "replication_factor": 1}}, "warning", "kafka.replication_factor is 1"),
        ({"kafka": {"brokers": "kafka-1:9092"}}, "warning", "plain text"),
        ({"kafka": {"sasl_username": "me"}}, "error", "sasl_username is set"),
        ({"kafka": {"retention_hours": 2}}, "warning", "retention_hours is 2"),
        (
            {"cassandra": {"contact_points": "c1,c2", "replication_factor": 1}},
            "warning",
            "cassandra.replication_factor is 1",
        ),
        ({"cassandra": {"contact_points": "c1"}}, "warning", "cassandra.username is unset"),
        ({"sink": {"group": "fluvial-worker"}}, "error", "are both fluvial-worker"),
        ({"worker": {"checkpoint_seconds": 3600}}, "warning", "checkpoint_seconds is 3600"),
        ({"worker": {"stall_seconds": 10}}, "warning", "stall_seconds (10)"),
        (
            {"gateway": {"http_url": "http://0.0.0.0:8070"}},
            "warning",
            "the gateway at http://0.0.0.0:8070 uses plain text",
        ),
        ({"api": {"url": "http://api.example:80"}}, "warning", "the API at http://api.example:80 uses plain text"),
        (
            {"gateway": {"mqtt_url": "mqtt://me:x@broker"}},
            "warning",
            "the MQTT broker at mqtt://broker uses plain text",
        ),
    ],
)
def test_problematic_setting_is_reported_with_reason_and_fix(sections: Any, level: str, part: str) -> None:
    assert any(part in what for what in advice(check_settings(settings(**sections)), level))


def test_keys_that_expire_soon_are_reported(tmp_path: Path) -> None:
    keys, now = KeyFile(tmp_path / "keys.json"), datetime.now(UTC)
    for name, days in (("soon", 13), ("later", 15)):
        keys.add(name, ("iot.readings",), expires=now + timedelta(days=days))
    found = check_keys(settings(gateway={"keys_file": tmp_path / "keys.json"}, api={"keys_file": tmp_path / "none"}))
    assert [a.what.split(" expires")[0] for a in found] == ["the API key soon"]


@pytest.mark.parametrize(
    ("write", "read", "replication", "level"),
    [
        ("LOCAL_QUORUM", "LOCAL_QUORUM", 1, None),
        ("LOCAL_QUORUM", "LOCAL_QUORUM", 3, None),
        ("ONE", "ONE", 3, "warning"),
        ("ALL", "ONE", 3, "warning"),
        ("TWO", "ONE", 1, "error"),
        ("LOCAL_QUORUM", "ONE", 3, "warning"),
    ],
)
def test_consistency_levels_are_compared_with_replication(
    write: str, read: str, replication: int, level: str | None
) -> None:
    assert [a.level for a in check_consistency(write, read, replication)] == ([level] if level else [])


def test_pinned_packages_must_have_the_tested_version() -> None:
    assert [a.level for a in check_packages()] == ["ok"]
    [found] = check_packages(["numpy==0.1", "rich>=14", 'pytest==0.1; extra == "test"'])
    assert found.level == "error"
    assert found.do == "pip install numpy==0.1"


def test_clock_difference_is_reported_with_direction() -> None:
    assert check_skew("cassandra", 0.2).level == "ok"
    assert check_skew("cassandra", -3).what == "its clock is 3.0 s behind this machine's"
    assert check_skew("cassandra", 60).level == "error"


def test_full_disk_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [a.level for a in check_disk(tmp_path)] in (["ok"], ["warning"])
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage(100 << 30, 99 << 30, 1 << 20))
    assert [a.level for a in check_disk(tmp_path)] == ["error"]
    assert list(check_disk(tmp_path / "none")) == []


def test_loopback_addresses_are_recognised() -> None:
    assert loopback("127.0.0.1:9092, localhost:9093,[::1]:9")
    assert not loopback("127.0.0.1:9092,kafka:9092")
    assert replicas_for("EACH_QUORUM", 5) == 3


def test_unknown_setting_is_a_finding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "fluvial.toml").write_text("[kafka]\nbroker = 'x'\n")
    done = CliRunner().invoke(build_app(), ["doctor", "--format", "json"])
    assert done.exit_code == 1
    [found] = json.loads(done.stdout)
    assert found["what"] == "unknown setting 'kafka.broker' in fluvial.toml"


def test_rejected_cassandra_query_is_a_finding() -> None:
    from cassandra import Unauthorized

    def ask() -> list[Problem]:
        raise Unauthorized("User reader has no SELECT permission")

    [found] = doctor._run_check("cassandra", ask)
    assert (found.level, "no SELECT permission" in found.what) == ("error", True)


def test_equal_differences_are_reported_once() -> None:
    from fluvial.deployment.provision import SettingDifference, compared_finding

    some = [compared_finding("topic", f"t{i}", [SettingDifference("partitions", "2", "4", "fix it")]) for i in range(5)]
    good = compared_finding("topic", "good", [])
    whole = compared_finding(
        "table", "x", [SettingDifference("table", "missing", "a long list of columns " * 9, "create it")]
    )
    found = list(convert_findings("topics", [*some, good, whole]))
    assert [a.what for a in found] == [
        "topics t0, t1, t2 and 2 more: partitions is 2, declared 4",
        "table x: missing",
        "1 of 7 as declared",
    ]
    assert [a.level for a in found] == ["warning", "error", "ok"]
