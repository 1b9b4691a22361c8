"""The life of an application that has only SQL."""

from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from fluvial.cli import build_app, commands
from support.simulated.view_operations import OperatedViews

SQL = """
CREATE TABLE orders (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW totals AS SELECT shop, count(*) AS orders FROM orders GROUP BY shop;
"""


def test_views_equal_sql_after_changes_and_an_erasure() -> None:
    deployment = OperatedViews(1, ["change", "erase"])

    deployment.run()

    assert deployment.find_violations() == []


def test_commands_have_their_help() -> None:
    app = build_app()
    names = [name for name, _ in commands(typer.main.get_command(app))]

    assert {"plan", "apply", "worker", "sink", "query", "sql", "erase", "audit", "alerts list"} <= set(names)
    for arguments in ([], ["apply"], ["alerts"]):
        assert CliRunner().invoke(app, [*arguments, "--help"]).exit_code == 0


def test_file_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUVIAL_WORKER__SHIPPED", "false")
    (tmp_path / "views.sql").write_text(SQL)

    shown = CliRunner().invoke(build_app(), ["explain", str(tmp_path / "views.sql")], catch_exceptions=False)

    assert "table orders: all columns are stored for ever, read by totals" in shown.stdout
