"""``fluvial audit`` on real servers: no problems in a correct deployment, and every injected fault is found."""

import json
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.cli import main
from fluvial.settings import Settings
from support.deployment import BASE, MINUTE, Deployment, deployment, sample_records
from support.view_deployments import deployed_views
from support.waiting import until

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


def test_correct_deployment_has_no_problems(deployed: Deployment, audit: Audit) -> None:
    report = audit("--recompute")
    assert report["ok"]
    ledgers = [
        line["ledger"]
        for line in report["books"]
        if (line["name"], line["topic"]) == (deployed.minute.name, deployed.topic)
    ]
    names = ("aggregated", "duplicates", "dead_lettered")
    assert [sum(ledger[name] for ledger in ledgers) for name in names] == [98, 2, 3]
    assert [view["equal"] for view in report["views"]] == [16, 4]
    output = audit(deployed.minute.name, "--recompute", "--sample", "2", "--seed", "3", text=True)
    assert "each with one outcome; 8 rows of views are equal." in output


def test_every_fault_in_a_table_is_found(deployed: Deployment, audit: Audit) -> None:
    name = deployed.minute.name

    def where(sensor: str, minute: int) -> str:
        return f"WHERE sensor_id = '{sensor}' AND metric = 'm' AND day = '2023-11-14' AND window_start = {BASE + minute * MINUTE}"

    deployed.execute(f"DELETE FROM {name} {where('s0', 1)}", f"DELETE FROM {name} {where('s1', 0)}")
    report = audit(name, "--recompute", code=1)
    assert not report["ok"]
    assert all(line["ok"] for line in report["books"])
    (view,) = report["views"]
    assert (view["equal"], view["counts"]) == (14, {"missing": 2})
    # The audit of partition 0 compares all rows.
    halves = [audit(name, "--recompute", "--partitions", half, code=code) for half, code in (("0", 1), ("1-", 0))]
    assert [line for half in halves for line in half["books"]] == report["books"]
    assert "1 more" in audit(name, "--recompute", "--limit", "1", code=1, text=True)


def test_dead_letters_missing_from_the_ledger_are_found(deployed: Deployment, audit: Audit) -> None:
    deployed.publish_dead_letters("NotFramed")
    assert "dead letters, the ledger counts 2" in audit(code=1, text=True)


def test_unreachable_server_or_invalid_option_exits_with_2(
    deployed: Deployment, audit: Audit, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "nonsense" in audit("nonsense", code=2)
    assert "use a range" in audit("--partitions", "1-0", code=2)
    assert "check --partitions" in audit("--partitions", "2-", code=2)
    assert "add --recompute" in audit("--sample", "3", code=2)
    monkeypatch.setenv("FLUVIAL_CASSANDRA__PORT", "1")
    assert "cannot reach Cassandra" in audit("--recompute", code=2)
    monkeypatch.setenv("FLUVIAL_WORKER__GROUP", "nobody")
    assert "does not exist" in audit(code=2)


@pytest.mark.extended
def test_views_with_lags_are_audited_under_traffic(cluster_settings: Settings, tmp_path: Path) -> None:
    sql = "CREATE TABLE sales (buyer VARCHAR, event_time TIMESTAMPTZ NOT NULL, item INTEGER) WITH (key = 'buyer');"
    for number in range(4):
        select = f"SELECT item, count(*) + {number} AS total FROM sales GROUP BY ALL"
        sql += f"CREATE MATERIALIZED VIEW items{number} WITH (lag = '15 minutes') AS {select};"
    is_over = threading.Event()
    with deployed_views(cluster_settings, tmp_path, sql) as views:

        def sell(*items: int) -> None:
            views.publish("sales", [{"buyer": "b", "event_time": datetime.now(UTC), "item": item} for item in items])

        def keep_selling() -> None:
            while not is_over.wait(0.3):
                sell(0)

        sell(0, 1, 2)
        views.catch_up()
        with views.commands.started("run"), ThreadPoolExecutor(1) as pool:
            selling = pool.submit(keep_selling)
            try:
                admin = KafkaAdmin.connect(views.settings.kafka)
                groups = (views.settings.worker.group, views.settings.sink.group)
                until(lambda: all(admin.describe_group(group).members for group in groups), 120)
                sell(3)
                output = views.commands.run("audit", "--recompute", "--wait", "120", "--format", "json")
            finally:
                is_over.set()
            selling.result()
    # Only the row of item 0 keeps changing.
    assert [(view["equal"] >= 3, view["notes"]) for view in json.loads(output.out)["views"]] == [(True, [])] * 4
