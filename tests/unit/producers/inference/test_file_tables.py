"""The table and the options that are suggested for a file, however it writes its times and numbers."""

from datetime import date
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.producers.files.formats import FileOptions, open_sources
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.input_files import input_files
from fluvial.producers.files.source_files import ImportFileError
from fluvial.producers.inference.files.tables import infer_table
from fluvial.producers.inference.measures import Measure, MeasureKind
from fluvial.producers.inference.statements import InferredTable
from support.importing import open_source
from support.table_imports import infer_and_import, write_column, write_lines, write_records


def infer_file(path: Path) -> InferredTable:
    return infer_table("sales", open_sources(input_files([path], None), FileOptions()), ImportRequest())


def infer_lines(folder: Path, *lines: str) -> InferredTable:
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
    ("cells", "advice"),
    [
        (["01/03/2026", "02/03/2026"], "--time-format day-first"),
        (["1,200", "3,400"], "--decimal , if 1,200"),
        (["1.200", "950"], "--decimal , if 1.200"),
        (["3.2", "3.20", "3.19"], "has 3.20, and the same with fewer zeros"),
        (["1.5", "2", "ERR"], "--null ERR"),
    ],
)
def test_ambiguous_values_stay_texts(tmp_path: Path, cells: list[str], advice: str) -> None:
    inferred, imported = infer_and_import(write_column(tmp_path, "sold", cells))
    assert imported.values("sold") == cells
    assert advice in " ".join(inferred.notes)


def test_file_without_rows_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ImportFileError, match="has no rows"):
        infer_lines(tmp_path, "store;sold")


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


@pytest.mark.parametrize(
    ("name", "cells", "sql_type", "values"),
    [
        ("firmware_version", ["2.1", "2.20"], "VARCHAR", None),
        ("app", ["2.1", "2.10", "2.9"], "VARCHAR", None),
        ("app", ["3.20", "3.200"], "VARCHAR", None),
        ("depth", ["3.20", "3.25", "4.5"], "DOUBLE", [3.2, 3.25, 4.5]),
        ("depth", ["3,2", "3,20"], "DOUBLE", [3.2, 3.2]),
        ("temperature", ["3.2", "3.20"], "DOUBLE", [3.2, 3.2]),
        ("stock", ["41001", "41003", "41002B"], "VARCHAR", None),
        ("colour", ["1234", "12E4"], "VARCHAR", None),
        ("week", ["2026-W10"], "VARCHAR", None),
        ("lap", ["1:30"], "VARCHAR", None),
        ("country", ["NA", "DE"], "VARCHAR", None),
        ("remark", ["a", "\\N"], "VARCHAR", ["a", None]),
        ("no2", [".5", "-.25", "5.", "1e5", "−2", "+3", "NA"], "DOUBLE", [0.5, -0.25, 5, 1e5, -2, 3, None]),
        ("mass", ["1234567890123.5", "0.10000000000000001"], "DOUBLE", [1234567890123.5, 0.1]),
        ("mass", ["9007199254740993", "0.5"], "DECIMAL(18,1)", [9007199254740993, 0.5]),
        ("wei", ["1", str(10**20 + 1)], "DECIMAL(38,0)", [1, 10**20 + 1]),
        ("customer_id", ["17850.0", ""], "BIGINT", [17850, None]),
        ("price", ["0.125", "2"], "DECIMAL(18,3)", [0.125, 2]),
        ("price", ["$1,234.50", "($2.00)", "-$3"], "DECIMAL(18,2)", [1234.5, -2, -3]),
        ("price", ["$1", "€2"], "VARCHAR", None),
        ("share", ["12,5 %", "3 %"], "DOUBLE", [12.5, 3]),
        ("booked", ["02.03.26", "13.03.26"], "DATE", [date(2026, 3, 2), date(2026, 3, 13)]),
        ("time", ["1772360000", "1772360000000"], "BIGINT", [1772360000, 1772360000000]),
    ],
)
def test_type_loses_nothing(tmp_path, name, cells, sql_type, values) -> None:
    inferred, imported = infer_and_import(write_column(tmp_path, name, cells))
    assert inferred.table.columns[1].type == sql_type
    assert imported.values(name) == (values or cells)


@pytest.mark.parametrize(
    ("usual", "rare", "value"),
    [("7", "007", "007"), ("7", "7.5", 7.5), ("1.250", "19,5", 19.5), ("01/02/2026", "01/13/2026", date(2026, 1, 13))],
)
def test_one_value_in_a_later_chunk_decides(tmp_path, monkeypatch, usual, rare, value) -> None:
    monkeypatch.setattr("fluvial.producers.files.csv_file.BLOCK_BYTES", 1 << 13)
    _, imported = infer_and_import(write_column(tmp_path, "sold", [*[usual] * 3001, rare, usual]))
    assert imported.values("sold")[3001] == value


def test_key_that_repeats_late_is_no_primary_key(tmp_path) -> None:
    ids = [*range(4001), *range(4000, 5000)]
    table = infer_lines(tmp_path, "order_id,date", *(f"{number},2026-03-01" for number in ids)).table
    assert (table.primary_key, table.time) == ((), "date")


@pytest.mark.parametrize(
    "lines",
    [
        ["name,region,placeid", "a,north,7", "a,south,8", "b,north,9"],
        ["country,year,people", "a,2020,1", "a,2021,2", "b,2020,3"],
        ["name,team,score", "Ada,red,NA", "Bob,red,3"],
        ["width,height", "1.5,2", "1.5,2"],
        ["id,shipped_at", "1,2026-03-01 10:00", "2,2026-03-01 11:00", "3,"],
        ["id,due_at", "1,2026-03-01 10:00", "2,2999-03-01 11:00"],
    ],
)
def test_file_without_event_times_keeps_all_rows(tmp_path, lines) -> None:
    inferred, imported = infer_and_import(write_lines(tmp_path, *lines))
    assert (inferred.table.primary_key, inferred.table.time) == ((), None)
    assert (len(imported.rows), imported.notes) == (len(lines) - 1, "")


@pytest.mark.parametrize(
    ("name", "header", "first_id", "is_key"),
    [
        ("customers", "customer_id,city", 1, True),
        ("customers_2026", "id,city", 1, True),
        ("cities", "city_code,population", 1, True),
        ("customers", "customer_id,date", 1, True),
        ("orders", "order_id,amount", 1, True),
        ("export", "id,amount", 5_000, True),
        ("export", "id,amount", 1, False),
        ("sales", "customer_id,amount", 1, False),
        ("sales", "customer_id,date,amount", 1, False),
        ("sales", "customer_id,date", 1, False),
        ("sales_by_customer", "customer_id,amount", 1, False),
        ("payments", "invoice_id,date,amount", 5_000, False),
        ("meters", "meter_id,date,kwh", 1, False),
        ("rows", "row_id,amount", 1, False),
    ],
)
def test_only_the_id_of_the_rows_themselves_is_a_primary_key(tmp_path, name, header, first_id, is_key) -> None:
    key, *others = header.split(",")
    cells = {"city": "c{}", "date": "2026-03-1{}"}
    lines = (",".join([str(first_id + n), *(cells.get(c, "2{}.5").format(n % 2) for c in others)]) for n in range(30))
    table = infer_table(name, [open_source(write_lines(tmp_path, header, *lines))], ImportRequest()).table
    assert table.primary_key == ((key,) if is_key else ())


def test_date_with_a_short_year_is_the_time(tmp_path) -> None:
    path = write_lines(tmp_path, "Konto;Buchungstag;Betrag", "K1;02.03.26;-1.250,00", "K1;13.03.26;-3,20")
    inferred, imported = infer_and_import(path)
    assert imported.values("Buchungstag") == [date(2026, 3, day) for day in (2, 13)]
    assert inferred.view.measure == Measure("Betrag", MeasureKind.AMOUNT)


def test_fields_of_later_records_are_declared(tmp_path) -> None:
    records = [{"id": number, "card": None, "extra": "word", "seen": {f"u{number % 200}": 1}} for number in range(1100)]
    last = {"id": -1, "refund": 5, "card": {"kind": "debit"}, "extra": {"a": 1}}
    _, imported = infer_and_import(write_records(tmp_path, [*records, last]))
    assert imported.rows[0] == {"id": 0, "refund": None, "card_kind": None, "extra": '"word"', "seen": '{"u0":1}'}
    assert imported.rows[-1] == {"id": -1, "refund": 5, "card_kind": "debit", "extra": '{"a":1}', "seen": None}
    assert not imported.notes


def test_uplinks_need_no_mapping_and_get_the_mean_of_a_measure(tmp_path) -> None:
    uplink = {"app_eui": "00", "dev_eui": "A8", "_place": {"latitude": 45.1}, "decoded": {"temperature": 7.5}}
    path = write_records(tmp_path, [uplink | {"reported_at": 1772360000 + second} for second in range(2)])
    inferred, imported = infer_and_import(path)
    assert (inferred.table.key, inferred.options) == ("dev_eui", ())
    assert inferred.view.measure == Measure("decoded_temperature", MeasureKind.LEVEL)
    assert imported.values("place_latitude") == [45.1, 45.1]


def test_parquet_keeps_its_values(tmp_path) -> None:
    row = {"id": 1, "data": b"\xff", "flags": [True], "days": [date(2026, 3, 1)], "grid": [[1.5]]}
    columns = {name: [value] for name, value in row.items()} | {
        "large": pa.array([2**64 - 1], pa.uint64()),
        "price": pa.array([21.3], pa.float32()),
        "kind": pa.array(["a"]).dictionary_encode(),
        "place": [{"x": 1}],
        "parts": [[{"x": 1}]],
    }
    pq.write_table(pa.table(columns), tmp_path / "sales.parquet")
    _, imported = infer_and_import(tmp_path / "sales.parquet")
    others = {"large": 2**64 - 1, "price": Decimal("21.3"), "kind": "a", "place_x": 1, "parts": '[{"x":1}]'}
    assert (imported.rows, imported.notes) == ([row | others], "")


def test_unread_values_are_not_taken_for_unique(tmp_path) -> None:
    pq.write_table(pa.table({"id": pa.array([bytes(16)] * 30, pa.uuid())}), tmp_path / "sales.parquet")
    assert infer_file(tmp_path / "sales.parquet").table.primary_key == ()


def test_only_row_with_a_future_time_is_no_row_of_totals(tmp_path) -> None:
    assert infer_lines(tmp_path, "season,starts_at", "summer,2999-06-21 10:00").table.time is None


def test_reading_only_a_part_is_noted(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("fluvial.producers.files.csv_file.BLOCK_BYTES", 1 << 13)
    monkeypatch.setattr("fluvial.producers.inference.files.file_columns.MAX_BYTES", 1)
    assert infer_file(write_column(tmp_path, "sold", ["1"] * 5000)).notes[0].startswith("Only the first")


def test_first_row_of_a_file_without_names_is_data(tmp_path) -> None:
    _, imported = infer_and_import(write_lines(tmp_path, "5.1,3.5,rose", "4.9,3.0,rose"))
    assert imported.values("column_1") == [5.1, 4.9]


def test_advice_for_a_missing_value_keeps_the_usual_ones(tmp_path) -> None:
    assert "--null NA --null -999." in infer_file(write_column(tmp_path, "depth", ["1.5", "NA", "-999"])).notes[0]


def test_first_row_with_a_word_among_numbers_is_no_row_of_units(tmp_path) -> None:
    _, imported = infer_and_import(write_lines(tmp_path, "sku,size", "A-1,XL", "B-20,42"))
    assert imported.values("size") == ["XL", "42"]


def test_ip_addresses_are_no_numbers_with_thousands(tmp_path) -> None:
    addresses = ["10.100.200.100", "192.168.100.200"]
    assert infer_and_import(write_column(tmp_path, "host", addresses))[1].values("host") == addresses


def test_spellings_that_become_one_number_are_noted(tmp_path) -> None:
    assert "declare it as VARCHAR" in infer_file(write_column(tmp_path, "item", ["3.2", "3.20", "3.05"])).notes[0]


@pytest.mark.parametrize(
    "lines",
    [
        ['"state","celsius"', '"1","in use",20.5', '"5","in use",20.5'],
        ['"state";"celsius"', '"Fiat 128";"in use";20.5', '"Valiant";"in use";20.5'],
        ["date;celsius", "1;2026-03-01 10:00;20,5", "2;2026-03-01 11:00;21,5"],
        ["room,celsius", "1,20,5", "2,21,5"],
        ["low;high", "1;18,5;20,5", "2;19,5;21,5"],
        ['"id","celsius"', '"1","20","5"', '"2","21","5"'],
        ['"room","celsius"', '"a",20,5', '"a",21,5'],
        ['"date","celsius"', '"2026-03-01",20,5', '"2026-03-02",21,5'],
    ],
)
def test_header_that_lacks_a_cell_shifts_no_column(tmp_path, lines) -> None:
    with pytest.raises(ImportFileError, match="row name, as from R, add a name"):
        infer_lines(tmp_path, *lines)


@pytest.mark.parametrize(("authors", "groups"), [(3, ("author",)), (20, ())])
def test_first_view_has_groups_of_several_rows_and_the_only_measure(tmp_path, authors, groups) -> None:
    rows = [f"{row % 19},u{row % authors},2026-03-01T10:00:00Z,45.1,200,{row}" for row in range(20)]
    inferred = infer_lines(tmp_path, "tweet_id,author,created_at,lat,status,likes", *rows)
    assert (inferred.view.groups, inferred.view.measure) == (groups, Measure("likes", MeasureKind.AMOUNT))


@pytest.mark.parametrize(
    ("names", "rows"),
    [
        ("state;celsius", ["1;on;20.5", "2;off;21.5"]),
        ("state;celsius", ["1;on;20.5;", "2;off;21.5;"]),
        ("gears;celsius", ["Fiat 128;4;20.5", "Valiant;3;21.5"]),
        ("date;celsius", ["1;2026-03-01 10:00;20.5", "2;2026-03-01 11:00;21.5"]),
    ],
)
def test_delimiter_after_the_header_does_not_hide_row_names(tmp_path, names, rows) -> None:
    with pytest.raises(ImportFileError, match="move that delimiter to the start"):
        infer_lines(tmp_path, f"{names};", *rows)
    assert infer_and_import(write_lines(tmp_path, f";{names}", *rows))[1].values("celsius") == [20.5, 21.5]


def test_time_shows_that_the_last_column_has_no_name(tmp_path) -> None:
    path = write_lines(tmp_path, "date;celsius;", "2026-03-01 10:00;20.5;ok", "2026-03-01 11:00;21.5;ok")
    assert infer_and_import(path)[1].values("celsius") == [20.5, 21.5]
