"""Replays and erasures while running services repair late events.

A replay's rows replace all earlier ones, and lie above the tombstones of earlier erasures. Each test pauses one command at the
step at which the others could make it lose an event or restore an erased one.
"""

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.operations.erase import Erasure
from fluvial.operations.erase import run as erasure_run
from fluvial.pipelines.replay.writing import RowWriter
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import ReplayRecords
from support.commands import Commands, environment
from support.deployment import BASE, MINUTE, Deployment, deployment, reading_record
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration


class FirstMinute:
    """The first minute of all sensors, which is closed, so that each further reading needs a repair."""

    def __init__(self, deployed: Deployment, session) -> None:
        self.deployed = deployed
        self.session = session
        self._sequences = itertools.count(1)

    def publish(self, sensor: str, start: int = BASE) -> None:
        sequence = next(self._sequences)
        self.deployed.publish([reading_record(sensor, start + sequence, 1.0, sequence, 0)])

    def close(self, *sensors: str) -> None:
        """Give new sensors a final row of one reading."""
        for sensor in sensors:
            self.publish(sensor)
            self.publish(sensor, BASE + 5 * MINUTE)
        until(lambda: all(self.count(sensor) == 1 for sensor in sensors), 120, "the minute is final")

    def repair(self, sensor: str) -> None:
        """Publish a late reading, and wait until the worker has added it to the row."""
        before = self.count(sensor)
        self.publish(sensor)
        until(lambda: self.count(sensor) != before, 120, f"the row of {sensor} is repaired")

    def count(self, sensor: str) -> int | None:
        rows = self.session.execute(f"SELECT sensor_id, window_start, final, count FROM {self.deployed.minute.name}")
        counts = {(name, ms_from_datetime(start)): count for name, start, is_final, count in rows if is_final}
        return counts.get((sensor, BASE))

    def replay(self) -> None:
        self.deployed.replay(BASE, BASE + MINUTE)

    def erase(self, sensor: str) -> None:
        erasure = Erasure(self.deployed.settings, self.deployed.catalog, "sensor_id", sensor)
        assert erasure.find()
        erasure.erase()


@pytest.fixture(scope="module")
def minute(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FirstMinute]:
    folder = tmp_path_factory.mktemp("concurrent")
    with deployment(cluster_settings, folder) as both:
        deployed = replace(both, settings=configured(both.settings, worker={"pipelines": both.minute.name}))
        cassandra = deployed.settings.cassandra
        with (
            Commands(environment(deployed.settings), folder).started("run") as services,
            connected(cassandra, "read", keyspace=cassandra.keyspace) as session,
        ):
            yield FirstMinute(deployed, session)
            assert services.poll() is None


def run_before(monkeypatch: pytest.MonkeyPatch, owner: object, step: str, action: Callable[[], None]) -> None:
    """Let the next call of a function wait for an action, which runs in a thread because it needs an event loop of its own."""
    original = getattr(owner, step)

    def wait_and_call(*arguments, **options):
        monkeypatch.setattr(owner, step, original)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(action).result()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, step, wait_and_call)


@pytest.mark.extended
def test_replay_includes_what_was_repaired_before_it_had_its_generation(minute, monkeypatch):
    minute.close("before")
    run_before(monkeypatch, ReplayRecords, "allocate", lambda: minute.repair("before"))

    minute.replay()

    assert minute.count("before") == 2
    [replay, *_] = ReplayRecords(minute.session, minute.session.keyspace).of(minute.deployed.minute.name)
    assert replay.ends[0] >= 3


@pytest.mark.extended
def test_replay_undoes_neither_a_repair_nor_an_erasure_that_overtakes_it(minute, monkeypatch):
    def repair_and_erase():
        minute.publish("erased")  # its repair runs during the erasure
        minute.erase("erased")
        minute.repair("repaired")

    minute.close("repaired", "erased")
    # The rows are missing, so that the replay writes them.
    minute.deployed.execute(f"TRUNCATE {minute.deployed.minute.name}")
    run_before(monkeypatch, RowWriter, "write", repair_and_erase)

    minute.replay()

    assert (minute.count("repaired"), minute.count("erased")) == (2, None)


@pytest.mark.extended
def test_replay_in_the_middle_of_an_erasure_restores_nothing(minute, monkeypatch):
    minute.close("halfway")
    run_before(monkeypatch, erasure_run, "store_erased", minute.replay)

    minute.erase("halfway")

    assert minute.count("halfway") is None


@pytest.mark.extended
def test_repair_in_the_generation_of_a_new_replay_leaves_out_what_was_just_erased(minute):
    minute.close("returning")
    minute.repair("returning")  # the worker has now read the list of erased records
    minute.erase("returning")
    minute.replay()

    minute.repair("returning")

    assert minute.count("returning") == 1
