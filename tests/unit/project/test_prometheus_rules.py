"""The Prometheus rules and the Grafana dashboard in docker/: they are valid, tested, and use existing metrics."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fluvial.base.diagnostics.metrics import MetricSpec
from support.metrics_port import BY_NAME

DOCKER = Path(__file__).parents[3] / "docker"
RULES = DOCKER / "prometheus" / "rules.yml"
TESTS = Path(__file__).parent / "prometheus_rules.yml"
DASHBOARD = DOCKER / "grafana" / "dashboards" / "fluvial.json"
PROMTOOL = shutil.which("promtool")
needs_promtool = pytest.mark.skipif(PROMTOOL is None, reason="promtool is not installed (Debian: prometheus)")


def promtool(*arguments: str) -> None:
    assert PROMTOOL is not None
    done = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.extended
@needs_promtool
@pytest.mark.parametrize(
    "arguments",
    [
        ("check", "rules", str(RULES)),
        ("check", "config", str(DOCKER / "prometheus" / "prometheus.yml")),
        ("test", "rules", str(TESTS)),
    ],
    ids=["rules", "config", "tests"],
)
def test_promtool_accepts_the_rules(arguments: tuple[str, ...]) -> None:
    promtool(*arguments)


def alerts() -> list[str]:
    return re.findall(r"- alert: (\w+)", RULES.read_text())


def test_every_alert_is_tested_and_has_a_description_and_a_next_step() -> None:
    text = RULES.read_text()
    assert len(alerts()) == len(set(alerts())) > 15
    assert text.count("summary: ") == text.count("do: ") == text.count("severity: ") == len(alerts())
    assert set(re.findall(r"alertname: (\w+)", TESTS.read_text())) == set(alerts())


def expressions() -> Iterator[str]:
    text = RULES.read_text()
    yield from re.findall(r"expr: ([^|\n]+)$", text, re.M)
    yield from re.findall(r"expr: \|\n((?: {10}.*\n)+)", text)
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        yield from (target["expr"] for target in panel.get("targets", ()))


@pytest.mark.parametrize("expression", sorted({*expressions()}))
def test_rules_and_dashboard_use_existing_metrics(expression: str) -> None:
    names = re.findall(r"\b(?:fluvial|kafka|process)_\w+", re.sub(r'"[^"]*"', "", expression))
    for name in names:
        known = named(name)
        assert known is not None, name
        labels = {
            label
            for chosen in re.findall(name + r"\{([^}]*)\}", expression)
            for label in re.findall(r"(\w+)[=!]", chosen)
        }
        assert labels <= {*known.labels, "le"}
    assert names or expression.startswith("up{")


def named(name: str) -> MetricSpec | None:
    if name in BY_NAME:
        return BY_NAME[name]
    base = BY_NAME.get(re.sub(r"_(bucket|sum|count)$", "", name))
    return base if base is not None and base.kind == "histogram" else None


def test_dashboard_can_be_loaded_from_a_file() -> None:
    board = json.loads(DASHBOARD.read_text())
    assert (board["uid"], board["title"]) == ("fluvial", "fluvial")
    ids = [panel["id"] for panel in board["panels"]]
    assert len(ids) == len(set(ids)) > 20
    for panel in board["panels"]:
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24
        if panel["type"] != "row":
            assert panel["targets"]
            assert panel["datasource"]["uid"] == "${datasource}"


def test_compose_serves_the_rules_and_the_dashboard() -> None:
    compose = (DOCKER / "compose.yaml").read_text()
    for folder in ("prometheus", "grafana/provisioning", "grafana/dashboards"):
        assert f"./{folder}:" in compose
        assert (DOCKER / folder).is_dir()
    port = re.search(r"FLUVIAL_WATCH__PORT: (\d+)", compose)
    assert port is not None
    assert f"port: {port[1]}" in (DOCKER / "prometheus" / "prometheus.yml").read_text()
