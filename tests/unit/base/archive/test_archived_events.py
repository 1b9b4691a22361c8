"""Events as typed columns in an archive."""

import ast
import os
import random
import subprocess
import sys
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from shutil import which

import duckdb
import numpy as np
import pyarrow.parquet as pq
import pytest

from fluvial.base.archive.archiver import show_new_columns
from fluvial.base.archive.events import event_row_format, result_row_format
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import ArchiveError, archived_files, read_archive
from fluvial.base.archive.writer import PartitionWriter
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas, load_schema
from fluvial.base.formats.record_batches import parse, walk
from fluvial.base.transport.publisher import ProducerRecord
from support.record_batches import Rec, build
from support.running_sink import CATALOG, SCHEMA_ID, SENSOR_MINUTE, fetched, minute_changes

READING = load_schema("fluvial.iot.SensorReading")
AT = 1_767_225_600_123
EVENT = {
    "sensor_id": "s", "metric": "m", "site": "", "event_time": AT, "value": 1.5, "unit": None, "sequence": None,
}  # fmt: skip


def written(directory: Path, values: list[bytes | None]) -> list[dict[str, object]]:
    raw = build([Rec(i, 1_000 + i, b"k", v) for i, v in enumerate(values)])
    headers = walk(raw)
    records = parse("iot.readings", 0, 0, raw, headers, np.arange(1), len(values))
    rows = event_row_format(READING, StaticSchemas({7: READING}))
    writer = PartitionWriter(directory, "iot.readings", 0, rows=rows)
    writer.begin(0)
    writer.write(records, np.zeros(len(values), np.bool_))
    writer.finish_file()
    found: list[dict[str, object]] = pq.read_table(directory).to_pylist()
    return found


def test_events_have_typed_columns_and_bad_records_an_error(tmp_path: Path) -> None:
    good = DatumWriter(READING, 7).write(EVENT)
    first, second, third = written(tmp_path, [good, None, b"rubbish", good])
    assert first == third | {"offset": 0, "timestamp": first["timestamp"]}
    assert (first["sensor_id"], first["value"], first["unit"], first["sequence"]) == ("s", 1.5, None, None)
    assert first["event_time"] == datetime(2026, 1, 1, 0, 0, 0, 123_000, UTC)
    assert (first["record_key"], first["decode_error"]) == (b"k", None)
    assert second["offset"] == 2
    assert second["decode_error"]
    assert second["sensor_id"] is second["value"] is second["event_time"] is None
    assert third["offset"] == 3


def test_events_have_statistics_and_plain_encodings(tmp_path: Path) -> None:
    """Statistics let readers skip files by event time; Spark before 3.3 cannot read delta encodings."""
    written(
        tmp_path, [DatumWriter(READING, 7).write(EVENT), DatumWriter(READING, 7).write(EVENT | {"event_time": AT + 5})]
    )
    [file] = archived_files(tmp_path, "iot.readings", 0)
    group = pq.ParquetFile(file.path).metadata.row_group(0)
    columns = {group.column(i).path_in_schema: group.column(i) for i in range(group.num_columns)}
    time = columns["event_time"].statistics
    assert [t.timestamp() * 1000 for t in (time.min, time.max)] == pytest.approx([AT, AT + 5])
    assert {e for c in columns.values() for e in c.encodings} <= {"PLAIN", "RLE", "PLAIN_DICTIONARY", "RLE_DICTIONARY"}


@pytest.fixture
def readings(tmp_path: Path) -> dict[str, tuple[int, float]]:
    """Archive readings of two partitions and three days, and return their count and sum by site."""
    rng, expected, writer = random.Random(3), dict[str, tuple[int, float]](), DatumWriter(READING, 7)
    rows = event_row_format(READING, StaticSchemas({7: READING}))
    for partition in range(2):
        log = []
        for i in range(500):
            site, value = rng.choice(["roof", "yard", "hall"]), rng.randrange(1000) / 8  # sums are exact
            count, total = expected.get(site, (0, 0.0))
            expected[site] = count + 1, total + value
            event = EVENT | {"site": site, "value": value, "event_time": AT + i * 400_000}
            log.append(Rec(i, AT + i * 400_000, b"k", writer.write(event)))
        raw = build(log)
        archive = PartitionWriter(tmp_path, "iot.readings", partition, rows=rows)
        archive.begin(0)
        archive.write(parse("iot.readings", partition, 0, raw, walk(raw), np.arange(1), 500), np.zeros(500, np.bool_))
        archive.finish_file()
        assert len(archived_files(tmp_path, "iot.readings", partition)) == 3
    return expected


BY_SITE = (
    "SELECT site, count(*), sum(value) FROM {} WHERE topic = 'iot.readings' AND log_date >= '2026-01-01' GROUP BY site"
)


def test_duckdb_returns_the_counts_and_sums_of_the_log(tmp_path: Path, readings: dict[str, tuple[int, float]]) -> None:
    found = duckdb.sql(BY_SITE.format(f"read_parquet('{tmp_path}/**/*.parquet', hive_partitioning = true)")).fetchall()
    assert {site: tuple(rest) for site, *rest in found} == readings


SPARK = """
import sys
from pyspark.sql import SparkSession
spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false").getOrCreate()
spark.read.parquet(sys.argv[1]).createOrReplaceTempView("events")
print([tuple(row) for row in spark.sql(sys.argv[2]).collect()])
"""


@pytest.mark.trial
def test_spark_returns_the_counts_and_sums_of_the_log(tmp_path: Path, readings: dict[str, tuple[int, float]]) -> None:
    if find_spec("pyspark") is None or which("java") is None:
        pytest.skip("needs the package pyspark, and java on the PATH")
    environment = os.environ | {"SPARK_LOCAL_IP": "127.0.0.1"}
    command = [sys.executable, "-c", SPARK, tmp_path, BY_SITE.format("events")]
    found = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout
    assert {site: tuple(rest) for site, *rest in ast.literal_eval(found)} == readings


def test_columns_of_a_newer_schema_are_visible(tmp_path: Path) -> None:
    """Readers of folders take the first file's columns. DuckDB then asks for its option instead of omitting columns."""
    written(tmp_path, [DatumWriter(READING, 7).write(EVENT)])
    newer = {
        **READING,
        "fields": [*READING["fields"], {"name": "battery", "type": ["null", "double"], "default": None}],
    }
    rows = event_row_format(newer, StaticSchemas({7: READING, 8: newer}))
    storage = storage_at(tmp_path)
    for _ in range(2):
        show_new_columns(storage, "iot.readings", rows.schema)
    raw = build([Rec(0, 1_000, b"k", DatumWriter(newer, 8).write(EVENT | {"battery": 0.5}))], base_offset=1)
    writer = PartitionWriter(tmp_path, "iot.readings", 0, rows=rows)
    writer.write(parse("iot.readings", 0, 1, raw, walk(raw), np.arange(1), 2), np.zeros(1, np.bool_))
    writer.finish_file()
    assert pq.read_table(tmp_path)["battery"].to_pylist() == [None, 0.5]
    folder = f"{tmp_path}/**/*.parquet"
    with pytest.raises(duckdb.Error, match="union_by_name"):
        duckdb.sql(f"SELECT battery FROM '{folder}'").fetchall()
    found = duckdb.sql(f"SELECT battery FROM read_parquet('{folder}', union_by_name = true) ORDER BY \"offset\"")
    assert found.fetchall() == [(None,), (0.5,)]


def test_results_are_archived_with_their_deletions_and_not_mixed_with_others(tmp_path: Path) -> None:
    topic = SENSOR_MINUTE.result_topic
    changes = minute_changes([(("s", AT, 1.5, 0, 1), False), (("s", AT, 1.5, 0, 2), True)])
    records = fetched(topic, [*changes, ProducerRecord(b"k", b"rubbish")])
    schema = CATALOG.schema_of(topic)
    rows = result_row_format(schema, StaticSchemas({SCHEMA_ID: schema}))
    writer = PartitionWriter(tmp_path, topic, 0, rows=rows)
    writer.begin(0)
    writer.write(records, np.zeros(3, np.bool_))
    writer.finish_file()
    found = duckdb.sql(
        f"SELECT source_offset, fluvial_deleted, decode_error IS NULL FROM '{tmp_path}/**/*.parquet'"
    ).fetchall()
    assert found == [(1, False, True), (2, True, True), (None, False, False)]
    with pytest.raises(ArchiveError, match="contains results, not events"):
        PartitionWriter(tmp_path, topic, 0, rows=event_row_format(schema, StaticSchemas({SCHEMA_ID: schema})))


def test_decoded_events_are_not_replayed_nor_mixed_with_records(tmp_path: Path) -> None:
    written(tmp_path, [None])
    with pytest.raises(ArchiveError, match="contains decoded events"):
        list(read_archive(tmp_path, "iot.readings", 0))
    with pytest.raises(ArchiveError, match="contains events, not records"):
        PartitionWriter(tmp_path, "iot.readings", 0)
