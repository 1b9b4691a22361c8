"""Options: ``pytest tests/simulation --seed 1234`` runs one seed, ``--seeds 5000`` runs new random ones."""

import logging
import random
from collections.abc import Iterator

import pytest

from support.trials.report import SIMULATION_ROW, Outcome


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, help="simulate this seed and print its log")
    parser.addoption("--seeds", type=int, help="simulate this number of new random seeds")
    parser.addoption("--steps", help="simulate this sequence of the lifecycle test")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Use the seed of ``--seed``, the random ones of ``--seeds``, or the module's fixed ones."""
    for parameter, constant in (("seed", "FIXED_SEEDS"), ("view_seed", "FIXED_VIEW_SEEDS")):
        if parameter in metafunc.fixturenames and hasattr(metafunc.module, constant):
            metafunc.parametrize(parameter, _choose_seeds(metafunc) or getattr(metafunc.module, constant))
    if "steps" in metafunc.fixturenames and hasattr(metafunc.module, "GIVEN_STEPS"):
        chosen_steps = metafunc.config.getoption("--steps", default=None)
        metafunc.parametrize("steps", [chosen_steps] if chosen_steps else metafunc.module.GIVEN_STEPS)


def _choose_seeds(metafunc: pytest.Metafunc) -> list[int]:
    if (chosen := metafunc.config.getoption("--seed", default=None)) is not None:
        return [chosen]
    if count := metafunc.config.getoption("--seeds", default=None):
        runs = max(count // getattr(metafunc.module, "SEED_COST", 1), 1)
        return [random.SystemRandom().randrange(1 << 40) for _ in range(runs)]
    return []


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Store the result of ``--seeds`` for the fault report."""
    if not config.getoption("--seeds", default=None):
        return
    passed, failed = (
        [report.head_line for report in terminalreporter.stats.get(result, ()) if "test_new_seeds" in report.nodeid]
        for result in ("passed", "failed")
    )
    Outcome(SIMULATION_ROW, "simulation", violations=failed, seen={"seeds": len(passed) + len(failed)}).record()


@pytest.fixture(autouse=True)
def _no_logging() -> Iterator[None]:
    """Disable the product's log, which mostly reports simulated faults."""
    previous = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(previous)
