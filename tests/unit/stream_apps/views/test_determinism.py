"""What a view publishes is a function of the log, bit by bit: batch boundaries and restores have no influence."""

import random

import pytest

from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.memory import PARTITIONS, Deployment, MemoryWorker
from support.dataflows import declare, random_records, use_tiny_thresholds
from support.random_views import draw_view
from support.replays import replay
from support.seeds import split_seeds

# SQL leaves the order of the terms, and that of ties, open.
UNDERDETERMINED = """
SELECT meter, sum(weight / 3) AS total, sum(previous) AS previous
FROM (SELECT *, lag(id) OVER (PARTITION BY meter ORDER BY amount) AS previous FROM orders) GROUP BY meter
"""
INCREMENTAL = """
SELECT site, sum(a.power / 3) AS total, count(DISTINCT b.n) AS different
FROM readings a JOIN (FROM readings QUALIFY row_number() OVER (PARTITION BY site ORDER BY n) <= 3) b USING (site) GROUP BY ALL
"""
MERGEABLE = """
WITH running AS (SELECT *, sum(power / 3) OVER (PARTITION BY meter ORDER BY n) AS total FROM readings)
SELECT site, stddev(power / 3) AS spread, arg_max(power, n) AS picked FROM readings GROUP BY ALL
UNION ALL SELECT site, stddev(total), arg_min(power, n) FROM running GROUP BY ALL
"""
OUTER = """
SELECT site, amount, sum(power / 3 + id) AS total FROM readings FULL JOIN orders ON n = id GROUP BY ALL ORDER BY site LIMIT 2
"""
GLOBAL_VALUE = "SELECT meter, t FROM readings WHERE n > (SELECT avg(amount) * 3 FROM orders)"
GROUP_TOTAL = "SELECT meter, t FROM readings r WHERE n > (SELECT avg(amount) * 3 FROM orders WHERE meter = r.meter)"
FIXED_VIEWS = {
    0: (UNDERDETERMINED, {}),
    8: (INCREMENTAL, {}),
    9: (MERGEABLE, {}),
    10: (OUTER, {}),
    11: (GLOBAL_VALUE, {}),
    12: (GROUP_TOTAL, {}),
}


@pytest.mark.parametrize("tasks", [1, PARTITIONS])
@pytest.mark.parametrize("seed", split_seeds(range(13), default=1, unit=0, ci=4))
def test_output_is_independent_of_batches_and_restores(seed, tasks, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    select, earlier = FIXED_VIEWS.get(seed) or draw_view(100 + seed, depth=1)
    deployment = Deployment(Catalog([declare(select, **earlier)]))
    worker = MemoryWorker(deployment, partitions=tasks)
    events, _ = deployment.read_inputs(random_records(rng, 45), tasks)
    for part in (slice(45), slice(45, None)):
        for topic, some in events.items():
            worker.publish_records(topic, some[part])
        worker.run()
    for place, log in worker._logs.items():
        cuts = [offset for offset in range(1, len(log)) if rng.random() < 0.3]
        assert replay(worker, deployment, place, cuts) == replay(worker, deployment, place, [])
