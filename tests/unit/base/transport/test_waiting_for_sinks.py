"""Waiting for the sink ends with the records that were there at first, or when the patience ends."""

import pytest

from fluvial.base.transport import groups
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.groups import GroupPosition, GroupProgress, Patience
from fluvial.settings import Clients, KafkaSettings


@pytest.mark.parametrize(
    ("committed", "patience", "lags"),
    [
        ([-1, 4, 4, 4, 10], Patience(), []),
        ([0, 1, 2, 10], Patience(total_seconds=2), [8]),
        ([0, 1, 1, 2, 2, 10], Patience(stalled_seconds=2), []),
        ([0, 1, 1, 1, 10], Patience(stalled_seconds=2), [9]),
        ([0, 10], Patience(stalled_seconds=0), [10]),
    ],
)
async def test_waiting_ends(monkeypatch, committed, patience, lags):
    """The topic has ten records at first. Each poll takes a second, and finds five more."""
    polls = []

    def read_positions(*_):
        polls.append(GroupPosition("rows", 0, committed[len(polls)], 0, 10 + 5 * len(polls)))
        return polls[-1:]

    monkeypatch.setattr(KafkaAdmin, "connect", lambda *_: None)
    monkeypatch.setattr(GroupProgress, "positions", read_positions)
    kafka = KafkaSettings().with_clients(Clients(clock=lambda: len(polls)))
    monkeypatch.setattr(groups, "POLL_SECONDS", 0)
    behind = await GroupProgress(kafka).wait_for_sink("sinks", ["rows"], patience)
    assert [position.lag for position in behind] == lags
