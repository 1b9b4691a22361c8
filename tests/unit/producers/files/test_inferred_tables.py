"""The table and the options that are suggested for a file, however it writes its times and numbers."""

from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.producers.files.formats import ReadOptions, open_sources
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.input_files import input_files
from fluvial.producers.files.source_files import ImportFileError
from fluvial.producers.files.suggest.tables import FileTable, infer_table


def infer_file(path: Path) -> FileTable:
    return infer_table("sales", open_sources(input_files([path], None), ReadOptions()), ImportRequest())


def infer_lines(folder: Path, *lines: str) -> FileTable:
    (folder / "sales.csv").write_text("\n".join(lines) + "\n")
    return infer_file(folder / "sales.csv")


@pytest.mark.parametrize(
    ("time", "options"),
    [
        ("2026-03-14T10:00:00Z", ""),
        ("1773482400", ""),
        ("2026/03/14 10:00", "--timezone UTC"),
        ("14 Mar 2026 10:00", "--timezone UTC"),
        ("01.03.2026 10:00", "--time-format day-first --timezone UTC"),
        ("3/14/2026 10:00 AM", "--time-format month-first --timezone UTC"),
        ("46095.5", "--time-format spreadsheet --timezone UTC"),
    ],
)
def test_time_is_found_above_a_row_of_totals(tmp_path: Path, time: str, options: str) -> None:
    inferred = infer_lines(tmp_path, "store;sold_at;items", f"a;{time};1", f"a;{time};2", "Total;;3")
    assert inferred.table.time == "sold_at"
    assert " ".join(inferred.options) == options


@pytest.mark.parametrize(
    ("cells", "decimal"), [("1.200;1.234,50", ","), ("1 200;1 234,50", ","), ("1,200;1,234.50", ".")]
)
def test_numbers_with_separators_keep_their_types(tmp_path: Path, cells: str, decimal: str) -> None:
    inferred = infer_lines(tmp_path, "id;items;price", f"1;{cells}", "2;3;4")
    assert [column.type for column in inferred.table.columns] == ["BIGINT", "BIGINT", "DECIMAL(18,2)"]
    assert inferred.options == (f"--decimal {decimal}",)


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        (["a;01/03/2026", "a;02/03/2026"], "the day or the month could come first in 01/03/2026"),
        (["a;1,200", "b;3,400"], "two ways"),
        (["a;1773482400", "a;1773482401"], "neither a column of times"),
        ([], "has no rows"),
    ],
)
def test_nothing_is_guessed(tmp_path: Path, rows: list[str], problem: str) -> None:
    with pytest.raises(ImportFileError, match=problem):
        infer_lines(tmp_path, "store;sold", *rows)


def test_file_of_invalid_lines_is_refused_with_the_first_reason(tmp_path: Path) -> None:
    (tmp_path / "sales.json").write_text('// export\n[\n {\n  "id": 1\n }\n]\n')
    with pytest.raises(ImportFileError, match="line 1: not JSON"):
        infer_file(tmp_path / "sales.json")


def test_version_is_no_date(tmp_path: Path) -> None:
    table = infer_lines(tmp_path, "id;version;bought", "1;1.12.10;14.03.2026").table
    assert [column.type for column in table.columns] == ["BIGINT", "VARCHAR", "DATE"]


def test_key_repeats_and_time_is_in_every_row(tmp_path: Path) -> None:
    rows = "1;a;2026-03-03 10:00;2026-03-01 10:00", "2;a;;2026-03-02 10:00"
    table = infer_lines(tmp_path, "order_id;store;shipped_at;created_at", *rows).table
    assert (table.key, table.time) == ("store", "created_at")


def test_declared_types_count_where_the_values_would_mislead(tmp_path: Path) -> None:
    columns = {"id": [1.0], "weight": [2.0], "rate": [Decimal("0.1234")], "phone": ["+15550100123"]}
    pq.write_table(pa.table(columns), tmp_path / "sales.parquet")
    table = infer_file(tmp_path / "sales.parquet").table
    assert [column.type for column in table.columns] == ["BIGINT", "DOUBLE", "DECIMAL(4,4)", "VARCHAR"]
