"""``fluvial status --watch``: its output, and how it ends."""

import io
import json
import os
import pty
import sys
import termios
import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from cassandra import InvalidRequest

from fluvial.cli import status_view
from fluvial.cli.status_view import format_details
from fluvial.deployment.monitoring.observations import (
    DeploymentStatus,
    GroupView,
    LedgerView,
    PartitionLag,
    ServerView,
    SideTopicsView,
    TopicView,
)
from fluvial.deployment.monitoring.problems import assess
from fluvial.deployment.monitoring.server_status import table_sizes

LAG = (PartitionLag(0, 5, 12, 7, 90_061.0),)
OBSERVED = DeploymentStatus(
    at=1_780_000_000_000,
    seconds_since_last=2.0,
    servers=(ServerView("kafka", True, "1 broker"), ServerView("cassandra", False, "no answer")),
    ways=(),
    topics=(
        TopicView("iot.readings", "events", (12,), 12, 3.5, 1),
        TopicView("x.dead-letter", "dead-letter", (1,), 1, None, 0),
    ),
    groups=(
        GroupView("w", "worker", "stable", 2, "iot.readings", 7, 90_061.0, 1234.0, LAG),
        GroupView("s", "sink", "missing", 0, "fluvial.m", 0, 0.0, None, ()),
    ),
    ledger=(
        LedgerView("iot.readings", "m", 7, False, records=12, marks=1, aggregated=9, duplicates=2, dead_lettered=1),
    ),
    aside=(SideTopicsView("iot.readings", 1), SideTopicsView("quiet", 0)),
    tables=(),
)
VIEW = assess(OBSERVED)


class Look:
    """Returns the same view a given number of times, then raises KeyboardInterrupt."""

    def __init__(self, looks: int = 1 << 30) -> None:
        self.left = looks

    def observe(self) -> DeploymentStatus:
        if not self.left:
            raise KeyboardInterrupt
        self.left -= 1
        return VIEW


def test_text_shows_problems_in_capitals() -> None:
    text = format_details(VIEW)
    assert "PROBLEMS" in text
    assert "cassandra  down  no answer" in text
    rows = {line.split()[0]: line.split() for line in text.splitlines() if line}
    assert rows["w"][:4] == ["w", "stable", "2", "iot.readings"]
    assert "1 d 1 h" in text
    assert rows["m"][-1] == "NO"
    assert "x.dead-letter" not in text
    assert "quiet" not in text


def test_problems_are_listed_first_with_the_next_step() -> None:
    assert [problem.text for problem in VIEW.problems] == [
        "cassandra is not healthy (no answer): run fluvial doctor",
        "kafka lacks replicas of 1 partition: check its brokers",
        "not all records of m are accounted for: run fluvial audit",
        "no sink is running: start fluvial run or fluvial sink",
        "the worker is 1 d 1 h behind in iot.readings: start more workers if that grows",
    ]
    assert format_details(VIEW).startswith("5 PROBLEMS   2026-05-28 20:26:40 UTC\n! cassandra is not healthy")


def test_stopped_service_is_a_problem() -> None:
    up = replace(VIEW, servers=VIEW.servers[:1], ledger=(), topics=())
    assert "1 PROBLEM" in format_details(assess(replace(up, groups=VIEW.groups[1:])))
    well = replace(VIEW.groups[0], lag_seconds=None)
    assert "No problems" in format_details(assess(replace(up, groups=(well,))))


def test_without_terminal_snapshots_are_appended(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    monkeypatch.setattr(sys, "stdout", out)
    status_view.watch(Look(3), 0.0, "text")  # type: ignore[arg-type]
    assert out.getvalue().count("PROBLEMS") == 3
    assert "\x1b" not in out.getvalue()


def test_json_has_one_snapshot_per_line(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    monkeypatch.setattr(sys, "stdout", out)
    status_view.watch(Look(2), 0.0, "json")  # type: ignore[arg-type]
    first, second = map(json.loads, out.getvalue().splitlines())
    assert first == second
    assert first["groups"][0]["lag"] == 7
    assert first["at"] == "2026-05-28T20:26:40.000Z"


@pytest.mark.parametrize("key", [b"q", b"\x03"])
def test_key_quits_and_restores_the_terminal(key: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    control, terminal = pty.openpty()
    before = termios.tcgetattr(terminal)
    shown: list[bytes] = []

    def press_key() -> None:
        while b"q: quit" not in b"".join(shown):
            shown.append(os.read(control, 65536))
        os.write(control, key)
        while b"\x1b[?1049l" not in b"".join(shown):  # the alternate screen is closed
            shown.append(os.read(control, 65536))

    typing = threading.Thread(target=press_key)
    if key == b"\x03":  # otherwise the terminal would send SIGINT to the foreground group: the tests
        raw: Any = termios.tcgetattr(terminal)
        raw[3] &= ~termios.ISIG
        termios.tcsetattr(terminal, termios.TCSANOW, raw)
        before = termios.tcgetattr(terminal)
    with os.fdopen(os.dup(terminal), "w") as out, os.fdopen(os.dup(terminal)) as keys:
        monkeypatch.setattr(sys, "stdout", out)
        monkeypatch.setattr(sys, "stdin", keys)
        monkeypatch.setenv("TERM", "xterm")
        typing.start()
        status_view.watch(Look(), 0.05, "text")  # type: ignore[arg-type]
        out.flush()
        typing.join(60)
    assert not typing.is_alive()
    assert termios.tcgetattr(terminal) == before
    os.close(control)
    os.close(terminal)


@pytest.mark.parametrize("has_views", [True, False])
def test_table_sizes_do_not_need_cassandra_5(has_views: bool) -> None:
    """Cassandra 4 cannot select the sizes of a keyspace, and compatible servers have no such view."""

    class Session:
        def execute(self, query: str, _: Any = None) -> list[Any]:
            if "system_schema" in query:
                return [SimpleNamespace(table_name="a"), SimpleNamespace(table_name="b")]
            if "WHERE" in query or not has_views:
                raise InvalidRequest("use ALLOW FILTERING")
            return [SimpleNamespace(keyspace_name=k, table_name="a", mebibytes=m) for k, m in (("k", 3), ("other", 9))]

    assert table_sizes(Session(), "k") == {"a": 3 if has_views else None, "b": None}
