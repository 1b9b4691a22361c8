"""A view publishes the same whether or not the steps of the horizon divide its files by age."""

import random
from unittest.mock import Mock

import pytest

from fluvial.stream_apps.views.storage import age_layers, store
from support.expiring import RETENTION_MS, START_MS, ExpiringCluster, declare_expiring

pytestmark = pytest.mark.extended

BY_METER = "OVER (PARTITION BY meter ORDER BY t)"


def run_steps(select):
    """Return what is published during some steps, each with events of any age that the table accepts."""
    rng = random.Random(0)
    cluster = ExpiringCluster(declare_expiring(select))
    cluster.now_ms = START_MS - RETENTION_MS
    cluster.publish_events("readings", [{"meter": "a", "t": cluster.now_ms}])
    cluster.run_at(1)  # ends the first import
    published = []
    write_rows = cluster._write_rows

    def record_rows(output):
        published.extend(changes.rows for changes in output.changes)
        write_rows(output)

    cluster._write_rows = record_rows
    for step, count in enumerate([1_000, 10, 10, 10, 10], 1):
        ages = rng.sample(range(RETENTION_MS), count)
        rows = [{"meter": str(age % 19), "t": cluster.now_ms - age, "n": age % 7} for age in ages]
        cluster.publish_events("readings", rows)
        cluster.run_at(1 + 2 * step)
    cluster.check_rows()
    return published, cluster.count_stored_rows()


@pytest.mark.parametrize(
    "select",
    [
        f"SELECT meter, t, lag(n) {BY_METER} AS previous FROM readings",
        f"SELECT meter, t, sum(n) {BY_METER} AS total FROM readings",
        "SELECT meter, date_trunc('minute', t) AS m, median(n) AS n FROM readings GROUP BY ALL",
    ],
)
def test_layers_change_no_output(select, monkeypatch):
    monkeypatch.setattr(store, "SEGMENT_BYTES", 3_000)
    monkeypatch.setattr(age_layers, "_halve_by_time", Mock(wraps=age_layers._halve_by_time))
    with_layers = run_steps(select)
    assert age_layers._halve_by_time.called

    monkeypatch.setattr(age_layers, "MAX_LAYERS", 0)
    assert run_steps(select) == with_layers
