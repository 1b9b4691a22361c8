"""While events expire, random views equal their queries over all accepted events, after crashes, zombies and lost disks."""

import random
from datetime import timedelta

from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages import expiry_marks as marks
from fluvial.stream_apps.views.scheduling import expiry_pacing as pacing
from fluvial.testing.checks import Checks, new_simulation
from fluvial.testing.simulation import draw_plan
from support.dataflows import START, random_records, use_tiny_thresholds
from support.expiring import START_MS, draw_accepted_view
from support.random_views import ExpiryGrammar
from support.seeds import split_seeds

FIXED_SEEDS = split_seeds(range(1, 3), default=1, unit=0)
SEED_COST = 40
RETENTION_MS = 8_000


def test_random_view_survives_faults_while_events_expire(seed, monkeypatch):
    monkeypatch.setattr(pacing, "IMPORT_PAUSE_MS", 0)
    monkeypatch.setattr(marks, "STEPS_PER_RETENTION", 2)
    if seed % 2 == 0:
        use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    records = random_records(rng, 24)
    spacing = draw_plan(seed).duration / len(records["readings"])
    records["readings"] = [
        reading | {"t": START + timedelta(seconds=number * spacing - rng.choice([0, 0, 1, 4, 7, 9, 16]))}
        for number, reading in enumerate(records["readings"])
    ]
    declaration = draw_accepted_view(seed, 2 if seed % 3 == 0 else 1, ExpiryGrammar, RETENTION_MS)
    simulation = new_simulation(Catalog([declaration]), records, seed, None)
    simulation.kafka.start_ms = START_MS
    simulation.run()
    assert list(Checks(simulation).all()) == []
    for log in simulation.kafka.topics["readings"]:
        assert any(marks.RETENTION_HEADER in dict(record.headers) for record in log.records)
