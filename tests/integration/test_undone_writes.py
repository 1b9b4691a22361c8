"""A mistaken import or statement is taken back, later changes stay, and nothing brings it back."""

import csv
import re
import shutil
from datetime import UTC, datetime

import pytest

from fluvial.deployment.snapshots import keeper
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.trial]

COLUMNS = "(meter VARCHAR PRIMARY KEY, changed TIMESTAMPTZ NOT NULL, building VARCHAR) WITH (version = 'changed');"
SQL = f"""
CREATE TABLE meters {COLUMNS}
CREATE TABLE replayed {COLUMNS}
CREATE MATERIALIZED VIEW places AS SELECT meter, building FROM meters WHERE building <> 'depot';
"""
# So many that the table has files, which can be lost.
OTHER_METERS = {f"other{number}": "depot" for number in range(5_000)}


@pytest.fixture(params=[None, 2], ids=["unrouted", "routed"])
def views(request, cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, SQL, parallelism=request.param) as views:
        move(views, 2020, a="school", b="school", c="school", **OTHER_METERS)
        views.catch_up()
        yield views


def move(views, year, **buildings):
    changed = datetime(year, 1, 1, tzinfo=UTC)
    views.publish("meters", [{"meter": meter, "changed": changed, "building": one} for meter, one in buildings.items()])


def import_rows(views, year, **buildings):
    """Return the arguments of the printed undo."""
    lines = [f"{meter},{year}-01-01T00:00:00Z,{building}\n" for meter, building in buildings.items()]
    (views.commands.folder / "rows.csv").write_text("".join(["meter,changed,building\n", *lines]))
    return find_undo(views.commands.run("import", "meters", "rows.csv"))


def find_undo(printed):
    return [*re.search(r"fluvial (storage restore --snapshot \S+)", printed.err)[1].split(), "--yes"]


def read_places(views):
    return {row["meter"]: row["building"] for row in views.read("places").to_pylist()}


def require_same_rows_from_the_log(views, expected):
    run = views.commands.run
    assert read_places(views) == expected
    run("audit", "places", "--recompute")
    run("archive", "meters", "--to", "archive")
    run("import", "replayed", f"archive/topic={views.catalog.tables['meters'].topic}")
    lines = run(
        "sql", "SELECT meter, building FROM replayed WHERE building <> 'depot'", "--format", "csv"
    ).out.splitlines()
    assert dict(csv.reader(lines[1:])) == expected


def test_import_stays_taken_back_and_later_changes_stay(views, tmp_path):
    run = views.commands.run
    run("storage", "backup", "backup")
    undo_import = import_rows(views, 2062, a="wrong", b="wrong", d="wrong")
    move(views, 2021, a="gym")
    import_rows(views, 2022, e="hall")
    views.catch_up()
    run("storage", "backup", "backup")  # it has the import, and so has the snapshot before the next statement
    run("storage", "backup", "tainted")
    keeper.open_keeper(views.settings).take("daily")
    undo_deletion = find_undo(run("sql", "DELETE FROM meters WHERE meter = 'c'"))

    assert run(*undo_import).out.count("take back the") == 1
    assert read_places(views) == {"a": "gym", "b": "school", "e": "hall"}
    expected = {"a": "gym", "b": "school", "c": "school", "e": "hall"}
    run(*undo_deletion)
    require_same_rows_from_the_log(views, expected)

    run("apply", "--rebuild", "meters", "--yes")
    assert read_places(views) == expected
    for backup in ("backup", "tainted"):
        shutil.rmtree(tmp_path / "storage")
        plan = run("storage", "restore", backup, "--yes").out
        assert "Table meters gets" in plan
        assert "the undo of" not in plan
        assert "To undo this" not in plan  # that snapshot would lack its files
        assert read_places(views) == expected


def test_deletion_frees_a_key_with_a_version_in_the_future(views):
    move(views, 2062, a="wrong", b="wrong")
    move(views, 2021, a="ignored")
    views.commands.run("sql", "DELETE FROM meters WHERE meter IN ('a', 'c')")
    move(views, 2019, a="gym", b="ignored", c="ignored")
    move(views, 2018, a="ignored")
    views.catch_up()

    require_same_rows_from_the_log(views, {"a": "gym", "b": "wrong"})
