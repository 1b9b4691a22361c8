"""Iceberg tables of archived files: every record once, whatever dies or runs twice."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from shutil import copytree
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.base.archive.local import LocalStorage
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.microseconds import (
    MAX_MS,
    convert_to_microseconds,
    format_in_microseconds,
    in_microseconds,
)
from fluvial.base.archive.reader import EVENTS
from fluvial.base.archive.storage import ArchiveError, ArchiveFile
from fluvial.base.archive.writer import RAW, PartitionWriter, RowFormat
from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.base.formats.record_batches import parse, walk
from support.iceberg_java import count_rows_after
from support.record_batches import Rec, build

pytestmark = pytest.mark.slow

if TYPE_CHECKING:  # these imports take a second
    from pyiceberg.catalog import Catalog

    from fluvial.base.archive.iceberg import IcebergTables

TOPIC = "iot.readings"
OLD_ARCHIVE = Path(__file__).parents[3] / "data" / "archives" / "f466652"


@pytest.fixture
def catalog(tmp_path: Path) -> Iterator["Catalog"]:
    from pyiceberg.catalog.sql import SqlCatalog

    catalog = SqlCatalog("test", uri=f"sqlite:///{tmp_path}/catalog.db", warehouse=f"file://{tmp_path}/tables")
    yield catalog
    catalog.close()


def iceberg_tables(name: str, catalog: "Catalog | None" = None) -> "IcebergTables":
    from fluvial.base.archive.iceberg import IcebergTables

    return IcebergTables(name, catalog)


def rows(*columns: str) -> RowFormat:
    """Return a format with the given columns, whose values are the offsets."""
    schema = pa.schema(
        [pa.field("offset", pa.int64(), nullable=False), ("timestamp", pa.timestamp("ms", tz="UTC"))]
        + [(name, pa.int64()) for name in columns]
    )

    def make(records: RecordColumns, _: Mask) -> pa.RecordBatch:
        values = [pa.array(records.offset), pa.array(records.timestamp).cast(schema.field("timestamp").type)]
        return pa.RecordBatch.from_arrays([*values, *(values[0] for _ in columns)], schema=schema)

    return RowFormat(EVENTS, schema, make)


def add(place: Path, partition: int, end: int, format: RowFormat | None = None) -> None:
    """Archive the log of a partition up to an offset as one file."""
    writer = PartitionWriter(place, TOPIC, partition, rows=format_in_microseconds(format or rows("value")))
    if writer.next_offset is None:
        writer.begin(0)
    first = writer.next_offset or 0
    raw = build([Rec(i, 1_000 * (first + i), b"k", b"v") for i in range(end - first)], base_offset=first)
    records = parse(TOPIC, partition, first, raw, walk(raw), np.arange(1), end)
    writer.write(records, np.zeros(len(records), np.bool_))
    writer.finish_file()


def offsets(catalog: "Catalog") -> list[int]:
    found: list[int] = catalog.load_table("lake.iot_readings").scan().to_arrow()["offset"].to_pylist()
    return sorted(found)


def test_every_file_is_added_once(tmp_path: Path, catalog: "Catalog") -> None:
    storage, place = storage_at(tmp_path / "archive"), tmp_path / "archive"
    assert iceberg_tables("lake", catalog).add(storage, TOPIC) == 0
    add(place, 0, 5)
    add(place, 0, 8)
    assert [iceberg_tables("lake", catalog).add(storage, TOPIC) for _ in range(2)] == [2, 0]
    add(place, 0, 10)
    add(place, 1, 3)
    assert [iceberg_tables("lake", catalog).add(storage, TOPIC) for _ in range(2)] == [2, 0]
    assert offsets(catalog) == sorted([*range(10), *range(3)])


def test_merged_files_are_not_added_again(tmp_path: Path, catalog: "Catalog") -> None:
    storage, place = storage_at(tmp_path / "archive"), tmp_path / "archive"
    for end in (5, 8):
        add(place, 0, end)
    iceberg_tables("lake", catalog).add(storage, TOPIC)
    table = catalog.load_table("lake.iot_readings")
    table.overwrite(table.scan().to_arrow())  # like a query engine that merges small files
    add(place, 0, 10)
    assert iceberg_tables("lake", catalog).add(storage, TOPIC) == 1
    assert offsets(catalog) == list(range(10))
    assert len(catalog.load_table("lake.iot_readings").inspect.files()) == 2


def test_second_process_adds_nothing_twice(tmp_path: Path, catalog: "Catalog", monkeypatch: pytest.MonkeyPatch) -> None:
    storage, place = storage_at(tmp_path / "archive"), tmp_path / "archive"
    add(place, 0, 5)
    tables = iceberg_tables("lake", catalog)
    tables.add(storage, TOPIC)
    add(place, 0, 8)
    load = catalog.load_table

    def overtaken(name: str) -> Any:
        table = load(name)
        monkeypatch.setattr(catalog, "load_table", load)
        assert iceberg_tables("lake", catalog).add(storage, TOPIC) == 1
        return table

    monkeypatch.setattr(catalog, "load_table", overtaken)
    assert tables.add(storage, TOPIC) == 0
    assert offsets(catalog) == list(range(8))


def test_number_of_snapshots_is_limited(tmp_path: Path, catalog: "Catalog", monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluvial.base.archive.iceberg.KEPT_SNAPSHOTS", 1)
    for end in range(1, 6):
        add(tmp_path / "archive", 0, end)
        iceberg_tables("lake", catalog).add(storage_at(tmp_path / "archive"), TOPIC)
    assert len(catalog.load_table("lake.iot_readings").snapshots()) <= 3
    assert offsets(catalog) == list(range(5))


def test_new_columns_are_added(tmp_path: Path, catalog: "Catalog") -> None:
    storage, place = storage_at(tmp_path / "archive"), tmp_path / "archive"
    add(place, 0, 2)
    iceberg_tables("lake", catalog).add(storage, TOPIC)
    add(place, 0, 3, rows("value", "battery"))
    add(place, 0, 4, rows("battery"))
    iceberg_tables("lake", catalog).add(storage, TOPIC)
    found = catalog.load_table("lake.iot_readings").scan().to_arrow().sort_by("offset")
    assert found["value"].to_pylist() == [0, 1, 2, None]
    assert found["battery"].to_pylist() == [None, None, 2, 3]


def test_raw_records_are_added_without_warnings(
    tmp_path: Path, catalog: "Catalog", caplog: pytest.LogCaptureFixture
) -> None:
    add(tmp_path / "archive", 0, 5, RAW)
    iceberg_tables("lake", catalog).add(storage_at(tmp_path / "archive"), TOPIC)
    table = catalog.load_table("lake.iot_readings").scan().to_arrow()
    assert (table["offset"].to_pylist(), table["value"].to_pylist()) == ([0, 1, 2, 3, 4], [b"v"] * 5)
    assert caplog.records == []


def test_table_of_another_archive_is_rejected(tmp_path: Path, catalog: "Catalog") -> None:
    tables = iceberg_tables("lake", catalog)
    for name in ("one", "two"):
        add(tmp_path / name, 0, 5)
    tables.add(storage_at(tmp_path / "one"), TOPIC)
    with pytest.raises(ArchiveError, match=rf"lake.iot_readings is not of file://{tmp_path}/two/topic=iot.readings"):
        tables.add(storage_at(tmp_path / "two"), TOPIC)


def test_files_in_milliseconds_are_only_added_after_their_conversion(tmp_path: Path, catalog: "Catalog") -> None:
    storage, tables = storage_at(copytree(OLD_ARCHIVE, tmp_path / "archive")), iceberg_tables("lake", catalog)
    with pytest.raises(ArchiveError, match=r"have times in milliseconds.*--microseconds"):
        tables.add(storage, TOPIC)
    assert convert_to_microseconds(storage, TOPIC) == tables.add(storage, TOPIC) == 4
    assert len(offsets(catalog)) == pq.read_table(OLD_ARCHIVE).num_rows == 600


def test_table_with_files_in_milliseconds_has_to_be_dropped(tmp_path: Path, catalog: "Catalog") -> None:
    add(tmp_path / "archive", 0, 5)
    storage, tables = storage_at(tmp_path / "archive"), iceberg_tables("lake", catalog)
    tables.add(storage, TOPIC)
    with catalog.load_table("lake.iot_readings").transaction() as change:
        change.remove_properties("fluvial.time-unit")
    with pytest.raises(ArchiveError, match="drop it without purging"):
        tables.add(storage, TOPIC)


def test_absurd_times_do_not_stop_the_conversion() -> None:
    rows = pa.table({"at": pa.array([5, None, 2**63 - 1, -(2**63)], pa.timestamp("ms", tz="UTC"))})
    assert in_microseconds(rows)["at"].cast(pa.int64()).to_pylist() == [5_000, None, MAX_MS * 1000, -MAX_MS * 1000]


@pytest.mark.trial
def test_java_reader_finds_the_rows_of_a_time_filter(tmp_path: Path, catalog: "Catalog") -> None:
    """Spark and Flink use this reader. Unlike pyiceberg, it does not convert the statistics of files in milliseconds."""
    old_table = pq.read_table(next(OLD_ARCHIVE.rglob("*.parquet")), partitioning=None)
    times = pq.read_table(OLD_ARCHIVE)["timestamp"].cast(pa.int64()).to_numpy()
    after_ms = int(times.min()) - 1
    tables = iceberg_tables("lake", catalog)
    storage = storage_at(copytree(OLD_ARCHIVE, tmp_path / "archive"))
    convert_to_microseconds(storage, TOPIC)
    tables.add(storage, TOPIC)
    add(tmp_path / "new", 0, 10)
    iceberg_tables("new", catalog).add(storage_at(tmp_path / "new"), TOPIC)
    # Shows that this test can fail.
    in_ms = catalog.create_table("lake.in_ms", old_table.schema.remove_metadata())
    in_ms.add_files([f"file://{path}" for path in OLD_ARCHIVE.rglob("*.parquet")])

    def count(table: str, ms: int) -> int:
        return count_rows_after(catalog.load_table(table).metadata_location, "timestamp", ms * 1000, tmp_path)

    assert count("lake.iot_readings", after_ms) == len(times)
    assert count("new.iot_readings", 6_000) == 3
    assert count("lake.in_ms", after_ms) == 0


class AzureStorage(LocalStorage):
    """A local archive that looks like one in the container ``lake`` of Azure Blob Storage."""

    def files(self, topic: str, partition: int) -> list[ArchiveFile]:
        return [replace(f, location=f"az://lake{f.path}", local=None) for f in super().files(topic, partition)]

    def reading(self, file: ArchiveFile) -> Path:
        return Path(file.location.removeprefix("az://lake"))


def test_files_in_azure_have_the_urls_of_query_engines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from pyiceberg.catalog.sql import SqlCatalog
    from pyiceberg.io.pyarrow import PyArrowFileIO

    def parse(location: str, properties: Any = None) -> tuple[str, str, str]:
        return "file", "", location.removeprefix("abfss://lake@plant.dfs.core.windows.net").removeprefix("file://")

    monkeypatch.setattr(PyArrowFileIO, "parse_location", staticmethod(parse))
    properties = {"warehouse": f"file://{tmp_path}/tables", "py-io-impl": "pyiceberg.io.pyarrow.PyArrowFileIO"}
    catalog = SqlCatalog("test", uri=f"sqlite:///{tmp_path}/catalog.db", **properties)
    add(tmp_path / "archive", 0, 5)
    tables = iceberg_tables("lake", catalog)
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_NAME", raising=False)
    with pytest.raises(ArchiveError, match="need the name of the storage account"):
        tables.add(AzureStorage(tmp_path / "archive"), TOPIC)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "plant")
    assert tables.add(AzureStorage(tmp_path / "archive"), TOPIC) == 1
    assert offsets(catalog) == list(range(5))
    catalog.close()


def test_missing_configuration_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYICEBERG_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("PYICEBERG_CATALOG__DEFAULT__URI", raising=False)
    with pytest.raises(ArchiveError, match="cannot change Iceberg tables in lake: "):
        iceberg_tables("lake")
