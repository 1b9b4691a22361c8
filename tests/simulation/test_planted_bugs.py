"""Test that the checks detect every planted bug, and report nothing when the same run has no bug."""

import itertools
from collections.abc import Iterator
from dataclasses import replace
from unittest import mock

import pytest
from cassandra import ConsistencyLevel

from fluvial.testing.cassandra import ReplicaConditions
from fluvial.testing.checks import Checks
from fluvial.testing.simulation import Simulation, Views
from support.simulated.planted_bugs import PLANTS
from support.simulated.runs import Outcome, Plan, draw_plan, run_plan, simulated

pytestmark = pytest.mark.trial

#: A bug must be detected within this number of suitable runs.
MAX_RUNS = 40
# Only the order of the runs depends on these, which are known to show a bug.
FIRST_TRIED_SEEDS = {
    "commit before the write": 2,
    "acknowledgement on exception": 2,
    "wall clock write timestamp": 5,
    "row of a zombie is not stamped": 11,
    "out of order acknowledgement": 8,
    "dropped delivery report": 12,
    "checkpoint of what is not published": 2,
    "positions from committed offsets": 5,
    "table not restored": 2,
    "later state with an earlier offset": 6,
    "deletion without its timestamp": 2,
}


def triggering_plans(name: str) -> Iterator[Plan]:
    """Yield the first plans that can trigger a bug."""
    plans = (PLANTS[name].aim(draw_plan(seed)) for seed in itertools.count(1))
    return itertools.islice((p for p in plans if p is not None), MAX_RUNS)


@pytest.fixture(scope="module")
def clean_outcomes() -> dict[str, Outcome]:
    """The runs without a bug, by the repr of their plans. Many bugs show in the same plan."""
    return {}


@pytest.mark.parametrize("name", PLANTS)
def test_planted_bug_is_found(name: str, clean_outcomes: dict[str, Outcome]) -> None:
    plans = sorted(triggering_plans(name), key=lambda plan: plan.seed != FIRST_TRIED_SEEDS.get(name))
    for run, plan in enumerate(plans, 1):
        violations = run_plan(plan, bug=PLANTS[name].planted).violations
        if violations:
            print(f"{name}: detected in run {run}, seed {plan.seed}: {violations[0]}")
            if repr(plan) not in clean_outcomes:
                clean_outcomes[repr(plan)] = run_plan(plan)
            without_bug = clean_outcomes[repr(plan)]
            assert not without_bug.violations, f"violations without the bug: {without_bug}"
            return
    pytest.fail(f"{MAX_RUNS} runs did not detect the bug")


class UnrepairedSimulation(Simulation):
    """A run in which replicas lose writes until the end and no reader repairs them."""

    async def read_tables(self) -> None:
        pass

    def end_faults(self) -> None:
        super().end_faults()
        self.cassandra.conditions = self.plan.replica_conditions

    async def _stop_all(self) -> None:
        await super()._stop_all()
        self.at_one = self.cassandra.views(1)


def run_unrepaired(seed: int, consistency: int) -> Simulation:
    plan = replace(draw_plan(seed), faults=(), replica_conditions=ReplicaConditions(lost=0.4), topology="sessions")
    # With many rows, every replica would lack one.
    plan = replace(plan, messages=plan.messages[:4])
    simulation = simulated(plan, kind=UnrepairedSimulation)
    simulation.cassandra.required_acks = 1 if consistency == ConsistencyLevel.LOCAL_ONE else 2
    simulation.run()
    assert simulation.stuck is None
    return simulation


def list_verdicts(simulation: Simulation, readings: Views) -> list[bool]:
    """Return for each set of replicas whether the checks reject its rows."""
    verdicts = []
    for replicas, tables in readings.items():
        with mock.patch.multiple(simulation, at_quorum={replicas: tables}, repaired={}):
            verdicts.append(bool(list(Checks(simulation).all())))
    return verdicts


def test_writes_at_one_are_found_by_reads_at_quorum_but_not_at_one() -> None:
    def missed_at_one(seed: int) -> bool:
        simulation = run_unrepaired(seed, ConsistencyLevel.LOCAL_ONE)
        return any(list_verdicts(simulation, simulation.at_quorum)) and not all(
            list_verdicts(simulation, simulation.at_one)
        )

    assert any(missed_at_one(seed) for seed in range(20, 30))


def test_reads_at_one_cause_false_alarms() -> None:
    false_alarms = 0
    for seed in range(1, 4):
        simulation = run_unrepaired(seed, ConsistencyLevel.LOCAL_QUORUM)
        assert not any(list_verdicts(simulation, simulation.at_quorum))
        false_alarms += any(list_verdicts(simulation, simulation.at_one))
    assert false_alarms > 0
