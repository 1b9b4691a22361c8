"""`fluvial ledger` while a worker is running."""

from collections.abc import Iterable
from types import SimpleNamespace

import pytest

from fluvial.deployment.ledger import balance
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from support.running_sink import CATALOG


class LiveLog:
    """A log that grows by one record with every read, and a worker without lag."""

    end = 100

    def end_offsets(self, partitions: Iterable[tuple[str, int]]) -> dict[tuple[str, int], int]:
        self.end += 1
        return dict.fromkeys(partitions, self.end)

    def poll(self) -> dict[StateId, Manifest]:
        self.end += 1
        counts = {"records": self.end, "ticks": 0, "aggregated": self.end, "duplicates": 0, "dead_lettered": 0}
        return {StateId("t", 0, 0): Manifest(self.end, {"ledger": {"one": counts}}, {})}


def test_ledger_never_covers_more_than_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    log = LiveLog()
    monkeypatch.setattr(balance, "KafkaAdmin", SimpleNamespace(connect=lambda _: log))
    monkeypatch.setattr(balance, "follow_checkpoints", lambda *_: log)
    monkeypatch.setattr(balance, "read_deployed_catalog", lambda settings, catalog: catalog)
    lines = balance.read_ledger(Settings(), CATALOG)
    assert lines
    assert all(line.end >= line.covered for line in lines)


def test_counts_of_earlier_releases_add_up() -> None:
    counts = {"records": 9, "ticks": 1, "aggregated": 4, "duplicates": 1, "late": 2, "dead_lettered": 1, "repaired": 2}
    [line] = balance.list_ledger_lines({StateId("t", 0, 0): Manifest(9, {"ledger": {"minutes": counts}}, {})}, {})
    assert (line.marks, line.filtered, line.adds_up) == (1, 2, True)
