"""The first steps of `make endurance` with a small fleet, on the shared servers, and with faults of services only."""

from dataclasses import replace

import pytest

from support.old_releases import RELEASE_0_5, install_release
from support.trials.report import SEED
from support.trials.year.trial import Year, YearTrial, generate_year

STEP_COUNT = 6
SECONDS = 3000

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.trial, pytest.mark.timeout(SECONDS)]


def test_upgraded_application_survives_generated_operations(cluster_settings, tmp_path):
    sequence = generate_year(SEED)
    first_steps = replace(sequence, steps=sequence.steps[:STEP_COUNT])
    year = Year(first_steps, 2_000, install_release(RELEASE_0_5), SECONDS)

    outcome = YearTrial(year, SEED, cluster_settings, tmp_path).run()

    assert not outcome.violations, "\n".join(outcome.violations)
    assert len(outcome.seen["steps"]) == STEP_COUNT
