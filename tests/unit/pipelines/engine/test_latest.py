"""`Latest()`: the newest event of each key, for any order, batching and restart."""

import random
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial import (
    AlertRule,
    Count,
    Declaration,
    Distinct,
    Increase,
    Last,
    Latest,
    Mean,
    Pipeline,
    Rekey,
    Silence,
    Table,
    Threshold,
    Top,
    Tumbling,
    testing,
)
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.errors import PipelineError
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.comparison import as_table, bits
from fluvial.pipelines.oracle.oracle import Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.replay.drivers.choice import new_driver
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import Deployment, encoded
from support import sql
from support.engine import batch_of, rows_of
from support.logs import FIELDS, FILTERS, UPSTREAM, batchings, cut, logs

Row = dict[str, Any]

FIELDS_OF_READING = {name: Last(name) for name in ("value", "unit", "sequence")}
LATEST = Pipeline(
    "iot.readings", key=("sensor_id", "metric"), window=Latest(), aggregates=FIELDS_OF_READING, table="latest"
)
MINUTE = Pipeline(
    "iot.readings", key=LATEST.key, window=Tumbling(60_000), aggregates={"mean": Mean("value")}, table="minute"
)


@st.composite
def latest_pipelines(draw: st.DrawFn) -> Pipeline:
    is_rekeyed = draw(st.booleans())
    every = {"value": Last("value"), "item": Last("item"), "mean": Mean("sequence"), "b": Count(where=FILTERS[1])}
    return PlannedPipeline(
        source="events",
        event="test.Event",
        event_time="at",
        key=draw(st.sampled_from([("device",), ("device", "channel")])),
        window=Latest(),
        aggregates=draw(st.sampled_from([every, every, ("count",)])),
        where=draw(st.sampled_from(FILTERS)),
        identity=draw(st.sampled_from([("sequence", "value"), ("item",), ()])),
        identity_has_time=draw(st.booleans()),
        upstream=(UPSTREAM,) if is_rekeyed else (),
        table="tested",
    )


def in_bits(rows: Any) -> list[Row]:
    return sorted(
        ({name: bits(value) for name, value in row.items()} for row in rows), key=lambda r: r["source_offset"]
    )


@given(logs(latest_pipelines()), st.data())
def test_engine_and_replay_write_the_rows_of_the_oracle(log: Any, data: st.DataObject) -> None:
    pipeline, upstream = log.pipeline, log.upstream_partitions
    expected = run(pipeline, log.records, upstream_partitions=upstream)
    dead = {record.offset for record in expected.dead}
    records = [record for record in log.records if record.offset not in dead]
    aggregation, rows = Aggregation(pipeline, partition=0, upstream_partitions=upstream), []
    replay = new_driver(ReplayTask(pipeline, WindowRange(0, 5), "unlimited", {}, upstream_partitions=upstream))
    for batch in cut(records, data.draw(batchings(len(records)))):
        assert not len(aggregation.process(batch_of(batch, FIELDS, pipeline)).late.record)
        replay.process(0, batch_of(batch, FIELDS, pipeline))
        if data.draw(st.booleans(), label="publish"):
            rows += rows_of(dirty_rows) if (dirty_rows := aggregation.flush(Flush(FlushReason.END_OF_BACKLOG))) else []
        if data.draw(st.booleans(), label="restart"):
            state = arrays_of(aggregation.state())
            aggregation = Aggregation(pipeline, partition=0, upstream_partitions=upstream)
            aggregation.restore(state)
    rows += rows_of(aggregation.open_rows(aggregation.last_offset))

    assert len({row["source_offset"] for row in rows}) == len(rows)
    assert all(row in in_bits(expected.rows) for row in in_bits(rows))
    table = as_table(pipeline, expected.rows).values()
    assert in_bits(as_table(pipeline, rows).values()) == in_bits(table)
    assert aggregation.windows.counts == {name: getattr(expected.ledger, name) for name in aggregation.windows.counts}
    replayed = as_table(pipeline, rows_of(replay.finish(0).columns)).values()
    assert in_bits(replayed) == in_bits(row for row in table if 0 <= row["window_start"] < 5)


def test_duplicate_does_not_replace_any_of_many_events_with_the_same_time() -> None:
    pipeline = PlannedPipeline(
        "events", "test.Event", "device", Latest(), table="t", event_time="at", identity="sequence"
    )
    aggregation, offset = Aggregation(pipeline, partition=0), 0
    for time in (1, 2):
        events = [dict.fromkeys(FIELDS) | {"device": "a", "at": time, "sequence": n} for n in range(1_000)]
        for batch in (events, events[::-1]):
            aggregation.process(
                batch_of([Record(offset + n, 0, "event", b"a", e) for n, e in enumerate(batch)], FIELDS)
            )
            offset += len(batch)
            state, aggregation = arrays_of(aggregation.state()), Aggregation(pipeline, partition=0)
            aggregation.restore(state)
    assert [row["source_offset"] for row in rows_of(aggregation.open_rows(offset))] == [2_999]
    assert aggregation.windows.counts["duplicates"] == 2_000
    assert len(state["windows.ties"]) == 999


def readings(count: int) -> list[Row]:
    """Return readings with different times in random order, of which some are repeated."""
    generator = random.Random(count)
    events = [
        {
            "sensor_id": f"s{(sensor := generator.randrange(20))}",
            "site": f"site{sensor % 3}",
            "metric": generator.choice(["power", "voltage"]),
            "value": generator.random(),
            "unit": generator.choice(["W", "kW", None]),
            "sequence": number,
            "event_time": 1_000_000 * time,
        }
        for number, time in enumerate(generator.sample(range(-count, count), count))
    ]
    return events + generator.sample(events, count // 10)


@pytest.mark.parametrize("key", [("sensor_id", "metric"), ("site",)])
def test_table_equals_sql(key: tuple[str, ...]) -> None:
    events, names = readings(2_000), ", ".join(key)
    result = testing.run(replace(LATEST, key=key), events)
    expected = sql.query(
        f"SELECT DISTINCT ON ({names}) {names}, event_time AS window_start, value, unit, sequence FROM readings "
        "ORDER BY event_time DESC",
        readings=events,
    )
    assert sql.differences(key, result.rows, expected) == []
    assert not result.late


def test_latest_row_of_another_pipeline() -> None:
    events = sorted(readings(300), key=lambda event: event["event_time"])
    newest = Pipeline(MINUTE, key=LATEST.key, window=Latest(), aggregates={"mean": Last("mean")}, table="newest")
    tables = testing.run(newest, events, until=10**12).tables
    last_minutes = {(row["sensor_id"], row["metric"]): (row["window_start"], row["mean"]) for row in tables["minute"]}
    assert [(row["window_start"], row["mean"]) for row in tables["newest"]] == list(last_minutes.values())


class Partition:
    """One partition of readings in a stage."""

    def __init__(self, events: list[Row], *pipelines: Pipeline, alerts: tuple[AlertRule, ...] = ()) -> None:
        self.deployment = Deployment(Catalog([Declaration(pipelines, alerts=alerts)]))
        values = [value for _, value in encoded(self.deployment, "iot.readings", events)]
        self.log = [PlainRecord(offset, 1 << 60, b"", value, ()) for offset, value in enumerate(values)]
        self.stage = self.new_stage()

    def new_stage(self) -> PartitionStage:
        plan, decoder = self.deployment.plans["iot.readings"], self.deployment.decoder("iot.readings")
        return PartitionStage(plan, 0, decoder, limit=DeadLetterLimit(ratio=1.0, run=100), max_ahead_ms=0)

    def process(self, end: int, log_end: int) -> Any:
        return self.stage.process(columns_of("iot.readings", 0, self.log[self.stage.live_offset : end], end), log_end)

    def restart(self) -> None:
        snapshot, self.stage = self.stage.state(), self.new_stage()
        for component in snapshot["components"].values():
            component["arrays"] = arrays_of(component["arrays"])
        self.stage.restore(snapshot)


def latest_rows(output: Any) -> list[Row]:
    return in_bits(row for pipeline, columns in output.rows if pipeline.name == "latest" for row in rows_of(columns))


def test_backlog_writes_one_row_per_key_at_its_end() -> None:
    events = readings(1_000)
    alone, partition = Partition(events, LATEST), Partition(events, MINUTE, LATEST)
    for end in range(100, len(events), 100):
        assert latest_rows(partition.process(end, len(events))) == []
        if end % 300 == 0:
            partition.restart()
    dirty_rows = latest_rows(partition.stage.flush(Flush(FlushReason.END_OF_RUN)))
    assert len(dirty_rows) == 40
    assert (
        latest_rows(partition.process(len(events), len(events)))
        == dirty_rows
        == latest_rows(alone.process(len(events), 0))
    )
    assert partition.stage.flush(Flush(FlushReason.END_OF_BACKLOG)).rows == []


def test_long_backlog_writes_the_dirty_rows_when_they_are_due() -> None:
    events = readings(1_000)
    partition = Partition(events, LATEST)
    partition.process(500, len(events))

    assert len(latest_rows(partition.stage.flush(Flush(FlushReason.TIMER, 60)))) == 40
    assert latest_rows(partition.stage.flush(Flush(FlushReason.TIMER, 120))) == []


def test_silence_rule_notices_a_key_without_events() -> None:
    first = readings(1)[0]
    events = [first | {"event_time": 0}, first | {"sensor_id": "other", "event_time": 61_000}]
    partition = Partition(events, LATEST, alerts=(AlertRule("silent", "latest", Silence(60_000)),))
    [alert] = partition.process(2, 2).alerts
    assert alert["key"].tolist() == [f"{first['sensor_id']},{first['metric']}".encode()]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"lateness_ms": 5}, "lateness_ms has no effect"),
        ({"early_ms": 5}, "early_ms has no effect"),
        ({"key": ()}, "needs a key field in its partition key"),
        ({"table": Table("latest", LATEST.key, "month")}, "bucket='month' does not fit"),
        ({"table": Table("latest", LATEST.key, None), "window": Tumbling(1_000)}, "bucket=None does not fit"),
        ({"table": Table("latest", LATEST.key, clustering="window_end")}, "window_end is in the table's primary key"),
        ({"aggregates": {"used": Increase("value")}}, "used describes several events"),
        ({"aggregates": {"units": Distinct("unit")}}, "units describes several events"),
        ({"aggregates": {"units": Top("unit", 3)}}, "units describes several events"),
        ({"source": MINUTE, "aggregates": {"mean": Mean("mean")}}, "mean merges several rows"),
    ],
)
def test_declaration_without_a_meaning_is_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(PipelineError, match=message):
        Catalog([Declaration(replace(LATEST, **changes))])


@pytest.mark.parametrize(
    "reader",
    [
        Declaration(Pipeline(LATEST, key="metric", window=Tumbling(60_000), table="reader")),
        Declaration(LATEST, alerts=AlertRule("hot", "latest", Threshold(above=1), "value")),
        Declaration(
            Pipeline(
                "copies",
                key="metric",
                window=Tumbling(60_000),
                table="reader",
                upstream=Rekey(LATEST, "copies", "test.Copy", ("metric", "window_start"), "metric"),
            )
        ),
    ],
)
def test_readers_of_final_rows_are_rejected(reader: Declaration) -> None:
    with pytest.raises(PipelineError, match="reads final rows, but those of latest never are"):
        Catalog([reader])
