"""What a router publishes at once in a backlog, and what a round of live records costs."""

import asyncio
from itertools import count
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from fluvial.base.formats.division import Division
from fluvial.base.formats.packs import Pack
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.settings import Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.forwarded_marks import ForwardedMark
from fluvial.stream_apps.views.routing import merging, router

RECORDS = 30


@pytest.fixture
def route(monkeypatch):
    monkeypatch.setattr(router, "KafkaAdmin", Mock())
    declaration = Declaration.from_sql("CREATE TABLE t (k VARCHAR PRIMARY KEY);")
    catalog = Catalog([declaration]).with_division(Division(1, 1))
    history = Mock(router_generation=0, origin_id="")
    return router.Route(Settings(), Mock(), catalog.tables["t"], catalog.schema_of("t"), history, Mock())


@pytest.fixture
def collect_round(route, monkeypatch):
    """Return a function that collects the first round of a merge, which ten records leave at a time."""
    monkeypatch.setattr(merging, "ROUND_RECORDS", 9)
    monkeypatch.setattr(router, "MAX_ROUND_SECONDS", 600)
    monkeypatch.setattr(router.Router, "_read_ends", lambda _: [RECORDS])
    merge = merging.RecordMerge("t", [0])
    merge.add(columns_of("t", 0, [PlainRecord(offset, offset, b"k", b"v") for offset in range(RECORDS)], RECORDS))

    def collect(*early_marks):
        running = router.Router(route, AsyncMock())
        running._marks.extend(early_marks)
        running._marks.note_ends([15])
        return asyncio.run(running._collect_round(Mock(merge=merge, fill=AsyncMock())))

    return collect


def list_backlogs(packs):
    return [Pack.decode(pack.value).unrouted for pack in packs]


def test_backlog_leaves_together_and_lasts_until_the_last_pack(collect_round):
    assert list_backlogs(collect_round()) == [20, 10, 0]


@pytest.mark.parametrize("limit", ["TASK_ROUND_BYTES", "MAX_ROUND_BYTES", "MAX_ROUND_SECONDS"])
def test_round_ends_at_each_limit(collect_round, monkeypatch, limit):
    monkeypatch.setattr(router, limit, 0)
    assert list_backlogs(collect_round()) == [20]


def test_due_mark_ends_the_round(collect_round):
    mark = ProducerRecord(b"mark", None, partition=0)
    *packs, last_record = collect_round(ForwardedMark(0, [mark]))
    assert list_backlogs(packs) == [20, 10]
    assert last_record is mark


class LiveRouter(router.Router):
    """Its topic gets one record before each fetch, which may be followed by a mark."""

    def __init__(self, route, *, has_marks):
        super().__init__(route, AsyncMock())
        self._packer.next_offsets = np.zeros(1, np.int64)
        self._has_marks = has_marks
        self._reader = Mock(merge=merging.RecordMerge("t", [0]), fetch=self._fetch, fill=AsyncMock())
        self._read_ends = Mock(side_effect=lambda: self._reader.merge.fetched_offsets)

    async def _fetch(self, *_):
        [offset] = self._reader.merge.fetched_offsets
        self._reader.merge.add(columns_of("t", 0, [PlainRecord(offset, offset, b"k", b"v")], offset + 1))
        if self._has_marks:
            self._marks.extend([ForwardedMark(offset, [ProducerRecord(b"mark", None, partition=0)])])
        return True

    async def run_round(self):
        await self._run_round(self._reader)


@pytest.mark.parametrize("has_marks", [False, True])
async def test_live_round_asks_for_the_ends_once(route, has_marks):
    live = LiveRouter(route, has_marks=has_marks)
    await live.run_round()
    assert live.position == [1]
    assert live._read_ends.call_count == 1


@pytest.mark.parametrize("ending", ["spare time", "barrier"])
async def test_busy_router_rests_after_a_mark(route, ending, monkeypatch):
    monkeypatch.setattr(router, "ROUND_SECONDS", 0.001)
    monkeypatch.setattr(router, "BUSY_REST_SECONDS", 600)
    live = LiveRouter(route, has_marks=True)
    questions = count(1)

    def has_spare_time():
        is_third_question = next(questions) == 3
        if is_third_question and ending == "barrier":
            live.is_urgent.set()
        return is_third_question and ending == "spare time"

    live.has_spare_time = has_spare_time
    await live.run_round()
    assert next(questions) == 4


async def test_busy_router_does_not_rest_before_a_mark(route, monkeypatch):
    monkeypatch.setattr(router, "BUSY_REST_SECONDS", 600)
    live = LiveRouter(route, has_marks=False)
    live.has_spare_time = lambda: False
    await live.run_round()
    assert live.position == [1]
