"""A backup on another server, with other keys and in another region, from which nothing can be deleted for a while."""

import shutil

import pytest

from support.commands import Commands
from support.object_store import BucketRules, s3_server
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOTES = """
CREATE TABLE notes (id BIGINT PRIMARY KEY, author VARCHAR);
CREATE MATERIALIZED VIEW authors AS SELECT author, count(*) AS n FROM notes GROUP BY author;
"""


def test_backup_says_what_an_erasure_leaves_in_it_and_is_restored(cluster_settings, tmp_path):
    pytest.importorskip("moto")
    rules = BucketRules("eu-west-1", "backup-id", needs_checksums=True, allows_deletions=False)
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with s3_server(rules=rules) as server, deployed_views(cluster, tmp_path, NOTES, partitions=1) as views:
        url = server.new_folder()
        profile = server.as_profile(url, AWS_REGION="eu-west-1", AWS_ACCESS_KEY_ID="backup-id")
        standard = server.environment | {"AWS_SESSION_TOKEN": "of-another-account"}
        run = Commands({**views.commands.environment, **standard, **profile}, tmp_path).run
        views.publish("notes", [{"id": 1, "author": "ada"}, {"id": 2, "author": "grace"}])
        views.catch_up()
        assert "Warning" not in run("storage", "backup", url).err

        run("erase", "--key", "author=ada", "--yes")
        backup = run("storage", "backup", url)
        assert "The backup is complete" in backup.out
        assert "A policy denies deletions" in backup.err
        assert "still has erased data, in the snapshots" in backup.err
        assert "All files are intact" in run("storage", "verify", url).out
        damaged_folder = tmp_path / "damaged"
        run("storage", "backup", "damaged")
        next(damaged_folder.glob("tables/notes/*/_lists/*.parquet")).write_bytes(b"")
        assert "wrong checksum" in run("storage", "verify", "damaged", code=1).out

        views.expire([views.catalog.tables["notes"].topic])
        shutil.rmtree(tmp_path / "storage")
        run("storage", "restore", url, "--yes")
        assert run("sql", "SELECT author FROM notes", "--format", "csv").out.split() == ['"author"', '"grace"']

        rules.allows_deletions = True
        server.enable_versioning(url)
        backup = run("storage", "backup", url)
        assert "before an erasure were removed: 1" in backup.out
        [warning] = [line for line in backup.err.splitlines() if line.startswith("Warning")]
        assert "keeps old versions" in warning
