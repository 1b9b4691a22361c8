"""The files of a table are Parquet with the same values, whatever types its columns have."""

import subprocess

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.sql_types import _SCALARS, MAX_COLLECTION_NESTING, MAX_NESTING
from fluvial.base.formats.columnar.interval_structs import intervals_to_structs
from fluvial.errors import FluvialError
from fluvial.stream_apps.checkpoints.recent_rows import compress_recent_rows
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.storage.file_format import (
    SAMPLE_ROWS,
    compress_rows,
    decompress_rows,
    is_parquet,
    serialize_rows,
)
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from support.extreme_values import FLAT_VALUES, NESTED_VALUES, TWICE_NESTED_VALUES
from support.old_releases import RELEASE_0_4, build_command, install_release
from support.table_rows import decode, table_of, workspace, write

VALUES = FLAT_VALUES | NESTED_VALUES | TWICE_NESTED_VALUES


def decode_rows(sql_type, values):
    """Return values and a null as a worker has them."""
    table = table_of(SqlColumn("value", sql_type))
    events = decode(table, write(table_schema(table), [{"value": value} for value in (*values, None)]))
    assert not events.errors
    schema = workspace().schema_of(["value"], {"value": sql_type})
    return events_to_arrow(table, events, np.arange(len(events)), schema)


def print_rows(rows):
    """Unlike the values, their texts tell 0 from -0, and make NaN equal to itself."""
    return len(rows), repr(rows[:20].to_pylist())


def assert_stored_as_parquet(rows):
    compressed_file = compress_rows(rows)
    [recent_file] = compress_recent_rows([np.frombuffer(serialize_rows(rows), np.uint8)])
    assert print_rows(decompress_rows(compressed_file)) == print_rows(rows)
    for content in (compressed_file, recent_file):
        assert print_rows(pq.ParquetFile(pa.BufferReader(content)).read()) == print_rows(intervals_to_structs(rows))


def test_all_types_are_tried():
    assert {scalar.name for scalar in _SCALARS} <= VALUES.keys()


@pytest.mark.parametrize("sql_type", VALUES)
def test_few_and_many_rows_are_stored_as_parquet(sql_type):
    rows = decode_rows(sql_type, VALUES[sql_type])
    many_rows = rows.take(np.arange(SAMPLE_ROWS + 1) % len(rows))
    for selection in (rows, rows[:1], rows[1:], rows[-1:], many_rows):
        assert_stored_as_parquet(selection)


@pytest.mark.parametrize("template", ["{}[]", "STRUCT(a {})", "MAP(VARCHAR, {})"])
def test_deepest_type_is_stored_and_a_deeper_one_refused(template):
    sql_type = "BIGINT"
    value = 7
    for _ in range(MAX_NESTING if "STRUCT" in template else MAX_COLLECTION_NESTING):
        sql_type = template.format(sql_type)
        value = [value] if template == "{}[]" else {"a": value}
    assert_stored_as_parquet(decode_rows(sql_type, [value]))
    with pytest.raises(FluvialError, match="nested"):
        Catalog([Declaration.from_sql(f"CREATE TABLE t (id BIGINT PRIMARY KEY, v {template.format(sql_type)});")])


PROGRAM_OF_0_4 = """
from pathlib import Path
import pyarrow as pa
from fluvial.stream_apps.views.storage.file_format import pack_rows, unpack_rows

Path("old").write_bytes(pack_rows(pa.ipc.open_stream(sys.stdin.buffer.read()).read_all()))
unpack_rows(pa.py_buffer(Path("new").read_bytes()))
"""


@pytest.mark.extended
def test_intervals_of_0_4_are_read_and_0_4_stops_at_new_ones(tmp_path):
    rows = decode_rows("INTERVAL", VALUES["INTERVAL"])
    (tmp_path / "new").write_bytes(compress_rows(rows))
    command = build_command(install_release(RELEASE_0_4), PROGRAM_OF_0_4)

    outcome = subprocess.run(command, input=bytes(serialize_rows(rows)), cwd=tmp_path, capture_output=True, check=False)

    assert b"Unsupported cast from struct" in outcome.stderr
    old_file = pa.py_buffer((tmp_path / "old").read_bytes())
    assert not is_parquet(old_file)
    assert decompress_rows(old_file) == rows
