"""In one process, the sink leaves the processors to a worker that is behind, and a bounded run ends in time."""

from types import SimpleNamespace

import pytest
from faust.types import TP

from fluvial import Declaration
from fluvial.base.diagnostics.progress import no_report
from fluvial.base.transport.groups import GroupPosition
from fluvial.pipelines.shipped import DECLARATION, SENSOR_MINUTE
from fluvial.services import together
from fluvial.services.together import (
    BACKFILL_RECORDS,
    _count_lag,
    _is_correcting_alerts,
    _should_collect,
    _wait_for_no_lag,
)
from fluvial.stream_apps.plan.graph import Catalog
from support.repairs import SteppedWorker

PIPELINES = {pipeline.result_topic: pipeline for pipeline in Catalog((DECLARATION,)).engine.pipelines}


@pytest.mark.parametrize(
    ("unread", "is_behind", "collected"),
    [
        (BACKFILL_RECORDS // 2 - 1, False, []),
        (0, True, ["sensor_latest"]),
        (BACKFILL_RECORDS // 2, False, ["sensor_hour", "sensor_latest", "sensor_minute", "site_day"]),
    ],
)
def test_rows_are_collected_only_while_the_worker_is_behind(unread, is_behind, collected):
    stages = {TP("iot.readings", partition): SimpleNamespace(unread_offsets=unread) for partition in range(2)}
    worker = SimpleNamespace(stages=stages, path=SimpleNamespace(is_behind=is_behind))

    topics = [topic for topic in (*PIPELINES, "fluvial.alerts") if _should_collect(worker, PIPELINES, topic)]

    assert sorted(PIPELINES[topic].name for topic in topics) == collected


async def test_a_bounded_run_waits_for_copies_that_are_still_being_published(monkeypatch):
    monkeypatch.setattr(together, "OWN_POLL_SECONDS", 0)
    monkeypatch.setattr(together, "REPORT_SECONDS", 0)
    copies = TP("copies", 0)
    ends, processed, polls = {copies: 0}, {copies: 0}, []

    def positions():
        polls.append(ends[copies])
        if polls.count(5) == 2:
            processed[copies] = 5
        return [GroupPosition(*copies, committed=-1, begin=0, end=ends[copies])]

    async def finish():
        ends[copies] = 5

    await _wait_for_no_lag(positions, lambda: processed, "worker", no_report, finish)

    assert processed == ends == {copies: 5}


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


def test_pending_repairs_do_not_keep_the_sink_from_collecting_rows():
    worker = SteppedWorker(Declaration((SENSOR_MINUTE,)))
    reading = {"sensor_id": "a", "site": "", "metric": "m", "value": 1.0}
    worker.send([reading | {"event_time": time} for time in (0, 600_000, 1)])

    assert worker.ledger("sensor_minute")["repair_pending"] == 1
    assert not _is_correcting_alerts(worker)


@pytest.mark.parametrize(("committed", "own_offset", "lag"), [(7, None, 3), (10, 7, 3), (7, 10, 0), (-1, None, 0)])
def test_records_that_were_deleted_unread_are_lag(committed, own_offset, lag):
    events = TP("events", 0)
    own_offsets = {} if own_offset is None else {events: own_offset}
    assert _count_lag([GroupPosition(*events, committed, begin=10, end=10)], own_offsets) == lag
