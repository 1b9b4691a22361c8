"""A backlog publishes no early rows. At its end, the table is at least as new as if it had published all."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial import Declaration
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.comparison import bits
from fluvial.pipelines.oracle.oracle import run
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from support.engine import batch_of, rows_of
from support.logs import FIELDS, WINDOWS, batchings, cut, logs, pipelines, pipelines_with_named_aggregates
from support.shipped import SENSOR_HOUR, SENSOR_MINUTE
from support.stages import Stages, fetch

TOPIC = "iot.readings"
START = 1_767_225_600_000
STAGES = Stages(Declaration((SENSOR_MINUTE, SENSOR_HOUR)))


def readings(sensor, seconds):
    return [
        {"sensor_id": sensor, "metric": "m", "site": "x", "event_time": START + 1000 * at, "value": 1.0}
        for at in seconds
    ]


def summary(output):
    return [
        (pipeline.name, row["sensor_id"], (row["window_start"] - START) // 1000, row["count"], bool(row["final"]))
        for pipeline, columns in output.rows
        for row in rows_of(columns)
    ]


@pytest.mark.parametrize("restart", [STAGES.restart, lambda stage: stage], ids=["restart", "running"])
def test_backlog_publishes_final_rows_and_at_its_end_the_open_windows(restart):
    log = STAGES.log_of(TOPIC, readings("silent", range(0, 330, 10)) + readings("other", [330]))
    stage, backlog_rows = STAGES.new(TOPIC), []
    for offset in range(len(log) - 1):
        backlog_rows += summary(stage.process(fetch(stage, log, offset, offset + 1), len(log)))
    stage = restart(stage)

    assert backlog_rows == [("sensor_minute", "silent", start, 6, True) for start in (0, 60, 120, 180)]
    assert [counts["holds_rows"] for counts in stage.ledger().values()] == [1, 1]
    assert summary(stage.process(fetch(stage, log, len(log) - 1), len(log))) == [
        ("sensor_minute", "silent", 240, 6, False),
        ("sensor_minute", "silent", 300, 3, False),
        ("sensor_hour", "silent", 0, 33, False),
    ]
    assert not any("holds_rows" in counts for counts in stage.ledger().values())


def test_bounded_run_does_not_repeat_the_rows_of_the_end_of_a_backlog():
    log = STAGES.log_of(TOPIC, readings("silent", range(0, 330, 10)) + readings("other", [330, 331]))
    stage = STAGES.new(TOPIC)
    stage.process(fetch(stage, log, 0, len(log) - 2), len(log) - 1)
    assert len(summary(stage.process(fetch(stage, log, len(log) - 2, len(log) - 1), len(log) - 1))) == 3
    assert summary(stage.flush(Flush(FlushReason.END_OF_RUN))) == [
        ("sensor_minute", "other", 300, 1, False),
        ("sensor_hour", "other", 0, 1, False),
    ]
    stage.process(fetch(stage, log, len(log) - 1), len(log))
    assert len(summary(stage.flush(Flush(FlushReason.END_OF_RUN)))) == 5


@given(window=st.sampled_from(sorted(WINDOWS.keys() - {"session", "latest"})), data=st.data())
def test_backlog_changes_no_final_row_and_loses_no_early_one(window, data):
    declared = pipelines(WINDOWS[window]) | pipelines_with_named_aggregates(WINDOWS[window])
    log = data.draw(logs(declared.filter(lambda pipeline: pipeline.early_ms)))
    pipeline, upstream = log.pipeline, log.upstream_partitions
    expected = run(pipeline, log.records, upstream_partitions=upstream)
    records = [record for record in log.records if record.offset not in {dead.offset for dead in expected.dead}]
    aggregation, table = Aggregation(pipeline, partition=0, upstream_partitions=upstream), {}
    for batch in filter(None, cut(records, data.draw(batchings(len(records))))):
        rows = rows_of(aggregation.process_backlog(batch_of(batch, FIELDS, pipeline)).columns)
        assert all(row["final"] for row in rows)
        table |= by_window(pipeline, rows)
        if data.draw(st.booleans(), label="restart"):
            state = arrays_of(aggregation.state())
            aggregation = Aggregation(pipeline, partition=0, upstream_partitions=upstream)
            aggregation.restore(state)
    table |= by_window(
        pipeline, rows_of(dirty_rows) if (dirty_rows := aggregation.flush(Flush(FlushReason.END_OF_BACKLOG))) else []
    )

    newest = by_window(pipeline, run(pipeline, records, upstream_partitions=upstream, exhausted=True).rows)
    assert table == {window: newest[window] for window in by_window(pipeline, expected.rows)}
    assert aggregation.flush(Flush(FlushReason.END_OF_BACKLOG)) is None


def by_window(pipeline, rows):
    return {
        (*(row[name] for name in pipeline.key), row["window_start"]): {name: bits(v) for name, v in row.items()}
        for row in rows
    }
