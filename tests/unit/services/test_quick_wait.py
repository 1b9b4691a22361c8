"""Beside running services, an import waits for checkpoints only if no view reads its own table."""

from unittest.mock import Mock

import pytest

from fluvial.operations.running import catching_up
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.plan.loading import load_undeployed_catalog

SQL = """
CREATE TABLE readings (meter VARCHAR);
CREATE TABLE history (meter VARCHAR);
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM readings;
"""


@pytest.mark.parametrize(("new_topic", "is_quick"), [("readings", True), ("history", False), (None, False)])
def test_table_without_views_only_delays_its_own_imports(tmp_path, monkeypatch, new_topic, is_quick):
    (tmp_path / "views.sql").write_text(SQL)
    settings = Settings(worker=WorkerSettings(declarations=str(tmp_path / "views.sql")))
    monkeypatch.setattr(catching_up, "KafkaAdmin", Mock())
    monkeypatch.setattr(catching_up, "wait_for_views", Mock())
    assert catching_up._wait_for_running_views(settings, load_undeployed_catalog(settings), new_topic) == is_quick
