"""A wait lifts the lag of a view on real servers, where it is announced through a consumer group."""

import pytest

from fluvial.serving.freshness import wait_for_views
from fluvial.stream_apps.views.scheduling import lags
from support.view_deployments import deployed_views, running
from support.waiting import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.extended,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

DECLARATIONS = """
CREATE TABLE bookings (id BIGINT PRIMARY KEY, cents BIGINT NOT NULL);
CREATE MATERIALIZED VIEW balance WITH (lag = '1 day') AS SELECT count(*) AS n FROM bookings;
CREATE MATERIALIZED VIEW copies WITH (lag = '1 day') AS SELECT id, cents FROM bookings;
"""
WAIT_SECONDS = 120


def test_a_wait_does_not_last_for_the_lag(cluster_settings, tmp_path, monkeypatch):
    monkeypatch.setattr(lags, "SAVED_EPOCHS", 0)  # so that the end of the traffic causes no refresh
    with deployed_views(cluster_settings, tmp_path, DECLARATIONS) as views, running(views.settings):
        views.publish("bookings", [{"id": number, "cents": 1} for number in range(20)])
        until(
            lambda: views.read("balance")["n"].to_pylist() and len(views.read("copies")), WAIT_SECONDS, "the first rows"
        )
        views.publish("bookings", [{"id": number, "cents": 1} for number in range(20, 40)])

        wait_for_views(views.settings, views.catalog, ["balance", "copies"], WAIT_SECONDS)

        assert (views.read("balance")["n"].to_pylist(), len(views.read("copies"))) == ([40], 40)
