"""A replay from archive files produces the same rows as one from the topic, bit for bit."""

import random
import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluvial.base.archive.reader import archived_bounds, archived_files, read_archive
from fluvial.base.archive.writer import PartitionWriter
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas, load_schema
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import all_headers, parse, readable, walk
from fluvial.base.transport.erased import NOTHING_ERASED
from fluvial.base.transport.fetch import FetchedBatch, batch_of
from fluvial.pipelines.replay.events import PartitionReader
from fluvial.pipelines.replay.groups import new_drivers
from fluvial.pipelines.replay.passes import LogPasses, ReadBatches
from fluvial.pipelines.replay.plan import (
    ReplayPlan,
    ReplayRequest,
    earliest_timestamp,
    pipeline_and_topic,
    plan_replay,
)
from fluvial.pipelines.replay.ranges import Lateness, overlapping_windows
from fluvial.pipelines.replay.resuming import new_run
from fluvial.pipelines.replay.run import ReplayRun
from fluvial.pipelines.replay.spool import RowSpool
from fluvial.pipelines.shipped import DECLARATION
from fluvial.settings import Settings
from fluvial.stream_apps.log.sources import ArchiveSource, LogExtent
from fluvial.stream_apps.plan.graph import Catalog
from support.engine import rows_of
from support.record_batches import Rec, build

TOPIC, NOON, MINUTE = "iot.readings", 1_709_294_400_000, 60_000
READING = load_schema("fluvial.iot.SensorReading")
SETTINGS, CATALOG = Settings(), Catalog([DECLARATION])
ARCHIVES = Path(__file__).parents[3] / "data" / "archives"


def log(rng: random.Random, partition: int) -> list[RecordColumns]:
    """Return three hours of events in batches: out of order, with duplicates, ticks and bad records."""
    writer, parts, at = DatumWriter(READING, 7), [], 0
    while len(parts) < 12:
        records = []
        for i in range(50):
            now = NOON + (len(parts) * 50 + i) * 20_000
            key = b"s%d" % (3 * partition + i % 3)
            late = rng.choice([0, 0, 0, 2 * MINUTE, 20 * MINUTE])
            reading = {
                "sensor_id": key.decode(), "metric": "m", "site": "", "event_time": now - late, "value": rng.random(),
                "unit": None, "sequence": i // 2,
            }  # fmt: skip
            value = rng.choice([writer.write(reading)] * 30 + [b"bad", None])
            headers = (("other", b"x"), ("fluvial-tick", str(now).encode())) if value is None else ()
            records.append(Rec(i, now, None if value is None else key, value, headers))
        gap = rng.choice([0, 3])
        raw = build(records, base_offset=at, last_offset_delta=49 + gap, codec=rng.choice([0, 1]))
        headers_of = walk(raw)
        parts.append(
            parse(TOPIC, partition, at, raw, headers_of, np.flatnonzero(readable(headers_of, [])), at + 50 + gap)
        )
        at += 50 + gap
    return parts


async def rows(plan: ReplayPlan, read: ReadBatches) -> list[dict[str, Any]]:
    decoder = Decoder(READING, StaticSchemas({7: READING}))
    partitions = frozenset(plan.stretches)
    readers = {p: PartitionReader(plan, decoder, SETTINGS.worker, 0) for p in partitions}
    drivers = new_drivers(plan, partitions, 0, {})
    await LogPasses(plan, readers, drivers, workers=2, rate=0, report=lambda _: None).run(read)
    return [row for driver in drivers.values() for row in rows_of(driver.finish(1).columns)]


def archive(place: Path, partition: int, parts: list[RecordColumns]) -> None:
    """Archive all records that the archive lacks."""
    writer = PartitionWriter(place, TOPIC, partition, file_bytes=20_000)
    if writer.next_offset is None:
        writer.begin(0)
    for records in parts:
        if records.next_offset > (writer.next_offset or 0):
            writer.write(records, np.zeros(len(records), np.bool_))
    writer.finish_file()


async def compare(
    place: Path, logs: dict[int, list[RecordColumns]], name: str, lateness: Lateness = "unlimited"
) -> ReplayPlan:
    """Check that a replay from the archive produces the rows of one from the topic. Return its plan."""

    async def from_log(stretches: Mapping[int, tuple[int, int]]) -> AsyncIterator[FetchedBatch]:
        for p, (start, end) in stretches.items():
            first = 0
            for records in logs[p]:
                if records.next_offset > start and first < end:
                    yield batch_of(records, first)
                first = records.next_offset

    request = ReplayRequest(name, NOON + 130 * MINUTE, NOON + 160 * MINUTE, lateness)
    pipeline, topic = pipeline_and_topic(SETTINGS, CATALOG, name)
    whole = LogExtent({p: (0, parts[-1].next_offset) for p, parts in logs.items()}, dict.fromkeys(logs, (0, NOON)))
    wanted = await rows(plan_replay(SETTINGS, request, pipeline, topic, whole), from_log)
    source = ArchiveSource(place, TOPIC)
    span = overlapping_windows(pipeline, request.begin, request.end)
    found = await source.extent(earliest_timestamp(SETTINGS, topic, pipeline, span))
    plan = plan_replay(SETTINGS, request, pipeline, topic, found)
    made = await rows(plan, source.read)
    assert len(made) >= 6
    assert made == wanted
    return plan


@pytest.mark.parametrize("name", ["sensor_minute", "sensor_hour"])
@pytest.mark.parametrize("lateness", ["unlimited", "declared"])
async def test_replay_from_archive_equals_replay_from_topic(tmp_path: Path, name: str, lateness: Lateness) -> None:
    rng = random.Random(f"{name} {lateness}")
    logs = {p: log(rng, p) for p in range(2)}
    for p, parts in logs.items():
        archive(tmp_path, p, parts)
    plan = await compare(tmp_path, logs, name, lateness)
    assert (lateness == "declared") == all(start == 0 for start, _ in plan.stretches.values())


@pytest.mark.parametrize("released", sorted(ARCHIVES.iterdir()), ids=lambda p: p.name)
async def test_archive_of_a_released_version_is_continued_and_replayed(tmp_path: Path, released: Path) -> None:
    """It has the first half of these logs."""
    logs = {p: log(random.Random(f"released {p}"), p) for p in range(2)}
    place = tmp_path / "archive"
    shutil.copytree(released, place)
    before = {f.location for p in logs for f in archived_files(place, TOPIC, p)}
    for p, parts in logs.items():
        assert archived_bounds(place, TOPIC, p) == (0, parts[5].next_offset)
        archive(place, p, parts)
    assert before < {f.location for p in logs for f in archived_files(place, TOPIC, p)}
    for p, parts in logs.items():
        archived = list(read_archive(place, TOPIC, p))
        for values in (lambda r: r.offset.tolist(), lambda r: r.timestamp.tolist(), cells):
            assert [v for r in archived for v in values(r)] == [v for r in parts for v in values(r)]
    await compare(place, logs, "sensor_minute")


@pytest.mark.parametrize("across_partitions", [False, True])
@pytest.mark.parametrize(("earlier_sensor", "closed_windows"), [("s1", 1), ("s2", 0)])
async def test_keyed_tick_closes_the_window_of_a_key_from_before_the_first_offset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, earlier_sensor: str, closed_windows: int, across_partitions: bool
) -> None:
    def reading(offset: int, sensor: str, at: int) -> Rec:
        event = {"sensor_id": sensor, "metric": "m", "site": "", "event_time": at, "value": 1.0}
        return Rec(
            offset, at, sensor.encode(), DatumWriter(READING, 7).write(event | {"unit": None, "sequence": 0}), ()
        )

    tick = Rec(1, NOON, b"s1", None, (("fluvial-tick", b"%d" % (NOON + 4 * MINUTE)),))
    raw = build([reading(0, earlier_sensor, NOON - 3_000 * MINUTE), tick, reading(2, "s1", NOON)], base_offset=0)
    archive(tmp_path, 0, [parse(TOPIC, 0, 0, raw, walk(raw), np.arange(1), 3)])
    monkeypatch.setattr("fluvial.pipelines.replay.run.erased_for", lambda *_: NOTHING_ERASED)
    request = ReplayRequest("sensor_minute", NOON, NOON + MINUTE, across_partitions=across_partitions)
    run: Any = ReplayRun(SETTINGS, CATALOG, request)
    source = ArchiveSource(tmp_path, TOPIC)
    plan = await run._plan(source)
    assert plan.stretches == {0: (1, 3)}
    with closing(RowSpool(plan.pipeline)) as spool:
        await run._read(plan, new_run(plan, source.name, "", 0), source, StaticSchemas({7: READING}), spool, None)
    assert (spool.counts.windows, spool.counts.open_windows) == (closed_windows, 1 - closed_windows)


def cells(r: RecordColumns) -> list[tuple[object, ...]]:
    return [(r.key.bytes_at(i), r.value.bytes_at(i), all_headers(r, i)) for i in range(len(r))]
