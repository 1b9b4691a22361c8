"""``fluvial audit`` on real servers: no problems in a correct deployment, and every injected fault is found."""

import json
import os
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.cli import main
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.operations.audit import auditor
from fluvial.settings import Settings
from support.deployment import BASE, MINUTE, Deployment, deployment, reading_record, sample_records

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

Audit = Callable[..., Any]


@pytest.fixture(scope="module")
def deployed(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deployment(cluster_settings, tmp_path_factory.mktemp("audit")) as d:
        d.publish(sample_records())
        d.run()
        yield d


@pytest.fixture
def audit(deployed: Deployment, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Audit:
    """Run ``fluvial audit`` with the expected exit code; return its JSON, or the output as text."""
    for name in [n for n in os.environ if n.startswith("FLUVIAL_")]:
        monkeypatch.delenv(name)
    for name, value in deployed.environment.items():
        monkeypatch.setenv(name, value)

    def run(*arguments: str, code: int = 0, text: bool = False) -> Any:
        capsys.readouterr()
        with pytest.raises(SystemExit) as e:
            main(["audit", *arguments, *([] if text else ["--format", "json"])])
        captured = capsys.readouterr()
        assert e.value.code == code, captured.out + captured.err
        return captured.out + captured.err if text or code == 2 else json.loads(captured.out)

    return run


def total(ledgers: list[dict[str, Any]], pipeline: str, name: str) -> int:
    return sum(line["ledger"][name] for line in ledgers if line["pipeline"] == pipeline)


def test_correct_deployment_has_no_problems(deployed: Deployment, audit: Audit) -> None:
    report = audit("--recompute")
    assert report["ok"]
    names = ("records", "ticks", "duplicates", "late", "dead_lettered")
    assert [total(report["books"], deployed.minute.name, n) for n in names] == [105, 2, 2, 2, 3]
    assert all(line["late"]["records"] == line["ledger"]["late"] for line in report["books"])
    minute, sessions = (t["fates"] for t in report["tables"])
    assert minute == {"equal": 16}
    assert set(sessions) <= {"equal", "preview of a session"}
    output = audit(deployed.minute.name, "--recompute", "--sample", "2", "--seed", "3", text=True)
    assert "No problems found: 105 records in the log, each with one outcome; 160 cells compared, all equal." in output


def test_rows_of_a_partition_without_a_checkpoint_are_not_settled(
    deployed: Deployment, audit: Audit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auditor, "read_ledger", lambda *args: [at for at in read_ledger(*args) if at.partition == 0])
    (table,) = audit(deployed.minute.name, "--recompute")["tables"]
    assert table["fates"] == {"equal": 8, "not settled": 8}


@pytest.mark.extended
def test_unwritten_rows_are_not_missing_and_replayed_rows_are_compared(deployed: Deployment, audit: Audit) -> None:
    name, topic = deployed.minute.name, deployed.minute.result_topic
    row = {"sensor_id": "s2", "metric": "m", "window_start": BASE, "window_end": BASE + MINUTE, "count": 1}
    row |= dict.fromkeys(("sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99"), 1.0)
    row |= {"duplicates": 0, "final": True, "generation": 0, "source_partition": 0, "source_offset": 1}
    deployed.publish([ProducerRecord(b"s2", deployed.value(topic, row), partition=0)], topic)
    deployed.publish([reading_record("s0", BASE + 5 * MINUTE, 1.0, 2_000, 0)])
    deployed.replay(BASE, BASE + 2 * MINUTE)  # two of its 8 windows have late events
    report = audit(name, "--recompute", "--wait", "0")
    assert report["ok"]
    assert sum(line["waiting"] for line in report["books"]) == 1
    # The two repaired rows are compared as of their own offset, although the replay is about to replace them.
    assert report["tables"][0]["fates"] == {"equal": 10, "not settled": 6}
    deployed.run()  # the row is older than the table's row, which Cassandra keeps
    (table,) = audit(name, "--recompute")["tables"]
    assert (table["fates"], table["generations"]) == ({"equal": 17}, {"1": 8})


def test_every_fault_in_a_table_is_found(deployed: Deployment, audit: Audit) -> None:
    name = deployed.minute.name
    day, newer = "day = '2023-11-14'", 2 << 44  # later than the rows of a replay of generation 1

    def where(sensor: str, minute: int) -> str:
        return f"WHERE sensor_id = '{sensor}' AND metric = 'm' AND {day} AND window_start = {BASE + minute * MINUTE}"

    deployed.execute(
        f"UPDATE {name} SET count = 99 {where('s0', 0)}",
        f"DELETE FROM {name} {where('s0', 1)}",
        f"UPDATE {name} USING TIMESTAMP {newer} SET sum = 5.5 {where('s1', 0)}",
        f"INSERT INTO {name} (sensor_id, metric, day, window_start, count, final, generation, source_partition, "
        f"source_offset) VALUES ('ghost', 'm', '2023-11-14', {BASE}, 1, true, 0, 0, 3) USING TIMESTAMP 3",
        f"UPDATE {name} USING TTL 9000 AND TIMESTAMP {newer} SET final = true {where('s1', 1)}",
        f"UPDATE {name} USING TIMESTAMP {newer} SET max = 77.5 {where('s3', 0)}",
    )
    report = audit(name, "--recompute", code=1)
    assert not report["ok"]
    assert all(line["ok"] for line in report["books"])
    (table,) = report["tables"]
    differences = {
        (dict(d["key"])["sensor_id"], (d["window_start"] - BASE) // MINUTE, d["kind"], d["column"])
        for d in table["differences"]
    }
    assert differences == {
        ("s0", 0, "cell", "count"),
        ("s0", 0, "write timestamp", "count"),
        ("s0", 1, "missing", None),
        ("s1", 0, "cell", "sum"),
        ("s1", 0, "write timestamp", "sum"),
        ("ghost", 0, "not expected", None),
        ("s1", 1, "write timestamp", "final"),
        ("s1", 1, "expiry", None),
        ("s3", 0, "cell", "max"),
        ("s3", 0, "write timestamp", "max"),
    }
    halves = [audit(name, "--recompute", "--partitions", half, code=1) for half in ("0", "1-")]
    assert [line for half in halves for line in half["books"]] == report["books"]
    first, second = (half["tables"][0] for half in halves)
    assert Counter(first["fates"]) + Counter(second["fates"]) == table["fates"]
    assert first["problems"] + second["problems"] == table["problems"]
    assert first["cells"] + second["cells"] == table["cells"]
    text = audit(name, "--recompute", "--limit", "2", code=1, text=True)
    assert "count is 99, should be" in text or "written manually?" in text
    assert "… and 8 more" in text


def test_late_event_missing_from_the_ledger_is_found(deployed: Deployment, audit: Audit) -> None:
    source, late = deployed.minute.source, f"{deployed.minute.source}.late"
    event = {
        "pipeline": deployed.minute.name, "key": b"s0", "source_topic": source, "source_partition": 0, "source_offset": 2,
        "event_time": BASE, "late_by_ms": 1, "closed_through": BASE, "generation": 0, "payload": b"",
    }  # fmt: skip
    value = deployed.value(late, event)
    deployed.publish([ProducerRecord(b"s0", value), ProducerRecord(b"s0", value)], late)
    text = audit(code=1, text=True)
    assert f"{deployed.minute.name} {source}[0]: {late} contains 2 late events, the ledger counts 1" in text
    assert "Problems found: 1 in the ledger." in text


def test_unreachable_server_or_invalid_option_exits_with_2(
    deployed: Deployment, audit: Audit, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "unknown pipeline" in audit("nonsense", code=2)
    assert "use a range" in audit("--partitions", "1-0", code=2)
    assert "check --partitions" in audit("--partitions", "2-", code=2)
    assert "add --recompute" in audit("--sample", "3", code=2)
    monkeypatch.setenv("FLUVIAL_CASSANDRA__PORT", "1")
    assert "cannot reach Cassandra" in audit("--recompute", code=2)
    monkeypatch.setenv("FLUVIAL_WORKER__GROUP", "nobody")
    assert "does not exist" in audit(code=2)
