"""Earlier copies of a deployment's folder are refused, can be restored, and are named by erasures."""

import shlex
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from fluvial.base.transport.admin import admin_client
from fluvial.deployment.provision.topics import delete_topics
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from support.commands import Commands
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE orders (id BIGINT NOT NULL, buyer VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL)
WITH (key = 'buyer', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW counts AS SELECT buyer, count(*) AS n FROM orders GROUP BY ALL;
"""
NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)


@pytest.fixture
def views(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, SQL) as views:
        order(views, range(6_000))  # enough for files
        views.catch_up()
        yield views


def order(views, ids):
    views.publish("orders", [{"id": number, "buyer": "abcdefg"[number % 7], "t": NOON} for number in ids])


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_outdated_storage_is_refused_until_it_is_restored(views, tmp_path):
    run = views.commands.run
    views.expire([views.catalog.tables["orders"].topic])
    shutil.copytree(tmp_path / "storage", tmp_path / "moved")
    moved = Commands({**views.commands.environment, "FLUVIAL_STORAGE__URL": str(tmp_path / "moved")}, tmp_path)
    order(views, range(6_000, 14_000))
    moved.run("run", "--until-caught-up")
    assert views.differences() == {}

    files = read_files(tmp_path / "storage")
    for command in (
        "run --until-caught-up",
        "plan",
        "apply --rebuild counts --yes",
        "sql 'SELECT count(*) FROM orders'",
        "audit --recompute",
        "erase --key buyer=a --yes",
        "doctor",
        "storage verify",
        "storage backup backup",
    ):
        assert "storage.url is outdated" in str(run(*shlex.split(command), code=None)), command
    own_folder = run("storage", "path").out.strip()
    assert "will become the current storage" in run("storage", "restore", own_folder, code=1).out
    assert read_files(tmp_path / "storage") == files

    run("storage", "restore", own_folder, "--yes")
    order(views, range(13_990, 14_010))
    views.catch_up()
    assert views.differences() == {}
    run("storage", "verify")
    assert "storage.url is outdated" in moved.run("storage", "verify", code=1).err


@pytest.mark.trial
def test_erasure_names_a_former_folder_and_changes_no_other(views, tmp_path):
    run = views.commands.run
    kafka = views.settings.kafka
    former_folder = Path(run("storage", "path").out.strip())
    neighbour = tmp_path / "storage" / "other-group" / former_folder.name
    shutil.copytree(former_folder, neighbour)
    delete_topics(admin_client(kafka), [kafka.topic(checkpoint_topic(views.settings.worker.group))])
    run("apply", "--yes")
    files = read_files(former_folder) | read_files(neighbour)

    output = run("erase", "--key", "buyer=a", "--yes").out
    assert f"folder {former_folder}" in output
    assert "other-group" not in output
    assert read_files(former_folder) | read_files(neighbour) == files
    shutil.rmtree(former_folder)
    assert str(former_folder.parent) not in run("erase", "--key", "buyer=b", "--dry-run").out
