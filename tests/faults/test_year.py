"""The changes of `make endurance` without pauses between them, on the shared servers, and with faults of services only."""

import pytest

from support.trials.report import SEED
from support.trials.year.trial import Year, YearTrial

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.trial, pytest.mark.timeout(3000)]


def test_application_survives_the_changes_of_a_year(cluster_settings, tmp_path):
    year = Year(seconds=1, history=10_000, fleet=2_000)
    outcome = YearTrial(year, SEED, cluster_settings, tmp_path).run()
    assert not outcome.violations, "\n".join(outcome.violations)
