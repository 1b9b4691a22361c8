"""Resizes at random moments publish only true rows, and each of them once; see `support.simulated.resizes`."""

from dataclasses import replace
from functools import partial

import pytest

from fluvial.cli import change
from fluvial.deployment.journal import Journal
from fluvial.errors import MoveError
from fluvial.operations.apply.moving.mover import StateMover
from fluvial.operations.apply.resize.replaced_tasks import ReplacedTasks
from fluvial.stream_apps.views.runtime.alerts import ViewAlerts
from fluvial.testing.kafka import PartitionLog
from fluvial.testing.simulation import WORKERS_GROUP
from support.seeds import mark_as_trials
from support.simulated.resizes import Resizes, draw_resizes

pytestmark = pytest.mark.extended

FIXED_SEEDS = (7, *mark_as_trials(*range(7), *range(8, 36)))
SEED_COST = 1_000


class CalmResizes(Resizes):
    """It has no faults."""

    def __init__(self, steps: list[str]) -> None:
        super().__init__(4, steps, partitions=2)
        self.plan = replace(self.plan, faults=(), duration=0.0)

    def _inject_fault(self) -> None:
        pass

    async def _try_and_give_up(self) -> None:
        self._choose_tasks()
        await self._attempt("resize", partial(change.apply, yes=True))
        self._set_parallelism(2)
        await self._apply()

    async def _grow_unassigned_table(self) -> None:
        """The workers that start afterwards only get the customers."""
        self.kafka.topics["orders"] += [PartitionLog(), PartitionLog()]
        group = self.group(WORKERS_GROUP)
        group.partitions["orders"] = 0
        for process, _ in self._workers:
            process.kill()
            group.leave(process.name)
        self._shop.partition_counts.append(4)
        await self._send_burst(30, 2.0)
        await self._apply()


def run(deployment: Resizes) -> list[str]:
    deployment.run()
    print(deployment.plan, *deployment.trace.lines, sep="\n")
    return deployment.find_violations()


def test_every_published_row_was_true(seed):
    assert run(draw_resizes(seed)) == []


@pytest.mark.trial
@pytest.mark.parametrize("failure", ["undone before the commit", "first pass"])
def test_a_failed_resize_leaves_nothing(failure, monkeypatch):
    def refuse(*_):
        raise MoveError("the state cannot move")

    monkeypatch.setattr(Journal, "commit_division", refuse)
    if failure == "first pass":
        monkeypatch.setattr(StateMover, "prepare", refuse)
    deployment = CalmResizes(["try and give up"])

    assert run(deployment) == []
    assert not deployment.division.is_routed
    assert "orders.fluvial-tasks.1" in deployment.kafka.topics.keys() - deployment.brokers.topic_ids.keys()


@pytest.mark.trial
def test_workers_of_other_tables_also_wait_after_added_partitions():
    assert run(CalmResizes(["grow unassigned table"])) == []


@pytest.mark.trial
def test_planted_bugs_are_detected(monkeypatch):
    """The last epoch has later orders than customers, and active alerts don't move. Neither shows in the final tables."""
    top_up = ReplacedTasks._top_up
    hand_over = ViewAlerts.hand_over

    def top_up_unevenly(tasks, settler, table, end_ms):
        return top_up(tasks, settler, table, end_ms + 60_000 * (table.name == "orders"))

    def hand_over_only_rows(alerts, *arguments):
        alerts._active = type(alerts._active)()
        hand_over(alerts, *arguments)

    monkeypatch.setattr(ReplacedTasks, "_top_up", top_up_unevenly)
    monkeypatch.setattr(ViewAlerts, "hand_over", hand_over_only_rows)
    deployment = CalmResizes(["resize"])
    deployment.records_per_seal = 100

    violations = "\n".join(run(deployment))

    assert "strangers has published a row that was not true" in violations
    assert "the alerts of silent for s0 are" in violations
    assert "differs from SQL" not in violations
