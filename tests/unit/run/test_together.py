"""In one process, the sink leaves the processors to a worker that is behind."""

from types import SimpleNamespace

import pytest
from faust.types import TP

from fluvial.declare.graph import Catalog
from fluvial.run.together import BACKFILL_RECORDS, _should_collect
from fluvial.stream_apps.shipped import DECLARATION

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
