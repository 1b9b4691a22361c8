"""The time and the conditions of simulated deployments that tests operate."""

from dataclasses import replace

from fluvial.testing.simulation import Plan, draw_plan

START_MS = 1_760_054_400_000  # midnight UTC
# Commands take a while, so the faults of a plan are spread over a longer time.
STRETCH = 3


def draw_long_plan(seed: int) -> Plan:
    plan = draw_plan(seed)
    faults = tuple(replace(fault, at=STRETCH * fault.at) for fault in plan.faults)
    return replace(
        plan,
        duration=STRETCH * plan.duration,
        faults=faults,
        failpoint_probability=plan.failpoint_probability / STRETCH,
    )
