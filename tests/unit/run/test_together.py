"""In one process, the sink leaves the processors to a worker that is behind, and a bounded run ends in time."""

from types import SimpleNamespace

import pytest
from faust.types import TP

from fluvial.diagnostics.progress import no_report
from fluvial.plan.graph import Catalog
from fluvial.run.together import BACKFILL_RECORDS, _should_collect, _wait_for_no_lag
from fluvial.stream_apps.shipped import DECLARATION
from fluvial.transport.groups import GroupPosition

PIPELINES = {pipeline.result_topic: pipeline for pipeline in Catalog((DECLARATION,)).pipelines}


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
    worker = SimpleNamespace(stages=stages, is_behind=is_behind)

    topics = [topic for topic in (*PIPELINES, "fluvial.alerts") if _should_collect(worker, PIPELINES, topic)]

    assert sorted(PIPELINES[topic].name for topic in topics) == collected


async def test_a_bounded_run_waits_for_copies_that_are_still_being_published():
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
