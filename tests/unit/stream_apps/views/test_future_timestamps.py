"""``now()`` follows the brokers' clock, whatever time a record, an earlier epoch or the worker itself claims."""

import random
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from fluvial import Declaration
from fluvial.base.transport.format_header import FORMAT_HEADER
from fluvial.stream_apps.views.messages.epoch_numbers import MAX_AHEAD_MS, era_of, time_of
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.testing.memory import PARTITIONS
from support.dataflows import use_tiny_thresholds
from support.epoch_cluster import BROKER_TIME_MS, Cluster
from support.seeds import split_seeds

MINUTE_MS = 60_000
AHEAD_MS = {"50 minutes": 50 * MINUTE_MS, "microseconds": 999 * BROKER_TIME_MS}
SQL = """
CREATE TABLE beats (device VARCHAR NOT NULL, site VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'site', time = 't');
CREATE MATERIALIZED VIEW latest AS SELECT device, max(t) AS seen FROM beats GROUP BY device;
CREATE MATERIALIZED VIEW v AS SELECT device FROM latest WHERE seen < now() - INTERVAL 30 MINUTE;
"""


class Fleet(Cluster):
    """``seen_ms`` has the last beat of each device. The worker's clock is off by ``worker_ahead_ms``."""

    def __init__(self):
        super().__init__(Declaration.from_sql(SQL))
        self.seen_ms = {}
        self.worker_ahead_ms = 0

    def beat(self, devices, ahead_ms=0, site="north"):
        moment = datetime.fromtimestamp(self.now_ms / 1000, UTC)
        self.seen_ms |= dict.fromkeys(devices, self.now_ms)
        self.now_ms += ahead_ms
        self.publish_events("beats", [{"device": device, "site": site, "t": moment} for device in devices])
        self.now_ms -= ahead_ms

    def settle(self):
        """Run epochs until none is due. Return the devices that are offline."""
        for _ in range(40):
            self.read_logs()
            wall_ms = self.now_ms + self.worker_ahead_ms
            request = Flush(FlushReason.END_OF_RUN, self.now_ms / 1000)
            self._append_copies(self.pacer.list_barriers(self._stages.values(), request, wall_ms - 1000, (), wall_ms))
            self.write_own_marks()
            if not self.list_unread():
                return self.list_offline()
        raise AssertionError("the epochs don't end")

    def list_offline(self):
        return "".join(sorted(row["device"] for row in self._views["v"].list_rows()))

    def restart_worker(self):
        self.pacer = EpochPacer(self.deployment.plans, dict.fromkeys(self.deployment.plans, PARTITIONS))
        for place in self._stages:
            self.restart(place)

    def read_first_format(self, barriers):
        """Process barriers as 0.4 has written them."""
        for part in barriers:
            marks = [
                mark._replace(headers=tuple(header for header in mark.headers if header[0] != FORMAT_HEADER))
                for mark in part.records
            ]
            self._append_copies([replace(part, records=marks)])
        self.read_logs()


@pytest.mark.parametrize("seed", split_seeds(range(4), default=2, unit=0))
def test_devices_go_offline_by_the_real_time(seed, monkeypatch, caplog):
    if seed % 2:  # records then pass as a backlog, before any barrier
        use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    fleet = Fleet()
    for _ in range(4):
        fleet.now_ms += rng.choice([13, 21]) * MINUTE_MS
        for ahead_ms in rng.sample([0, 3_000, -60_000, *AHEAD_MS.values()], 4):
            fleet.beat(rng.choice("abcdefgh") * 8, ahead_ms, rng.choice("wxyz"))
        fleet.read_logs()
        if rng.random() < 0.4:
            fleet.restart_worker()
        offline = sorted(device for device, ms in fleet.seen_ms.items() if ms < fleet.now_ms - 30 * MINUTE_MS)
        assert fleet.settle() == "".join(offline)
        assert max(fleet.finished) <= fleet.now_ms + MAX_AHEAD_MS
    assert "a record of table beats has a timestamp" in caplog.text


@pytest.mark.parametrize(("barrier_format", "offline"), [(1, "ab"), (2, "")])
def test_record_holds_back_later_ones_only_at_the_barriers_of_the_first_format(barrier_format, offline):
    """The barrier comes from a worker that has not seen the record. Old logs must keep their meaning."""
    fleet = Fleet()
    fleet.beat("ab")
    fleet.now_ms += 40 * MINUTE_MS
    fleet.beat("a", AHEAD_MS["50 minutes"])
    fleet.beat("b")
    append_barrier = fleet.read_first_format if barrier_format == 1 else fleet._append_copies
    append_barrier(fleet.prepare_barrier("v"))
    fleet.read_logs()
    assert fleet.list_offline() == offline


@pytest.mark.parametrize("mistake", AHEAD_MS)
def test_clock_that_an_earlier_release_has_moved_ahead_is_set_back(mistake):
    fleet = Fleet()
    fleet.beat("ab")
    fleet.beat("c", AHEAD_MS[mistake])
    fleet.read_logs()
    fleet.read_first_format(fleet.ask_pacer(0.0))
    assert fleet.list_offline() == "abc"

    fleet.restart_worker()
    assert fleet.settle() == ""
    fleet.restart_worker()
    fleet.now_ms += 31 * MINUTE_MS
    fleet.beat("b")
    assert fleet.settle() == "ac"
    assert era_of(max(fleet.finished)) == 1
    for stage in fleet._stages.values():
        components = stage.state()["components"]
        assert components["v"]["clock_ms"] == time_of(max(fleet.finished))


def test_clock_of_a_worker_that_was_ahead_is_set_back_at_most_once_an_hour():
    fleet = Fleet()
    for offline in ("", "a"):
        fleet.beat("a")
        fleet.worker_ahead_ms = 300 * MINUTE_MS
        assert fleet.settle() == "a"
        fleet.worker_ahead_ms = 0
        assert fleet.settle() == offline
    fleet.now_ms += 61 * MINUTE_MS
    fleet.beat("a")
    assert fleet.settle() == ""


def test_worker_whose_clock_is_behind_follows_the_brokers():
    fleet = Fleet()
    fleet.worker_ahead_ms = -300 * MINUTE_MS
    fleet.beat("ab")
    assert fleet.settle() == ""
    fleet.now_ms += 40 * MINUTE_MS
    fleet.beat("a")
    assert fleet.settle() == "b"
    assert era_of(max(fleet.finished)) == 0
