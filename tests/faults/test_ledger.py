"""A short version of `make ledger`, which uses a million events and also kills the broker."""

from pathlib import Path

import pytest

from fluvial.settings import KafkaSettings, RegistrySettings, Settings
from support.servers import absent_cassandra
from support.trials.devices import DeviceTrial
from support.trials.report import SEED

pytestmark = [
    pytest.mark.extended,
    pytest.mark.integration,
    pytest.mark.faults,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


def test_acknowledged_events_are_in_the_log_and_counted_once(
    kafka: KafkaSettings, registry: RegistrySettings, tmp_path: Path
) -> None:
    with absent_cassandra() as cassandra:
        settings = Settings(kafka=kafka, registry=registry, cassandra=cassandra)
        outcome = DeviceTrial(SEED, settings, tmp_path, events=10_000, devices=2, kills=1, cuts=4).run()
    assert outcome.violations == []
    assert len(outcome.faults) == 6
