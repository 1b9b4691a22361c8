"""A function with the digest of 0.4 keeps its views and frozen totals, until its class is edited."""

import linecache
from datetime import UTC, datetime, timedelta

import pytest

from fluvial.stream_apps.declare.sql import function_digests
from support.horizons import set_horizon
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

VIEWS = """
CREATE TABLE readings (meter VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, power BIGINT)
WITH (key = 'meter', time = 'seen', retention = '30 days');
CREATE MATERIALIZED VIEW totals AS SELECT meter, sum(scale(power))::BIGINT AS n FROM readings GROUP BY meter;
CREATE MATERIALIZED VIEW peaks AS SELECT meter, max(scale(power)) AS n FROM readings GROUP BY meter;
"""
FUNCTIONS = """
import fluvial

class Model:
    def __init__(self):
        self.gain = {gain}

@fluvial.function
def scale(power: int) -> int:
    return Model().gain * power
"""


def publish(views, age_days, power):
    seen = datetime.now(UTC) - timedelta(days=age_days)
    views.publish("readings", [{"meter": meter, "seen": seen, "power": power} for meter in "abcde"])


@pytest.mark.trial
def test_only_an_edit_changes_a_function_of_0_4(cluster_settings, tmp_path, monkeypatch):
    functions = tmp_path / "functions.py"
    functions.write_text(FUNCTIONS.format(gain=2))
    with deployed_views(cluster_settings, tmp_path, VIEWS, str(functions)) as views:
        run = views.commands.run
        with monkeypatch.context() as like_0_4:
            like_0_4.setattr(function_digests, "describe_definitions", lambda *_: [])
            publish(views, age_days=60, power=7)
            publish(views, age_days=1, power=3)
            set_horizon(views, "readings")
            run("apply", "--yes")
        views.expire([views.catalog.tables["readings"].topic])

        assert "No changes" in run("plan").out
        run("apply", "--yes", "--rebuild", "peaks")  # from a frozen state of 0.4
        run("apply", "--yes", "--rebuild", "totals")  # from one that a worker has taken over
        assert views.differences() == {}

        functions.write_text(FUNCTIONS.format(gain=10))
        linecache.clearcache()
        refusal = run("apply", "--yes", code=1)
        assert (refusal.out + refusal.err).count("function scale changes") == 2
        run("apply", "--yes", "--incomplete")
        assert views.read("totals")["n"].to_pylist() == [30] * 5


@pytest.mark.trial
def test_edit_counts_even_if_no_event_has_arrived_since_the_upgrade(cluster_settings, tmp_path, monkeypatch):
    functions = tmp_path / "functions.py"
    functions.write_text(FUNCTIONS.format(gain=2))
    with deployed_views(cluster_settings, tmp_path, VIEWS, str(functions)) as views:
        with monkeypatch.context() as like_0_4:
            like_0_4.setattr(function_digests, "describe_definitions", lambda *_: [])
            publish(views, age_days=1, power=3)
            views.catch_up()
        views.catch_up()
        functions.write_text(FUNCTIONS.format(gain=10))
        linecache.clearcache()
        assert "function scale changes" in views.commands.run("plan", code=None).out
