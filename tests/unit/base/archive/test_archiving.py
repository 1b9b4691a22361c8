"""The archiver with an in-memory log: which partitions it copies."""

import asyncio
import subprocess
import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest

from fluvial.base.archive.archiver import Archiver
from fluvial.base.archive.comparing import compare_with_log
from fluvial.base.archive.reader import TimeUnit, archived_files, read_archive
from fluvial.base.archive.storage import ArchiveError, ArchiveStorage
from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.query.plan import Query, TimeRange
from fluvial.base.query.tables import describe_view
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.offsets import PartitionId
from fluvial.cli import main
from fluvial.cli.options import partition_range
from fluvial.cli.query import report_expired_rows
from fluvial.settings import KafkaSettings, load_settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.transport import eventually

TOPIC = "t"


class Log:
    """An in-memory `LogReader`: partitions with the given end offsets, read in batches of three records."""

    def __init__(self, *ends: int) -> None:
        self.ends = list(ends)
        self.records = records
        self._at: dict[PartitionId, int] = {}

    def __call__(self, *_: Any) -> "Log":
        return self

    async def __aenter__(self) -> "Log":
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    def partitions(self, _: str) -> frozenset[int]:
        return frozenset(range(len(self.ends)))

    async def bounds(self, places: Iterable[PartitionId]) -> dict[PartitionId, tuple[int, int]]:
        return {place: (0, self.ends[place[1]]) for place in places}

    def stop(self, place: PartitionId) -> None:
        del self._at[place]

    def start(self, positions: Mapping[PartitionId, int]) -> None:
        self._at = dict(positions)

    async def fetch(self, _: float) -> list[FetchedBatch]:
        await asyncio.sleep(0.001)
        found = []
        for place, first in self._at.items():
            end = self._at[place] = min(first + 3, self.ends[place[1]])
            if end > first:
                found.append(
                    FetchedBatch(*place, first, end, 0, lambda p=place, a=first, b=end: self.records(p[1], a, b))
                )
        return found


def records(partition: int, first: int, end: int) -> RecordColumns:
    offset = np.arange(first, end)
    nothing = Spans(np.zeros(1, np.uint8), np.zeros(len(offset), np.int64), np.full(len(offset), -1))
    return RecordColumns(TOPIC, partition, offset, offset, nothing, nothing, np.zeros(len(offset), np.int64), end)


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    """An in-memory log that the archiver and the comparison read."""
    log = Log(10)
    for module in ("archiver", "comparing"):
        monkeypatch.setattr(f"fluvial.base.archive.{module}.open_log_reader", log)
        monkeypatch.setattr(
            f"fluvial.base.archive.{module}.partition_counts", lambda _, topics: dict.fromkeys(topics, len(log.ends))
        )
        monkeypatch.setattr(f"fluvial.base.archive.{module}.read_erased", lambda *_: {})
        monkeypatch.setattr(f"fluvial.base.archive.{module}.read_outdated", lambda *_: OffsetBitmaps())
    monkeypatch.setattr(KafkaAdmin, "connect", lambda _: SimpleNamespace(topic_ids=lambda _: {}))
    return log


async def test_archive_is_compared_with_the_log(tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    log.ends = [10, 7]
    await Archiver(KafkaSettings(), [TOPIC], tmp_path).run(asyncio.Event(), follow=False)
    log.ends = [14, 7]
    [same] = await compare_with_log(KafkaSettings(), [TOPIC], tmp_path)
    assert (same.equal, same.waiting, same.archived_only, same.differences) == (17, 4, 0, [])

    def compacted(partition: int, first: int, end: int) -> RecordColumns:
        """Return no records at even offsets."""
        r, rows = records(partition, first, end), np.flatnonzero(np.arange(first, end) % 2)
        return replace(
            r, offset=r.offset[rows], timestamp=r.timestamp[rows], key=r.key.take(rows), value=r.value.take(rows),
            header_start=r.header_start[rows],
        )  # fmt: skip

    monkeypatch.setattr(log, "records", compacted)
    [less] = await compare_with_log(KafkaSettings(), [TOPIC], tmp_path)
    assert (less.equal, less.archived_only, less.differences) == (8, 9, [])

    def changed(partition: int, first: int, end: int) -> RecordColumns:
        """Return another timestamp at offset 5 of partition 1."""
        r = records(partition, first, end)
        return replace(r, timestamp=r.timestamp + ((r.offset == 5) & (partition == 1)))

    monkeypatch.setattr(log, "records", changed)
    [other] = await compare_with_log(KafkaSettings(), [TOPIC], tmp_path)
    assert other.differences == ["t[1]@5 differs from the log"]


def test_archive_is_converted_to_microseconds_and_keeps_them(tmp_path: Path, log: Log) -> None:
    def archive(end: int, time_unit: TimeUnit) -> None:
        log.ends = [end]
        asyncio.run(
            Archiver(KafkaSettings(), [TOPIC], tmp_path, time_unit=time_unit).run(asyncio.Event(), follow=False)
        )

    archive(10, "ms")
    with pytest.raises(ArchiveError, match="repeat the command with --microseconds"):
        archive(12, "us")
    log.ends = [12]
    with pytest.raises(SystemExit) as e:
        main(["archive", TOPIC, "--to", str(tmp_path), "--microseconds"])
    assert not e.value.code
    archive(14, "ms")
    assert [pq.read_schema(path).field("timestamp").type.unit for path in tmp_path.rglob("*.parquet")] == ["us"] * 3
    [comparison] = asyncio.run(compare_with_log(KafkaSettings(), [TOPIC], tmp_path))
    assert (comparison.equal, comparison.differences) == (14, [])


def test_command_reports_the_comparison(
    tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(Archiver(KafkaSettings(), [TOPIC], tmp_path).run(asyncio.Event(), follow=False))
    with pytest.raises(SystemExit) as e:
        main(["archive", TOPIC, "--to", str(tmp_path), "--verify"])
    assert (e.value.code or 0, capsys.readouterr().out.splitlines()[1].split()) == (0, ["t", "10", "0", "0", "0"])
    monkeypatch.setattr(log, "records", lambda p, a, b: replace(records(p, a, b), timestamp=np.arange(a, b) + 1))
    with pytest.raises(SystemExit) as e:
        main(["archive", TOPIC, "--to", str(tmp_path), "--verify"])
    assert e.value.code == 1
    assert "t[0]@0 differs from the log" in capsys.readouterr().err


async def test_missing_record_is_found(tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "records", lambda p, a, b: replace(records(p, a, b - (b == 6)), next_offset=b))
    await Archiver(KafkaSettings(), [TOPIC], tmp_path).run(asyncio.Event(), follow=False)
    monkeypatch.setattr(log, "records", records)
    [found] = await compare_with_log(KafkaSettings(), [TOPIC], tmp_path)
    assert found.differences == ["t[0]@5 is missing in the archive"]


async def test_following_includes_added_partitions(tmp_path: Path, log: Log) -> None:
    archiver, stop = Archiver(KafkaSettings(), [TOPIC], tmp_path), asyncio.Event()
    running = asyncio.create_task(archiver.run(stop, follow=True))
    try:
        await eventually(lambda: archiver.archived[TOPIC].records == 10 or running.done())
        log.ends = [14, 20]
        await eventually(lambda: archiver.archived[TOPIC].records == 34 or running.done())
    finally:
        stop.set()
        await running
    for partition, end in enumerate(log.ends):
        assert [int(o) for r in read_archive(tmp_path, TOPIC, partition) for o in r.offset] == list(range(end))


async def test_small_files_wait_longer_for_further_records(
    tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluvial.base.archive.archiver.GROUP_BYTES", 600)
    log.ends = [3, 30]  # the second partition's file has more than 600 bytes
    now = [0.0]
    archiver, stop = Archiver(KafkaSettings(), [TOPIC], tmp_path, clock=lambda: now[0]), asyncio.Event()
    running = asyncio.create_task(archiver.run(stop, follow=True))
    try:
        await eventually(lambda: archiver.archived[TOPIC].records == 33 or running.done())
        now[0] = 300
        await eventually(lambda: bool(archived_files(tmp_path, TOPIC, 1)) or running.done())
        log.ends[0] = 6
        await eventually(lambda: archiver.archived[TOPIC].records == 36 or running.done())
        assert archived_files(tmp_path, TOPIC, 0) == []
        now[0] = 3600
        await eventually(lambda: bool(archived_files(tmp_path, TOPIC, 0)) or running.done())
    finally:
        stop.set()
        await running
    assert [(f.first, f.next) for p in (0, 1) for f in archived_files(tmp_path, TOPIC, p)] == [(0, 6), (0, 30)]


async def test_new_files_are_registered_also_after_a_crash(tmp_path: Path, log: Log) -> None:
    """A process may die after it finished a file: the next one registers it, also if there are no new records."""
    seen: list[int] = []

    def register(storage: ArchiveStorage, topic: str) -> None:
        seen.append(len(archived_files(storage, topic, 0)))

    for _ in range(2):
        await Archiver(KafkaSettings(), [TOPIC], tmp_path, register=register).run(asyncio.Event(), follow=False)
    assert seen[-2:] == [1, 1]


async def test_row_groups_are_written_early_if_memory_is_short(
    tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    log.ends = [9, 9]
    for limit, groups in ((1, 3), (1 << 20, 1)):
        monkeypatch.setattr("fluvial.base.archive.archiver.MEMORY_BYTES", limit)
        await Archiver(KafkaSettings(), [TOPIC], tmp_path / str(limit)).run(asyncio.Event(), follow=False)
        for partition in (0, 1):
            [file] = archived_files(tmp_path / str(limit), TOPIC, partition)
            assert pq.ParquetFile(file.path).num_row_groups == groups


def test_results_are_archived_where_queries_refer_to(
    tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    declared = tmp_path / "declared.sql"
    declared.write_text(
        "CREATE TABLE rooms (sensor_id TEXT NOT NULL, seen TIMESTAMPTZ NOT NULL) WITH (key = 'sensor_id', time = 'seen');"
        "CREATE MATERIALIZED VIEW room_hour WITH (retention = '365 days') AS "
        "SELECT sensor_id, date_trunc('hour', seen) AS window_start, count(*) AS n FROM rooms GROUP BY ALL"
    )
    monkeypatch.setenv("FLUVIAL_WORKER__DECLARATIONS", str(declared))
    with pytest.raises(SystemExit):
        main(["archive", "--results", "room_hour"])
    assert "choose a place with --to" in capsys.readouterr().err
    monkeypatch.setenv("FLUVIAL_CASSANDRA__RESULTS_ARCHIVE", str(tmp_path / "results"))
    with pytest.raises(SystemExit) as e:
        main(["archive", "--results", "room_hour"])
    printed = capsys.readouterr()
    assert not e.value.code, printed.err
    assert printed.out.splitlines()[1].split()[0] == "fluvial.room_hour"

    def reported(days: int) -> str:
        begin = datetime.now(UTC) - timedelta(days=days)
        table = describe_view("k", "room_hour", load_catalog(load_settings()).views[0].layout)
        report_expired_rows(Query(table, (("s",),), TimeRange(begin, datetime.now(UTC)), ()))
        return capsys.readouterr().err

    assert "FROM archived_room_hour" in reported(400)
    assert reported(300) == ""


async def test_archivers_divide_the_partitions_of_a_topic(tmp_path: Path, log: Log) -> None:
    async def archive(partitions: str | None) -> int:
        archiver = Archiver(KafkaSettings(), [TOPIC], tmp_path, partitions=partition_range(partitions))
        await archiver.run(asyncio.Event(), follow=False)
        return archiver.archived[TOPIC].records

    log.ends = [1, 2, 4, 8]
    code = "import sys\nfrom fluvial.base.archive.locations import storage_at\n"
    code += "with storage_at(sys.argv[1]).locked('t', range(1, 2)): print(flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", code, str(tmp_path)]
    other = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        await other.stdout.readline()
        assert [await archive("0"), await archive("2-")] == [1, 12]
        for overlapping in ("0-1", "1-", None):
            with pytest.raises(ArchiveError, match="another process archives"):
                await archive(overlapping)
    finally:
        other.stdin.close()
        await other.communicate()
    with pytest.raises(ArchiveError, match="no partition 4"):
        await archive("4-")
    assert await archive(None) == 2
    [compared] = await compare_with_log(KafkaSettings(), [TOPIC], tmp_path, partitions=range(1, 3))
    assert (compared.equal, compared.differences) == (6, [])
