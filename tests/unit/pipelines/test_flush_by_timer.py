"""Events that no later one brings into a row get one after the early interval, with the values that the log prescribes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial import Declaration
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.comparison import bits
from fluvial.pipelines.oracle.oracle import run
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from support.engine import batch_of, rows_of
from support.logs import FIELDS, WINDOWS, batchings, cut, logs, pipelines, pipelines_with_named_aggregates
from support.shipped import SENSOR_HOUR, SENSOR_MINUTE, SITE_DAY
from support.stages import Stages, fetch, tick

TOPIC = "iot.readings"
START = 1_767_225_600_000
STAGES = Stages(Declaration((SENSOR_MINUTE, SENSOR_HOUR, SITE_DAY)))


def readings(*seconds):
    events = [
        {"sensor_id": "s", "metric": "m", "site": "x", "event_time": START + 1000 * at, "value": float(at)}
        for at in seconds
    ]
    return STAGES.log_of(TOPIC, events)


def running_stage():
    """Return a stage that has processed the tick at offset 0 and was flushed at second 0."""
    stage = STAGES.new(TOPIC)
    stage.process(fetch(stage, [tick(START)]))
    assert stage.flush(Flush(FlushReason.TIMER, 0.0)).rows == []
    return stage


def counts(output):
    return [(pipeline.name, row["count"]) for pipeline, columns in output.rows for row in rows_of(columns)]


def test_last_readings_of_a_sensor_get_one_row_in_each_table_after_its_early_interval():
    stage = running_stage()
    assert stage.process(fetch(stage, [tick(START), *readings(0, 6, 12)], 1)).rows == []

    published = {
        second: rows for second in range(1, 8_000) if (rows := counts(stage.flush(Flush(FlushReason.TIMER, second))))
    }

    assert published == {21: [("sensor_minute", 3)], 301: [("sensor_hour", 3)], 3_601: [("site_day", 3)]}


def test_steady_sensor_gets_no_additional_rows_while_its_events_cause_them():
    stage, log = running_stage(), [tick(START), *readings(*range(59))]
    for second in range(1, 60):
        stage.process(fetch(stage, log, second, second + 1))
        assert stage.flush(Flush(FlushReason.TIMER, second)).rows == []


def test_window_in_the_place_of_a_closed_one_with_the_same_count_is_not_overlooked():
    stage, log = running_stage(), [tick(START), *readings(0), tick(START + 120_000, b"s"), *readings(120)]
    stage.process(fetch(stage, log, 1, 2))
    assert counts(stage.flush(Flush(FlushReason.TIMER, 30))) == [("sensor_minute", 1)]
    stage.process(fetch(stage, log, 2))

    assert counts(stage.flush(Flush(FlushReason.TIMER, 60))) == [("sensor_minute", 1)]


def test_open_windows_are_published_at_once_after_a_restart():
    stage = running_stage()
    stage.process(fetch(stage, [tick(START), *readings(0, 6)], 1))

    restarted = STAGES.restart(stage)

    assert counts(restarted.flush(Flush(FlushReason.TIMER, 0))) == [
        ("sensor_minute", 2),
        ("sensor_hour", 2),
        ("site_day", 2),
    ]
    assert restarted.flush(Flush(FlushReason.TIMER, 10_000)).rows == []


@pytest.mark.trial
@pytest.mark.parametrize("window", sorted(WINDOWS.keys() - {"latest"}))
@given(data=st.data())
def test_flushed_rows_are_those_of_the_log_up_to_their_offset_and_change_no_other_row(window, data):
    declared = pipelines(WINDOWS[window]) | pipelines_with_named_aggregates(WINDOWS[window])
    log = data.draw(logs(declared.filter(lambda pipeline: pipeline.early_ms)))
    pipeline, upstream = log.pipeline, log.upstream_partitions
    dead = {record.offset for record in run(pipeline, log.records, upstream_partitions=upstream).dead}
    records = [record for record in log.records if record.offset not in dead]
    aggregation, undisturbed = (Aggregation(pipeline, partition=0, upstream_partitions=upstream) for _ in range(2))
    table, done = {}, []
    for number, batch in enumerate(filter(None, cut(records, data.draw(batchings(len(records)))))):
        aggregated = aggregation.process(batch_of(batch, FIELDS, pipeline))
        rows = rows_of(aggregated.columns)
        assert repr(rows) == repr(rows_of(undisturbed.process(batch_of(batch, FIELDS, pipeline)).columns))
        flushed_rows = (
            rows_of(columns) if (columns := aggregation.flush(Flush(FlushReason.TIMER, number * 1e9))) else []
        )
        done += batch
        expected = run(pipeline, done, upstream_partitions=upstream, exhausted=True).rows
        assert set(map(exactly, flushed_rows)) <= set(map(exactly, expected))
        for row in rows_of(aggregated.deleted) if aggregated.deleted else ():
            table.pop(window_of(pipeline, row), None)
        table |= {window_of(pipeline, row): row.get("count") for row in (*rows, *flushed_rows)}
        assert table == {window_of(pipeline, row): row.get("count") for row in expected}


def window_of(pipeline, row):
    return (*(row[name] for name in pipeline.key), row["window_start"])


def exactly(row):
    return repr(sorted((name, bits(value)) for name, value in row.items()))
