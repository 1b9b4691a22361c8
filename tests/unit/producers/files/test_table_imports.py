"""A SQL table gets what its file has, or the import says what differs."""

import json
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.producers.files.source_files import ImportFileError
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from support.importing import open_source
from support.table_imports import import_table, write_column, write_lines, write_records
from support.table_rows import table_of

NUMBER_TYPES = ["DOUBLE", "FLOAT", "INTEGER", "BIGINT", "UBIGINT", "HUGEINT", "DECIMAL(12,2)"]
OTHER_TYPES = ["VARCHAR", "BOOLEAN", "DATE", "TIME", "TIMESTAMP", TIMESTAMPTZ, "UUID", "BLOB", "JSON", "INTEGER[]"]
ID = SqlColumn("id", "BIGINT")


def table_with(sql_type):
    return table_of(ID, SqlColumn("v", sql_type), primary_key=("id",))


def import_cells(folder, sql_type, cells, options=""):
    return import_table(table_with(sql_type), write_column(folder, "v", cells), options)


@pytest.mark.parametrize("sql_type", NUMBER_TYPES)
def test_all_numbers_have_the_same_spellings_and_codes(tmp_path, sql_type):
    cells = ["+7", "7.0", "7e+00", '" 7 "', "-999.00", "−999", "nan", '""', "1_0", "ERR"]
    imported = import_cells(tmp_path, sql_type, cells, "--null -999 --null NaN")
    assert imported.values("v") == [7] * 4 + [None] * 4
    assert imported.reasons[1].endswith('"ERR"; if this is a missing value, use --null ERR')


@pytest.mark.parametrize("sql_type", NUMBER_TYPES + OTHER_TYPES)
def test_named_missing_value_is_null_in_every_type(tmp_path, sql_type):
    assert import_cells(tmp_path, sql_type, ["none", "-1"], "--null none --null -1").values("v") == [None, None]


@pytest.mark.parametrize("sql_type", NUMBER_TYPES)
def test_one_decimal_comma_in_a_later_chunk_stops_the_import(tmp_path, monkeypatch, sql_type):
    monkeypatch.setattr("fluvial.producers.files.csv_file.BLOCK_BYTES", 1 << 13)
    with pytest.raises(ImportFileError, match='could be 2000, because of "19,90" in line 2002'):
        import_cells(tmp_path, sql_type, [*["2.000"] * 2000, "19,90"])


@pytest.mark.parametrize("beginning", ["2", "2.5"])
def test_contradiction_after_a_clear_beginning_stops_the_import(tmp_path, monkeypatch, beginning):
    monkeypatch.setattr("fluvial.producers.files.csv_file.BLOCK_BYTES", 1 << 13)
    with pytest.raises(ImportFileError, match='"19,90" in line 3003'):
        import_cells(tmp_path, "DOUBLE", [*[beginning] * 3000, "1.250", *["19,90"] * 30])


def test_devices_with_different_epoch_units_are_imported_with_a_note(tmp_path):
    imported = import_cells(tmp_path, TIMESTAMPTZ, ["1772360000000", "1772360000"])
    assert imported.values("v") == [datetime.fromtimestamp(1772360000, UTC)] * 2
    assert "--time-unit" in imported.notes


def test_null_spares_keys_and_digits_and_is_noted_in_other_texts(tmp_path):
    table = table_of(SqlColumn("id", "VARCHAR", is_nullable=False), SqlColumn("v", "VARCHAR"), primary_key=("id",))
    imported = import_table(table, write_lines(tmp_path, "id,v", "DE,0", "NA,NA"), "--null NA --null 0")
    assert (imported.values("id"), imported.values("v")) == (["DE", "NA"], ["0", None])
    assert '"NA" in v is null because of --null' in imported.notes


@pytest.mark.parametrize(
    ("sql_type", "cells", "options", "option"),
    [
        ("DECIMAL(12,2)", ["1.250", "980", "12.500", "19,90"], "", "--decimal"),
        ("DECIMAL(12,2)", ["$5.00", "$1,250.00"], "", "--decimal"),
        ("INTEGER", ["2.000", "5"], "", "--decimal"),
        ("INTEGER", ["2,000", "5"], "", "--decimal"),
        ("DATE", ["01/02/2026", "01/13/2026"], "--time-format day-first", "--time-format"),
    ],
)
def test_format_is_decided_for_the_whole_column(tmp_path, sql_type, cells, options, option):
    with pytest.raises(ImportFileError) as raised:
        import_cells(tmp_path, sql_type, cells, options)
    assert option in raised.value.hint


@pytest.mark.parametrize(
    ("sql_type", "cells", "options", "values"),
    [
        ("DECIMAL(12,2)", ["1.250", "19,90", "3,50-"], "--decimal ,", [1250, Decimal("19.9"), -3.5]),
        ("DECIMAL(12,2)", ["1,23,456.50", "(2.00)"], "--decimal .", [123456.5, -2]),
        ("BOOLEAN", ["t", "No", "WAHR", "0", "NA"], "", [True, False, True, False, None]),
        ("TIME", ["8:05", "12:30 AM", "1:02:03 pm"], "", [time(8, 5), time(0, 30), time(13, 2, 3)]),
        ("INTEGER[]", ["[1, -999]"], "--null -999", [[1, None]]),
        ("DATE", ["2026-03-01T00:00:00.000Z"], "", [date(2026, 3, 1)]),
        ("INTEGER[]", ["{1,NULL}", "{}"], "", [[1, None], []]),
        ("VARCHAR[]", ['{a,"b, c","NULL"}'], "", [["a", "b, c", "NULL"]]),
        ("VARCHAR[]", ['["NA"]'], "", [["NA"]]),
        ("FLOAT", ["21.5", "0.500000000"], "", [21.5, 0.5]),
    ],
)
def test_ordinary_spellings_need_no_note(tmp_path, sql_type, cells, options, values):
    imported = import_cells(tmp_path, sql_type, cells, options)
    assert (imported.values("v"), imported.notes) == (values, "")


def test_integer_that_a_spreadsheet_has_shortened_is_rejected(tmp_path):
    assert "shortened" in import_cells(tmp_path, "BIGINT", ["1", "4.00638E+12"]).reasons[0]


@pytest.mark.parametrize("sql_type", ["DOUBLE", "DECIMAL(12,2)"])
def test_decimal_comma_applies_to_the_texts_among_json_numbers(tmp_path, sql_type):
    path = write_records(tmp_path, [{"id": 1, "v": 1.25}, {"id": 2, "v": "1.250"}])
    assert import_table(table_with(sql_type), path, "--decimal ,").values("v") == [1.25, 1250]


@pytest.mark.parametrize(
    ("sql_type", "cells", "effect"),
    [
        ("BIGINT", ["7", "007"], "loses its leading"),
        ("DOUBLE", ["2.1", "2.10"], "loses its last zero"),
        ("DOUBLE", ["1", "9007199254740993"], "is rounded"),
        ("FLOAT", ["1", "1234567.89"], "is rounded"),
        ("DOUBLE", ["3.2", "3.20"], "loses its last zero"),
        ("BLOB", ["a", "0x01FF"], "is stored as these characters"),
        ("DOUBLE", ["1", "NaN"], "makes every sum NaN"),
        ("VARCHAR", ["a", "NULL"], "is stored as a text"),
        ("TIMESTAMP", ["2026-03-01 10:00", "2026-03-01 10:00+02:00"], "is converted to UTC"),
        ("TIME", ["10:00", "10:00:00.123456789"], "is cut to microseconds"),
        ("DATE", ["13.03.26", "13.03.55"], "is taken for a year after 2000"),
    ],
)
def test_changed_value_is_noted(tmp_path, sql_type, cells, effect):
    notes = import_cells(tmp_path, sql_type, cells, "--time-format day-first").notes
    assert f'line 3: "{cells[1]}" in v {effect}' in notes


def test_rows_that_replace_each_other_are_noted_unless_they_are_versions(tmp_path):
    path = write_lines(tmp_path, "id,v", "1,5", "2,5", "1,6")
    assert "lines 2 and 4: different rows have the same id" in import_table(table_with("BIGINT"), path).notes
    versioned = table_of(ID, SqlColumn("v", "BIGINT"), primary_key=("id",), version=("v",))
    assert not import_table(versioned, path).notes


def test_left_out_and_empty_columns_are_noted(tmp_path):
    notes = import_table(table_with("BIGINT"), write_lines(tmp_path, "ID,w", "1,5")).notes
    assert "no such column: w." in notes
    assert "no line has a value for v" in notes


def test_field_of_a_later_record_is_noted(tmp_path):
    records = [*({"id": number, "v": {"a": 1}} for number in range(1100)), {"id": -1, "card": {"refund": 5}}]
    assert "no such column: card.refund." in import_table(table_with("JSON"), write_records(tmp_path, records)).notes


@pytest.mark.parametrize("keys", [{"time": "at"}, {"time": "at", "key": "id"}, {"primary_key": ("at",)}], ids=str)
def test_order_of_the_file_resolves_the_repeated_hour(tmp_path, keys):
    table = table_of(SqlColumn("at", TIMESTAMPTZ, is_nullable=False), ID, **keys)
    path = write_column(tmp_path, "at", [f"2025-10-26 0{hour}:00" for hour in (2, 2, 3)])
    times = import_table(table, path, "--timezone Europe/Berlin").values("at")
    assert times == [datetime(2025, 10, 26, hour, tzinfo=UTC) for hour in range(3)]


def test_two_series_are_not_taken_for_the_repeated_hour(tmp_path):
    table = table_of(SqlColumn("at", TIMESTAMPTZ, is_nullable=False), ID, time="at")
    path = write_column(tmp_path, "at", [f"2025-10-26 0{hour}:00" for hour in (1, 1, 2, 2, 3, 3)])
    assert len(import_table(table, path, "--timezone Europe/Berlin").reasons) == 2


@pytest.mark.parametrize(("count", "size"), [(300, 1_000), (2, 300_000)])
def test_large_object_may_have_an_item_in_each_line(tmp_path, count, size):
    features = ",\n".join(json.dumps({"id": number, "shape": "x" * size}) for number in range(count))
    source = open_source(write_lines(tmp_path, f'{{"features":[{features}]}}'), explode=("features",))
    [chunk] = source.chunks(["features.id"], ())
    assert chunk.columns["features.id"].to_pylist() == list(range(count))


def test_column_without_a_name_is_noted(tmp_path):
    [finding] = open_source(write_lines(tmp_path, ",id,v", "17,1,5")).findings()
    assert finding.startswith("column 1 has no name, and is left out")


def test_decimal_comma_applies_to_nested_numbers(tmp_path):
    path = write_records(tmp_path, [{"id": 1, "v": {"prices": ["1.250", "2,5", 1.125], "code": "1.250"}}])
    imported = import_table(table_with("STRUCT(prices DOUBLE[], code VARCHAR)"), path, "--decimal ,")
    assert imported.values("v") == [{"prices": [1250, 2.5, 1.125], "code": "1.250"}]


def test_bytea_of_postgresql_is_decoded_in_formats_without_bytes(tmp_path):
    imported = import_cells(tmp_path, "BLOB", [r"\x01ff7a", r"\\x00", r"\x", "plain", ""])
    assert (imported.values("v"), imported.notes) == ([b"\x01\xffz", b"\0", b"", b"plain", None], "")
    assert import_cells(tmp_path, "BLOB[]", [r'{"\\x01ff"}']).values("v") == [[b"\x01\xff"]]
    table = table_with("BLOB")
    assert import_table(table, write_records(tmp_path, [{"id": 1, "v": r"\x01"}])).values("v") == [b"\x01"]
    pq.write_table(pa.table({"id": [1], "v": [rb"\x01"]}), tmp_path / "bytes.parquet")
    assert import_table(table, tmp_path / "bytes.parquet").values("v") == [rb"\x01"]
