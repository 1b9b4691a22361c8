"""`fluvial apply` and `erase` on simulated servers with faults: the views must equal SQL."""

import pytest

from fluvial.base.transport.gaps import GapPolicy
from fluvial.operations.apply.changes import PlanOptions
from fluvial.stream_apps.worker import stage_state
from support.seeds import mark_as_trials, split_seeds
from support.simulated import blocking
from support.simulated.view_operations import STEPS, OperatedViews, UpgradedViews, draw_steps

VIEW_SEEDS = (3, 0, 2, 9, 16, 22)
FIXED_VIEW_SEEDS = split_seeds(VIEW_SEEDS, default=1, unit=0, ci=1)
# A run takes about as long as so many without commands. `--seeds` is divided by it.
SEED_COST = 10


class RebuildBeforeConfirmation(OperatedViews):
    def _wait_for_confirmation(self) -> None:
        blocking.wait_for(self._run_apply(PlanOptions(rebuild=("spent",))))


@pytest.mark.extended
def test_erasure_covers_a_rebuild_between_its_search_and_its_confirmation() -> None:
    deployment = RebuildBeforeConfirmation(1, ["erase"])

    deployment.run()

    assert deployment.find_violations() == []


def run_views(seed: int, steps: list[str]) -> list[str]:
    """Return the violations of a run."""
    deployment = OperatedViews(seed, steps)
    deployment.run()
    print(steps, deployment.plan, *deployment.trace.lines, sep="\n")
    return deployment.find_violations()


def test_views_equal_sql_after_each_step(view_seed: int) -> None:
    assert run_views(view_seed, draw_steps(view_seed)) == []


@pytest.mark.extended
@pytest.mark.parametrize("number", [3, *mark_as_trials(*range(4, 20))])
def test_deleted_events_stay_deleted(number: int) -> None:
    assert run_views(number, ["delete", "expire", "leave out and delete", "rebuild table"]) == []


@pytest.mark.trial
def test_views_with_topics_of_their_own_move_to_the_shared_one() -> None:
    deployment = UpgradedViews(3, ["expire", "rebuild one"])

    deployment.run()

    print(deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []
    shuffle_topics = {topic for topic in deployment.brokers.topic_ids if topic.endswith(".shuffle")}
    assert shuffle_topics == {"fluvial.all-views.shuffle", "fluvial.largest.shuffle"}


def test_fixed_seeds_take_each_step_after_kafka_has_deleted_records() -> None:
    with_whole_log = set()
    with_shortened_log = set()
    for steps in map(draw_steps, VIEW_SEEDS):
        first_expiry = next(position for position, step in enumerate(steps) if "expire" in step)
        with_whole_log.update(steps[:first_expiry])
        with_shortened_log.update(steps[first_expiry + 1 :])

    assert with_shortened_log >= set(STEPS)
    assert with_whole_log >= {"add", "change", "damage"}  # these end differently then


@pytest.mark.trial
def test_removed_view_does_not_resume_without_the_state_of_a_partition() -> None:
    assert run_views(42, ["expire", "drop", "damage", "roll back and apply"]) == []


@pytest.mark.trial
def test_discarded_state_of_a_left_out_view_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = ["expire", "leave out"]
    assert run_views(10, steps) == []

    monkeypatch.setattr(stage_state, "select_left_out", lambda *arguments: {})
    assert "lacks records" in run_views(10, steps)[0]

    # As in version 0.3, the view also starts again from what is left of the log.
    monkeypatch.setattr(GapPolicy, "accepts", lambda policy, gap: True)
    assert "has lost history" in run_views(10, steps)[0]
