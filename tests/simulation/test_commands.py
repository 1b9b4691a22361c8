"""`fluvial apply`, `replay` and `erase` on simulated servers, with faults and late events: the tables must equal SQL."""

import asyncio

from support.seeds import split_seeds
from support.simulated import blocking
from support.simulated.operations import OperatedDeployment

SCENARIOS = (
    ("apply", "replay", "erase"),
    ("replay", "apply"),
    ("apply", "erase"),
    ("replay", "erase"),
    ("apply", "apply", "replay"),
)
FIXED_SEEDS = split_seeds(range(40), default=2)
# A run takes about as long as so many without commands. `--seeds` is divided by it.
SEED_COST = 10


def test_tables_equal_sql_after_commands(seed: int) -> None:
    commands = SCENARIOS[seed % len(SCENARIOS)]
    deployment = OperatedDeployment(seed, commands)

    deployment.run()

    print(commands, deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []


class RebuildBeforeConfirmation(OperatedDeployment):
    async def operate(self) -> None:
        await asyncio.sleep(self.plan.duration + 30)
        await self._erase()

    def wait_for_confirmation(self) -> None:
        blocking.wait_for(self._apply_and_replay())


def test_erasure_covers_a_rebuild_between_its_search_and_its_confirmation() -> None:
    deployment = RebuildBeforeConfirmation(1, ["apply"])

    deployment.run()

    assert deployment.find_violations() == []
