"""What a router publishes at once in a backlog."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from fluvial.declare.declaration import Declaration
from fluvial.formats.division import Division
from fluvial.formats.packs import Pack
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.views.messages.forwarded_marks import ForwardedMark
from fluvial.stream_apps.views.routing import merging, router
from fluvial.transport.messages import PlainRecord, columns_of
from fluvial.transport.publisher import ProducerRecord

RECORDS = 30


@pytest.fixture
def collect_round(monkeypatch):
    """Return a function that collects the first round of a merge, which ten records leave at a time."""
    monkeypatch.setattr(merging, "ROUND_RECORDS", 9)
    monkeypatch.setattr(router, "KafkaAdmin", Mock())
    monkeypatch.setattr(router, "MAX_ROUND_SECONDS", 600)
    monkeypatch.setattr(router.Router, "_read_ends", lambda _: [RECORDS])
    declaration = Declaration.from_sql("CREATE TABLE t (k VARCHAR PRIMARY KEY);")
    catalog = Catalog([declaration]).with_division(Division(1, 1))
    history = Mock(router_generation=0, origin_id="")
    route = router.Route(Settings(), Mock(), catalog.tables["t"], catalog.schema_of("t"), history, Mock())
    merge = merging.Merge("t", [0])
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
