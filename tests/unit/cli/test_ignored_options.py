"""Options without effect in combination with others: they are rejected, or a warning lists them."""

import contextlib
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from fluvial.base.query import TimeRange, plan
from fluvial.base.query.tables import describe_view
from fluvial.base.results.layout import ViewLayout
from fluvial.cli import main
from fluvial.cli.query import draw_in_terminal
from fluvial.errors import FluvialError, SettingsError
from fluvial.services.feed import source_of

COLUMNS = (("sensor_id", "VARCHAR"), ("window_start", "TIMESTAMP WITH TIME ZONE"), ("mean", "DOUBLE"))
TABLE = describe_view(
    "ks", "sensor_minute", ViewLayout("sensor_minute", COLUMNS, ("sensor_id",), "window_start", "day", 0)
)


def run(*arguments: str) -> None:
    with pytest.raises(SystemExit):
        main(list(arguments))


def stop(*_: Any, **__: Any) -> None:
    raise FluvialError("stop here")


@pytest.mark.parametrize(
    ("arguments", "warning"),
    [
        (["series", "t", "p", "--rebuild", "--limit", "5"], "Without effect with --rebuild: PREFIX, --limit"),
        (["audit", "--limit", "5"], "Without effect without --recompute: --limit"),
        (["audit", "--recompute", "--seed", "5"], "Without effect without --sample: --seed"),
        (["series", "--after", "k"], "Without effect without a view: --after"),
        (["series", "--site", "s", "--after", "k"], "Without effect with --site: --after"),
    ],
)
def test_options_without_effect_are_listed(
    arguments: list[str], warning: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in (
        "sinks.series_catalogue.rebuild_series",
        "operations.audit.auditor.Auditor",
    ):
        monkeypatch.setattr(f"fluvial.{name}", stop)
    monkeypatch.setattr("fluvial.base.cassandra.connected", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr("fluvial.base.query.describe_tables", stop)
    monkeypatch.setattr("fluvial.base.query.describe_table", stop)
    run(*arguments)
    assert capsys.readouterr().err.splitlines()[0] == warning


def test_options_with_an_effect_are_not_mentioned(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("fluvial.operations.audit.auditor.Auditor", stop)
    run("audit", "--recompute", "--sample", "3", "--seed", "5", "--limit", "7")
    assert "Without effect" not in capsys.readouterr().err


def test_query_lists_tables_in_the_wanted_format(
    monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    monkeypatch.setattr("fluvial.base.cassandra.connected", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr("fluvial.base.query.describe_tables", lambda *_: [TABLE])
    run("query", "tables", "--format", "csv")
    assert capsysbinary.readouterr().out.startswith(b'"table","key"')
    run("query", "tables", "--output", "t.csv")
    assert b"the list of Cassandra tables is printed as table, csv or json" in capsysbinary.readouterr().err


@pytest.mark.parametrize(
    ("kind", "given", "why"),
    [
        ("bluesky", {"path": Path("posts.ndjson")}, "--file cannot be used with a feed of bluesky"),
        ("mastodon", {"command": "x", "cursor_field": "id"}, "--command, --cursor-field cannot be used"),
        ("ndjson", {"url": "https://x", "command": "x"}, "--url cannot be used with a feed of ndjson"),
    ],
)
def test_feed_rejects_options_of_other_feeds(kind: str, given: dict[str, Any], why: str) -> None:
    nothing = dict.fromkeys(("name", "url", "token", "path", "command"))
    with pytest.raises(SettingsError, match=why):
        source_of(kind, **(nothing | given))


@pytest.mark.parametrize(("keys", "titles"), [("a", ["Week 1 "]), ("ab", ["Week 1 a ", "Week 1 b "])])
def test_plot_in_the_terminal_has_the_wanted_title(
    keys: str, titles: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    noon = datetime(2026, 3, 1, 12, tzinfo=UTC)
    query = plan(TABLE, [[k] for k in keys], TimeRange(noon, noon + timedelta(hours=1)))
    times = pa.array([noon] * len(keys), pa.timestamp("ms", "UTC"))
    data = pa.table({"sensor_id": list(keys), "window_start": times, "mean": [1.0] * len(keys)})
    draw_in_terminal(data, query, (), "Week 1")
    shown = [line for line in capsys.readouterr().out.splitlines() if line.startswith("Week 1")]
    assert [line[: len(title)] for line, title in zip(shown, titles, strict=True)] == titles


@pytest.mark.parametrize("command", ["plan", "apply"])
def test_every_repetition_of_rebuild_counts(command, monkeypatch):
    requested = []

    def record(_archive, options):
        requested.extend(options.rebuild)
        stop()

    monkeypatch.setattr("fluvial.cli.change._load", record)
    monkeypatch.setattr("fluvial.base.transport.command_lease.find_running_command", lambda _: None)
    monkeypatch.setattr("fluvial.deployment.provision.lease.hold_command_lease", lambda *_: contextlib.nullcontext())
    run(command, "--rebuild", "a,b", "--rebuild", "c")
    assert sorted(requested) == ["a", "b", "c"]
