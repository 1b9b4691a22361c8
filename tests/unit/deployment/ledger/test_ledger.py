"""`fluvial ledger` while a worker is running."""

from collections.abc import Iterable
from typing import Any

import pytest

from fluvial.base.transport.groups import GroupPosition
from fluvial.deployment.ledger import balance as ledger
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId
from support.running_sink import CATALOG


class LiveLog:
    """A log that grows by one record with every read, and a worker without lag."""

    end = 100

    def positions(self, group: str, topics: Iterable[str]) -> list[GroupPosition]:
        self.end += 1
        return [GroupPosition(t, 0, self.end, 0, self.end) for t in topics]

    def ledgers(self, places: Iterable[StateId]) -> dict[StateId, tuple[int, dict[str, dict[str, int]]]]:
        self.end += 1
        counts = {"records": self.end, "ticks": 0, "aggregated": self.end, "duplicates": 0}
        return {place: (self.end, {"one": {**counts, "dead_lettered": 0}}) for place in places}


def test_ledger_never_covers_more_than_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    log = LiveLog()

    def one_partition_each(kafka: Any, topics: set[str]) -> dict[str, int]:
        return dict.fromkeys(topics, 1)

    monkeypatch.setattr(ledger, "partition_counts", one_partition_each)
    monkeypatch.setattr(ledger, "GroupProgress", lambda kafka: log)
    monkeypatch.setattr(ledger, "CheckpointStore", lambda *_: log)
    monkeypatch.setattr(ledger, "read_deployed_catalog", lambda settings, catalog: catalog)
    lines = ledger.read_ledger(Settings(), CATALOG)
    assert lines
    assert all(line.end >= line.covered for line in lines)


def test_counts_of_earlier_releases_add_up() -> None:
    counts = {"records": 9, "ticks": 1, "aggregated": 4, "duplicates": 1, "late": 2, "dead_lettered": 1, "repaired": 2}
    line = ledger.LedgerLine.from_checkpoint(StateId("t", 0, 0), "minutes", counts, covered=9, end=9)
    assert (line.marks, line.filtered, line.adds_up) == (1, 2, True)
