"""After `erase --keep-snapshots`, restores repeat the erasure from its record. The lifecycle test has the usual cases."""

import pytest

from fluvial.operations.apply.loading.snapshots import SnapshotViews
from support.lifecycle import operations
from support.lifecycle.running import SequenceRun
from support.lifecycle.simulated_site import simulate
from support.lifecycle.steps import parse_sequence

pytestmark = [pytest.mark.extended, pytest.mark.trial]


def run_steps(steps):
    failure, log = simulate(SequenceRun(parse_sequence(steps), 1))
    print(*log, sep="\n")
    return failure


def test_views_that_are_computed_again_get_no_frozen_rows_of_the_id(monkeypatch):
    find_obstacles = SnapshotViews._find_obstacles

    def continue_only_the_join(self, view):
        return find_obstacles(self, view) if view.name == "by_region" else ["its state is damaged"]

    monkeypatch.setattr(SnapshotViews, "_find_obstacles", continue_only_the_join)
    assert run_steps("files edit_table:check erase:keep undo") is None


@pytest.fixture
def old_backup(monkeypatch):
    """The operator takes no further backup before a loss."""
    monkeypatch.setattr(operations, "_is_backup_usable", lambda *_: True)


@pytest.mark.usefixtures("old_backup")
def test_backup_is_restored_after_kafka_has_deleted_the_marks():
    assert run_steps("files erase:keep outage:stop lose:storage") is None


@pytest.mark.usefixtures("old_backup")
def test_backup_is_refused_if_only_cassandra_knows_of_the_erasure():
    assert "is older than the erasure" in run_steps("files erase:keep lose:kafka+storage")
