"""The ledger of a partition's stage: it adds up at any offset, also for a pipeline that was added later."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas, load_schema
from fluvial.base.formats.columnar.columns import repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.worker.stage import PartitionStage
from support.shipped import SENSOR_HOUR, SENSOR_MINUTE

SCHEMA = load_schema("fluvial.iot.SensorReading")
MINUTE = 60_000


def stage_of(*pipelines: PlannedPipeline) -> PartitionStage:
    decoder = Decoder(SCHEMA, StaticSchemas({1: SCHEMA}))
    limit = DeadLetterLimit(ratio=1.0, run=1_000)
    return PartitionStage(plan_topics(pipelines)["iot.readings"], 0, decoder, limit=limit, max_ahead_ms=0)


def records(offsets: Sequence[int]) -> RecordColumns:
    """Return one reading per minute; every seventh record is not Avro, every fifth is three hours older.

    All records use the first byte, the zero of the Avro frame, as their header section.
    """
    writer, values = DatumWriter(SCHEMA, 1), []
    for i in offsets:
        at = 10**11 + i * MINUTE - (180 * MINUTE if i % 5 == 0 else 0)
        event = {
            "sensor_id": "s",
            "site": "",
            "metric": "t",
            "event_time": at,
            "value": 1.0,
            "unit": None,
            "sequence": i,
        }
        values.append(b"bad" if i % 7 == 3 else writer.write(event))
    n = len(values)
    return RecordColumns(
        "iot.readings", 0, np.array(offsets), np.full(n, 10**12), repeat_text("s", n), spans_from_strings(values),
        np.zeros(n, np.int64), offsets[-1] + 1,
    )  # fmt: skip


def snapshot_of(stage: PartitionStage) -> dict[str, Any]:
    snapshot = stage.state(stage.snapshot_buffer())
    for part in snapshot["components"].values():
        part["arrays"] = arrays_of(part["arrays"])
    return snapshot


def adds_up(account: dict[str, int]) -> bool:
    fates = ("ticks", "aggregated", "duplicates", "late", "dead_lettered")
    return account["records"] == sum(account[f] for f in fates)


def test_added_pipeline_has_its_own_ledger() -> None:
    before = stage_of(SENSOR_MINUTE)
    before.process(records(range(300)))
    stage = stage_of(SENSOR_MINUTE, SENSOR_HOUR)
    assert stage.restore(snapshot_of(before)) == [SENSOR_HOUR.name]
    assert stage.next_offset == 0
    letters = stage.catch_up(records(range(120))).dead
    assert letters == []  # they are already in the topic
    ledgers = stage.ledger()
    assert [ledgers[n]["covered"] for n in (SENSOR_MINUTE.name, SENSOR_HOUR.name)] == [300, 120]
    assert [ledgers[n]["records"] for n in (SENSOR_MINUTE.name, SENSOR_HOUR.name)] == [300, 120]
    assert ledgers[SENSOR_HOUR.name]["dead_lettered"] == 17
    assert all(map(adds_up, ledgers.values()))
    stage.process(records(range(300, 350)))
    assert [ledger["covered"] for ledger in stage.ledger().values()] == [350, 120]
    stage.catch_up(records(range(120, 400)))
    assert not stage.is_catching_up
    stage.process(records(range(350, 400)))
    both = stage_of(SENSOR_MINUTE, SENSOR_HOUR)
    both.process(records(range(400)))
    assert stage.ledger() == both.ledger()


def test_checkpoint_without_counts_per_pipeline_is_restored() -> None:
    old = stage_of(SENSOR_MINUTE)
    old.process(records(range(50)))
    snapshot = snapshot_of(old)
    for part in snapshot["components"].values():
        del part["records"], part["dead_lettered"]
    stage = stage_of(SENSOR_MINUTE)
    stage.restore(snapshot)
    assert stage.ledger() == old.ledger()
