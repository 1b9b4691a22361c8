"""The time at which a worker ends an epoch follows the brokers' clocks closely, and never passes them."""

import random

import pytest

from fluvial.stream_apps.views.scheduling.broker_clock import CLOCK_SKEW_SECONDS, MAX_ELAPSED_SECONDS, BrokerClock


class Clocks:
    """The worker's wall clock is ``skew_seconds`` ahead of the broker's."""

    def __init__(self, skew_seconds):
        self.broker_seconds = 1_000.0
        self.estimate = BrokerClock(lambda: self.broker_seconds - 900, lambda: self.broker_seconds + skew_seconds)

    def fetch(self, age_seconds):
        self.estimate.note_record(int(1000 * (self.broker_seconds - age_seconds)))

    @property
    def lag_seconds(self):
        return self.broker_seconds - self.estimate.read_ms() / 1000


def test_epoch_includes_the_records_that_a_router_has_held_since_the_last_pack():
    clocks = Clocks(0.0)
    assert clocks.lag_seconds == CLOCK_SKEW_SECONDS

    clocks.fetch(0.125)
    clocks.broker_seconds += 0.5
    assert clocks.lag_seconds == 0.125

    clocks.fetch(0.75)
    assert clocks.lag_seconds == 0.125

    clocks.broker_seconds += MAX_ELAPSED_SECONDS
    assert clocks.lag_seconds == 0.625


@pytest.mark.parametrize("skew_seconds", [-5.0, 0.0, 0.5, CLOCK_SKEW_SECONDS])
def test_estimate_never_passes_the_broker(skew_seconds):
    rng = random.Random(1)
    clocks = Clocks(skew_seconds)
    for _ in range(1_000):
        clocks.broker_seconds += rng.randrange(2_048) / 1_024
        if rng.random() < 0.5:
            clocks.fetch(rng.choice([0.0, 0.01, 3.0]))
        assert clocks.lag_seconds >= 0


def test_timestamp_in_the_future_is_not_believed():
    clocks = Clocks(0.0)
    clocks.fetch(-3_600)
    assert clocks.lag_seconds == 0

    clocks.broker_seconds += 60
    assert clocks.lag_seconds == CLOCK_SKEW_SECONDS
