"""All output formats contain the same data."""

import csv
import io
import json
import re
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.arrow import UTC_MS, arrow_array, arrow_type
from fluvial.base.output.tabular import (
    FileError,
    Format,
    align_columns,
    atomic_file,
    write,
    write_batches,
)

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
TABLE = pa.table(
    {
        "sensor_id": pa.array(["a", 'ä,"b"']),
        "window_start": pa.array([NOON, NOON.replace(microsecond=5000)], UTC_MS),
        "day": pa.array([date(2026, 3, 1)] * 2, pa.date32()),
        "count": pa.array([60, 7], pa.int64()),
        "mean": pa.array([21.123456789, float("nan")]),
        "final": pa.array([True, False]),
        "top": pa.array([["x", "y"], []], pa.list_(pa.string())),
        "unit": pa.array([None, "°C"]),
    }
)


def written(fmt: Format) -> bytes:
    out = io.BytesIO()
    write(TABLE, fmt, out)
    return out.getvalue()


def test_json_lines_are_rfc_3339_and_have_no_nan() -> None:
    rows = [json.loads(line) for line in written("json").decode().splitlines()]
    assert rows[0] == {
        "sensor_id": "a",
        "window_start": "2026-03-01T12:00:00.000Z",
        "day": "2026-03-01",
        "count": 60,
        "mean": 21.123456789,
        "final": True,
        "top": ["x", "y"],
        "unit": None,
    }
    assert rows[1]["window_start"] == "2026-03-01T12:00:00.005Z"
    assert rows[1]["mean"] is None


def test_csv_round_trips() -> None:
    rows: list[dict[str, Any]] = list(csv.DictReader(io.StringIO(written("csv").decode())))
    assert [r["sensor_id"] for r in rows] == ["a", 'ä,"b"']
    assert rows[0]["window_start"] == "2026-03-01T12:00:00.000Z"
    assert float(rows[0]["mean"]) == 21.123456789
    assert json.loads(rows[0]["top"]) == ["x", "y"]


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        ('=HYPERLINK("http://a.example","b")', '\'=HYPERLINK("http://a.example","b")'), ("+1+1", "'+1+1"), ("-x", "'-x"),
        ("@SUM(A1)", "'@SUM(A1)"), ("\tx", "'\tx"), ("\rx", "'\rx"), ("＝1+1", "'＝1+1"), (" =1+1", " '=1+1"),
        ("x;=1+1;y", "x;'=1+1;y"), ("-5.2", "-5.2"), ("+3e-7", "+3e-7"), ("sensor-7", "sensor-7"), ("a=b", "a=b"), ("", ""),
        (None, ""),
    ],
)  # fmt: skip
def test_formulas_in_spreadsheet_cells_are_escaped(text: str | None, cell: str) -> None:
    table = pa.table({"n": [-5.2], "text": pa.array([text], pa.string()), "list": [[text]]})
    out, streamed = io.BytesIO(), io.BytesIO()
    write(table, "spreadsheet", out)
    write_batches(table.to_batches(), table.schema, "spreadsheet", streamed)
    assert out.getvalue() == streamed.getvalue()
    [row] = csv.DictReader(io.StringIO(out.getvalue().decode(), newline=""))
    assert (row["n"], row["text"]) == ("-5.2", cell)
    write(table, "csv", exact := io.BytesIO())
    [row] = csv.DictReader(io.StringIO(exact.getvalue().decode(), newline=""))
    assert row["text"] == (text or "")


@given(st.lists(st.text(alphabet="=+-@;,\t\r\n\" 'a1.", max_size=12), min_size=1))
def test_formulas_are_escaped_for_every_separator(texts: list[str]) -> None:
    out = io.BytesIO()
    write(pa.table({"first": texts, "text": texts, "list": [texts] * len(texts)}), "spreadsheet", out)
    for separator in ",;":
        for row in csv.reader(io.StringIO(out.getvalue().decode(), newline=""), delimiter=separator):
            for cell in row:
                begin = cell.lstrip(' "\t\r\n')[:1]
                assert begin not in tuple("=+-@") or re.match(r"[+-]\d+(\.\d+)?(,|$)", cell), (separator, cell)


def test_parquet_and_arrow_preserve_types() -> None:
    parquet = pyarrow.parquet.read_table(io.BytesIO(written("parquet")))
    arrow = pyarrow.ipc.open_stream(written("arrow")).read_all()
    for found in (parquet, arrow):
        assert found.column("window_start").type == UTC_MS
        assert found.column("day").type == pa.date32()
        assert found.column("top").to_pylist() == [["x", "y"], []]


def test_numbers_are_right_aligned() -> None:
    lines = align_columns(TABLE.select(["window_start", "count", "mean", "final", "top"])).splitlines()
    assert lines == [
        "window_start              count     mean  final  top",
        "2026-03-01T12:00:00Z         60  21.1235  yes    x, y",
        "2026-03-01T12:00:00.005Z      7      nan  no",
    ]


def test_empty_table_has_a_header() -> None:
    assert align_columns(TABLE.slice(0, 0).select(["count", "mean"])) == "count  mean\n"


def test_driver_values_are_converted_to_arrow() -> None:
    class Date:
        def date(self) -> date:
            return date(2026, 3, 1)

    assert arrow_array([Date(), None], "date").to_pylist() == [date(2026, 3, 1), None]
    naive = arrow_array([NOON.replace(tzinfo=None), None], "timestamp")
    assert (naive.type, naive[0].as_py()) == (UTC_MS, NOON)
    assert arrow_array([["a"], None], "frozen<list<text>>").to_pylist() == [["a"], None]
    assert arrow_type("frozen<list<double>>") == pa.list_(pa.float64())
    assert arrow_array([1], "varint").to_pylist() == ["1"]


def test_long_lists_are_shortened() -> None:
    table = pa.table({"top": [["a", "b", "c", "d", "e", "f", "g"], ["a"]]})
    assert align_columns(table).splitlines() == ["top", "a, b, c, d, e … 2 more", "a"]


def test_control_characters_are_escaped() -> None:
    table = pa.table({"sensor_id": ["a\x1b[2Jb\n", "é 👩‍🔬"]})
    assert align_columns(table).splitlines()[1:] == [r"a\x1b[2Jb\n", "é 👩‍🔬"]


def test_incomplete_file_does_not_replace_the_old_one(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("before")
    with pytest.raises(ValueError, match="midway"), atomic_file(path) as file:
        file.write(b"half")
        raise ValueError("midway")
    assert path.read_text() == "before"
    with atomic_file(path) as file:
        file.write(b"all")
    assert path.read_text() == "all"
    assert list(tmp_path.iterdir()) == [path]


def test_device_is_written_directly() -> None:
    with atomic_file(Path("/dev/null")) as file:
        file.write(b"x")
    assert Path("/dev/null").is_char_device()


def test_unwritable_file_is_reported(tmp_path: Path) -> None:
    path, message = tmp_path / "nowhere" / "rows.csv", r"rows.csv: No such file.*choose a file that can be written"
    with pytest.raises(FileError, match=message), atomic_file(path):
        pass
