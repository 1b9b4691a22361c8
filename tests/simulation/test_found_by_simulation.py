"""Regression tests for bugs that the simulation found."""

from dataclasses import replace

import pytest

from fluvial.testing.cassandra import ReplicaConditions
from fluvial.testing.kafka import NetworkConditions
from fluvial.testing.simulation import Fault
from support.simulated.runs import Plan, draw_plan, run_plan


def plan_with_faults(seed: int, *faults: Fault) -> Plan:
    """Return the plan of a seed with only these faults."""
    return replace(
        draw_plan(seed),
        faults=faults,
        failpoint_probability=0.0,
        network_conditions=NetworkConditions(),
        replica_conditions=ReplicaConditions(),
        static_members=False,
    )


@pytest.mark.extended
def test_sink_resumes_after_a_rebalance_during_an_outage_of_cassandra() -> None:
    for seed in range(1, 5):
        outage, stop = Fault(10.0, "node down", "node1 node2", 12.0), Fault(14.0, "stop", "sink1", 5.0)
        outcome = run_plan(plan_with_faults(seed, outage, stop), keep_log=True)
        assert not outcome.violations, str(outcome)
