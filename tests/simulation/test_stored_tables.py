"""Random views and their tables equal DuckDB over everything ever sent, although Kafka and the caches keep little of it."""

import random

import pytest

from fluvial.stream_apps.checkpoints import removal
from fluvial.stream_apps.views.epochs.input import EpochInput
from support.dataflows import use_tiny_thresholds
from support.many_files import use_small_groups
from support.simulated.sql_deployments import STORAGE_URL
from support.simulated.stored_tables import STEPS, AddedReaders, RandomViews

pytestmark = pytest.mark.extended

FIXED_SEEDS = (2,)
SEED_COST = 200


@pytest.fixture(autouse=True)
def _tiny_thresholds(monkeypatch):
    use_tiny_thresholds(monkeypatch)


def run_steps(seed, steps, storage_url=STORAGE_URL):
    deployment = RandomViews(seed, steps, storage_url)
    deployment.run()
    print(steps, deployment.plan, deployment.occurrences, *deployment.trace.lines, sep="\n")
    return deployment


def test_views_and_tables_equal_sql_after_each_step(seed, monkeypatch):
    use_small_groups(monkeypatch)
    deployment = run_steps(seed, random.Random(seed).sample(STEPS, len(STEPS)))

    assert deployment.find_violations() == []
    if seed in FIXED_SEEDS:  # in others, a fault of the plan may kill the zombie
        faults = {"expired events", "downloads after eviction", "failed requests", "zombies", "removed files"}
        assert set(+deployment.occurrences) == faults


@pytest.mark.trial
def test_added_and_rebuilt_readers_share_the_running_views(seed):
    deployment = AddedReaders(seed, ["add reader", "rebuild reader"])

    deployment.run()

    print(*deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []


def test_kafka_holds_the_files_without_a_store(monkeypatch):
    use_small_groups(monkeypatch)
    assert run_steps(2, ["add view"], storage_url=None).find_violations() == []


@pytest.mark.trial
def test_changes_that_are_lost_during_a_backfill_are_found(monkeypatch):
    receive_rows = EpochInput.receive_rows
    monkeypatch.setattr(
        EpochInput, "receive_rows", lambda flow, *rows: flow._dataflow.is_backfilling or receive_rows(flow, *rows)
    )

    # With some seeds, `apply` is killed until the traffic has ended.
    assert any("differs from SQL" in str(run_steps(seed, ["add view"]).find_violations()) for seed in (1, 3, 4))


@pytest.mark.trial
def test_removal_of_needed_files_is_found(monkeypatch):
    monkeypatch.setattr(removal.LinkedNames, "update", lambda *arguments: None)
    monkeypatch.setattr(removal, "select_listed", lambda *arguments: set())

    assert "missing" in run_steps(2, []).find_violations()[0]


@pytest.mark.trial
def test_files_that_are_never_removed_are_found(monkeypatch):
    monkeypatch.setattr(removal.FileRemover, "add_candidates", lambda *arguments: None)

    assert "unused files are left" in run_steps(2, []).find_violations()[0]
