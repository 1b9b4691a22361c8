"""Compressed files give back exactly the rows that went in, and other tools can read those of tables."""

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.block_index import compress_with_index, read_index
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.storage.copies import OpenFile
from fluvial.stream_apps.views.storage.file_format import (
    compress_rows,
    decompress_rows,
    deserialize_rows,
    is_parquet,
    serialize_rows,
)
from fluvial.stream_apps.views.storage.hashing import hash_rows
from support.dataflows import reference_database

ROWS = 3_000
NUMBER_TYPES = "BOOLEAN TINYINT SMALLINT INTEGER UTINYINT USMALLINT UINTEGER FLOAT DECIMAL(4,1) DECIMAL(38,9) HUGEINT"
PARQUET_VALUES = [
    *(f"(n % 100)::{name}" for name in NUMBER_TYPES.split()),
    *(f"['nan', '-nan', '0.0', '-0.0', 'inf'][1 + n % 5]::{name}" for name in ("FLOAT", "DOUBLE")),
    *(f"make_timestamp(n * 1000000)::{name}" for name in ("DATE", "TIME", "TIMESTAMP", "TIMESTAMPTZ", "TIMESTAMP_NS")),
    "['infinity', '-infinity'][1 + n % 2]::TIMESTAMP",
    "[-9223372036854775808, 9223372036854775807, 0][1 + n % 3]::BIGINT",
    "[-9223372036854775808, 0][1 + n % 2]::BIGINT",
    "-n * 65536 + 3",
    "if(n = 1001, 7, n * 1000)",
    "hash(n)",
    "NULL::BIGINT",
    "repeat('é', n % 3)",
    "encode(n::VARCHAR)",
    "md5(n::VARCHAR)::UUID",
    "[[n, NULL], [], NULL]",
    *(f"[(n % 100)::{name}, NULL][:n % 3]" for name in ("BOOLEAN", "TINYINT", "INTEGER", "VARCHAR", "VARCHAR::BLOB")),
    *(f"[make_timestamp(n)::{name}, NULL][:n % 3]" for name in ("DATE", "TIMESTAMP", "TIMESTAMPTZ")),
    "{'a': n, 'b': [{'c': 'x', 'd': true}, NULL]}",
    "MAP {'a': [n], 'b': NULL}",
    "[MAP {'a': {'b': 'c'}}]",
    "to_months(-n::INTEGER) + to_days(n::INTEGER) + to_microseconds(-n)",
    "NULL::INTERVAL",
]
OTHER_VALUES = ["[to_days(n::INTEGER)]", "(n, 'a')", "[n, n]::BIGINT[2]", "make_timestamp(n)::TIMESTAMP_S", "NULL"]


@pytest.mark.parametrize("value", PARQUET_VALUES + OTHER_VALUES)
def test_uncompressed_rows_are_published_as_the_same_bytes(value):
    query = f"""SELECT v AS __c0, v AS __c1, w AS "a.b" FROM (SELECT n, {value} AS v FROM range({ROWS}) t(n))
        LEFT JOIN (SELECT n, {value} AS w FROM range(0, {ROWS}, 2) t(n)) USING (n) ORDER BY n"""
    named = pa.table(reference_database().sql(query))
    for rows in (named, named.rename_columns([""] * 3), named[5:6]):
        content = compress_rows(rows)
        numbers = np.arange(len(rows))
        assert serialize_rows(decompress_rows(content).take(numbers)) == serialize_rows(rows.take(numbers))
        assert is_parquet(content) or value in OTHER_VALUES

    rows = with_columns(named, dict.fromkeys((SCOPE, POSITION, ID), np.arange(ROWS)))
    content = compress_with_index(rows, 256)
    file = OpenFile.of_buffer(content)
    index = read_index(file)
    assert (index is not None) == is_parquet(content)
    assert index is not None or value in OTHER_VALUES
    if index is not None:
        blocks = index.read_blocks(file, np.array([1, 3, 11]))
        expected = rows.take(np.r_[256:512, 768:1024, 2816:ROWS])
        assert serialize_rows(blocks.take(np.arange(len(blocks)))) == serialize_rows(expected)


def test_single_pages_of_both_versions_are_read(monkeypatch):
    """Release 0.5 writes the version that its pyarrow has by default."""
    named = pa.table({"items": [[number, None] for number in range(ROWS)]})
    rows = with_columns(named, dict.fromkeys((SCOPE, POSITION, ID), np.arange(ROWS)))
    written = compress_with_index(rows, 256)
    open_writer = pq.ParquetWriter
    for version in ("1.0", "2.0"):
        monkeypatch.setattr(
            pq,
            "ParquetWriter",
            lambda *args, v=version, **options: open_writer(*args, **options | {"data_page_version": v}),
        )
        content = compress_with_index(rows, 256)
        assert (content == written) == (version == "1.0")
        file = OpenFile.of_buffer(content)
        assert (
            read_index(file).read_blocks(file, np.array([1]))["items"].to_pylist()
            == named["items"][256:512].to_pylist()
        )


def test_internal_columns_cost_little_and_declared_ones_stay_readable(tmp_path):
    times = np.random.default_rng(1).integers(1, 1 << 20, 20_000).cumsum() * 1_000
    declared = pa.table({"time": pa.array(times, pa.timestamp("us"))})
    rows = declared.add_column(0, "__position", [times]).add_column(1, "__id", [np.arange(len(times)) << 16 | 3])
    content = compress_rows(rows)
    assert content.size < 1.05 * compress_rows(declared).size
    assert decompress_rows(content, ["__position", "added"]) == rows.select(["__position"])
    (tmp_path / "rows.parquet").write_bytes(content)
    assert pa.table(duckdb.read_parquet(str(tmp_path / "rows.parquet")).select("time")) == declared


@pytest.mark.parametrize("items", [[-(1 << 63), None, 7], [float("nan"), None, -0.0], [True, None]])
def test_lists_of_numbers_are_exact_without_a_check(items, monkeypatch):
    monkeypatch.delattr("fluvial.stream_apps.views.storage.file_format._as_sent")
    rows = pa.table({"lists": pa.array([items, [], None], pa.large_list(pa.array(items).type))})
    numbers = np.arange(len(rows))
    assert serialize_rows(decompress_rows(compress_rows(rows)).take(numbers)) == serialize_rows(rows.take(numbers))


def test_short_blocks_use_zstd_only_for_texts_also_beside_lists(monkeypatch):
    monkeypatch.delattr("fluvial.stream_apps.views.storage.file_format._as_sent")
    texts = pa.array([[str(number)] for number in range(ROWS)], pa.large_list(pa.field("l", pa.large_string())))
    rows = pa.table({"constant": np.ones(ROWS, np.int64), "number": np.arange(ROWS), "texts": texts})
    content = compress_rows(rows, 128)
    chunks = pq.read_metadata(pa.BufferReader(content)).row_group(0).to_dict()["columns"]
    assert [chunk["compression"] for chunk in chunks] == ["UNCOMPRESSED", "SNAPPY", "ZSTD"]
    assert decompress_rows(content) == rows


@pytest.mark.parametrize("count", [0, 9, 50_000])
@pytest.mark.parametrize(
    "values",
    [
        pa.array([1.5, None]),
        pa.array([{"member": ["text"]}, None]),
        pa.array(["text", None]).dictionary_encode(),
        pa.ListArray.from_arrays([0, 1, 2], pa.array(["text", None]).dictionary_encode()),
    ],
)
def test_rows_are_serialized_as_by_the_stream_writer(values, count):
    rows = pa.table({"value": values.take(np.arange(count + 3) % 2)})[3:].replace_schema_metadata({"key": "value"})
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as stream:
        stream.write_table(rows.combine_chunks())
    content = serialize_rows(rows)
    assert content == sink.getvalue()
    assert deserialize_rows(content).equals(rows, check_metadata=True)


@pytest.mark.parametrize("key", [["__c0"], ["__c0", "__c1"]])
def test_ids_of_groups_take_no_room_unless_one_is_no_hash_of_its_key(key):
    numbers = np.arange(ROWS)
    values = pa.table({"__c0": pa.array(numbers, mask=numbers == 5).cast(pa.large_string()), "__c1": 1_000 * numbers})
    ids = hash_rows(values, key, seed=4)
    keys = pa.table({SCOPE: hash_rows(values, key), POSITION: 0 * numbers, ID: ids, SIGN: np.ones(ROWS, np.int8)})
    rows = with_columns(keys, dict(zip(values.schema.names, values.columns, strict=True)))
    colliding = with_columns(rows, {ID: ids + (numbers == 9)})
    assert compress_rows(rows).size < compress_rows(colliding).size - 7 * ROWS
    for table in (rows, colliding):
        assert decompress_rows(compress_with_index(table, 128)) == table
        assert decompress_rows(compress_rows(table), [ID]) == table.select([ID])
