"""Views equal their queries although their statements fail or are interrupted at random, beside all other faults."""

import random

import pytest

from fluvial.errors import ViewMemoryError
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.isolation import stopwatch
from fluvial.testing import simulate
from support.dataflows import declare, random_records

pytestmark = pytest.mark.extended

EARLIER = {
    "doubled": "SELECT site, meter, t, n * 2 AS n FROM readings",
    "counts": "SELECT n % 3 AS rest, count(*) AS readings FROM doubled GROUP BY ALL",
}


@pytest.mark.parametrize("faults", [1, 3, 5])
def test_paused_and_interrupted_views_lose_nothing(faults, monkeypatch):
    run = Workspace.run
    rng = random.Random(faults)
    errors = [ViewMemoryError("no memory"), stopwatch.StatementInterruptedError("counts"), MemoryError()] * 2

    def fail_at_times(*arguments, **options):
        if errors and stopwatch._running.get() is not None and rng.random() < 0.1:
            raise errors.pop()
        return run(*arguments, **options)

    monkeypatch.setattr(Workspace, "run", fail_at_times)
    declaration = declare("SELECT sum(readings) AS readings FROM counts", **EARLIER)
    simulate(declaration, random_records(random.Random(1), 24)["readings"], seed=faults)
    assert len(errors) < 5
