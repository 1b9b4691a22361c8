"""A bounded run ends in time."""

import pytest
from faust.types import TP

from fluvial.base.diagnostics.progress import no_report
from fluvial.base.transport.groups import GroupPosition
from fluvial.services import together
from fluvial.services.together import _count_lag, _wait_for_no_lag


async def test_a_bounded_run_waits_for_records_that_are_still_being_published(monkeypatch):
    monkeypatch.setattr(together, "OWN_POLL_SECONDS", 0)
    monkeypatch.setattr(together, "REPORT_SECONDS", 0)
    shuffled = TP("shuffled", 0)
    ends, processed, polls = {shuffled: 0}, {shuffled: 0}, []

    def positions():
        polls.append(ends[shuffled])
        if polls.count(5) == 2:
            processed[shuffled] = 5
        return [GroupPosition(*shuffled, committed=-1, begin=0, end=ends[shuffled])]

    async def finish():
        ends[shuffled] = 5

    await _wait_for_no_lag(positions, lambda: processed, "worker", no_report, finish)

    assert processed == ends == {shuffled: 5}


async def test_kafka_is_not_asked_again_while_this_process_works_towards_the_known_ends(monkeypatch):
    monkeypatch.setattr(together, "OWN_POLL_SECONDS", 0)
    events = TP("events", 0)
    offsets = iter(range(10))
    requests = []

    def positions():
        requests.append(events)
        return [GroupPosition(*events, committed=-1, begin=0, end=10)]

    await _wait_for_no_lag(positions, lambda: {events: next(offsets, 10)}, "worker", no_report)

    assert len(requests) == 3  # one at the start, and two that confirm the end


@pytest.mark.parametrize(("committed", "own_offset", "lag"), [(7, None, 3), (10, 7, 3), (7, 10, 0), (-1, None, 0)])
def test_records_that_were_deleted_unread_are_lag(committed, own_offset, lag):
    events = TP("events", 0)
    own_offsets = {} if own_offset is None else {events: own_offset}
    assert _count_lag([GroupPosition(*events, committed, begin=10, end=10)], own_offsets) == lag
