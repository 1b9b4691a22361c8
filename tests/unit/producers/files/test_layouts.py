"""The layout of CSV files is inferred, and what is ambiguous is rejected with the option that decides."""

from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from fluvial.errors import FluvialError
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.files import csv_file
from fluvial.producers.files.csv_file import CsvFile
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.source_files import ImportFileError
from support.import_command import ImportCommand
from support.importing import built, events, open_source, rejected

TIME = "2024-01-01T00:00:00Z"
ROWS = f"sensor_id,metric,event_time,value\na,t,{TIME},1\nb,t,{TIME},2\n"
PLAIN = [("a", "t", 1.0), ("b", "t", 2.0)]


def read(path: Path, text: str | bytes) -> list[tuple[str, str, float]]:
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    chunks = built(path, ImportRequest())
    assert not rejected(chunks)
    return [(e["sensor_id"], e["metric"], e["value"]) for e in events(chunks)]


@pytest.mark.parametrize("block", [64, 1 << 20])
@pytest.mark.parametrize(
    "text",
    [
        ROWS.replace(",", ";"),
        ROWS.replace(",", "\t"),
        ROWS.replace(",", "|"),
        ROWS.replace("\n", "\r"),
        ROWS.replace("\n", ",\n"),
        ROWS.replace("\n", ",\n").replace("value,", "value"),
        ROWS.replace("\n", " \n").replace(",", " , "),
        "sep=;\n" + ROWS.replace(",", ";"),
        "Export of 2024-01-01\n\n" + ROWS,
        "Station: A, north\nExported: 2024-05-01, 10:00\nBy: X, Y\n\n" + ROWS,
        "Station;7;;\n;;;\n" + ROWS.replace(",", ";") + ";;;\n;;;\n",
        ROWS.replace("value\n", "value\n-,text,UTC,°C\n"),
        ROWS.replace("sensor_id", "Sensor_ID").replace("value", "VALUE\u00a0"),
        ROWS.replace("sensor_id", "Sensor ID").replace("event_time", "event time"),
        ROWS.replace("value\n", "value\n   \n"),
        ROWS.replace("a,t", "\u00a0a\u202f,t "),
        ROWS.replace("\nb,", "\nsensor_id,metric,event_time,value\nb,"),
        "# logger: 7\n# columns: a, b, c, d\n" + ROWS,
        ROWS + "\0\0\0",
        ROWS + "\x1a",
        "#group,false,true,false\n#default,,,\n"
        + ROWS.replace("\nb,", "\n\n#group,false,true,false\n#default,,,\nsensor_id,metric,event_time,value\nb,"),
    ],
)
def test_same_table_in_another_layout_gives_the_same_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, block: int
) -> None:
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", block)
    assert read(tmp_path / "f.csv", text) == PLAIN


def test_findings_describe_an_unusual_layout(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("Title\nid;t\n;°C\na;1\nb;2\n")
    assert CsvFile(InputFile.at(path)).findings() == (
        "cells are separated by semicolons", "column names are in line 2", "line 3 has no values and is skipped, as units",
    )  # fmt: skip
    path.write_text(ROWS)
    assert CsvFile(InputFile.at(path)).findings() == ()


def test_ambiguous_delimiter_must_be_specified(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("Temp, C;Hum, %\n1,5;2,5\n")
    with pytest.raises(ImportFileError, match=r"separated by comma or semicolon.*--delimiter"):
        CsvFile(InputFile.at(path))
    assert CsvFile(InputFile.at(path), ";").available() == ["Temp, C", "Hum, %"]


def test_tsv_files_have_tabs_even_if_other_delimiters_fit(tmp_path: Path) -> None:
    path = tmp_path / "f.tsv"
    path.write_text("name, first\tcity\nDoe, J\tParis\n")
    source = open_source(path)
    assert source.available() == ["name, first", "city"]


def test_dates_with_words_are_not_taken_for_units(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("id,at\na,Fri 3 May 2024\nb,3 May 09:05\nc,1\n")
    assert sum(len(c) for c in CsvFile(InputFile.at(path)).chunks(["id"], [])) == 3


def test_header_line_can_be_specified(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("g1,g1\nid,t\na,1\n")
    assert CsvFile(InputFile.at(path), header_line=2).available() == ["id", "t"]
    with pytest.raises(ImportFileError, match=r"no line 9.*--header-line"):
        CsvFile(InputFile.at(path), header_line=9)


def test_names_in_other_letter_case_must_be_unique(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("T,t,Hum\n1,2,3\n")
    assert CsvFile(InputFile.at(path)).missing(["T", "t", "HUM"]) == []
    path.write_text("TEMP,Temp\n1,2\n")
    with pytest.raises(ImportFileError, match=r"'temp' twice"):
        CsvFile(InputFile.at(path)).missing(["temp"])


@pytest.mark.parametrize(
    ("word", "encoding"),
    [("Büro", "cp1252"), ("łódź", "cp1250"), ("Москва", "cp1251"), ("Größe", "cp850"), ("温度", "gb18030")],
)
def test_code_page_is_never_guessed_even_if_one_line_needs_it(tmp_path: Path, word: str, encoding: str) -> None:
    path = tmp_path / "f.csv"
    path.write_bytes(("id,n\n" + "a,1\n" * 500 + f"{word},1\n").encode(encoding))
    with pytest.raises(FluvialError, match=rf"(?s)line 502: the text is not UTF-8.*\n  --encoding {encoding} +{word} "):
        open_source(path)
    (chunk,) = open_source(path, encoding=encoding).chunks(["id"], [])
    assert chunk.columns["id"][-1].as_py() == word.encode()


def test_several_spaces_are_one_delimiter_except_in_quotes(tmp_path: Path) -> None:
    path = tmp_path / "f.txt"
    path.write_text('  id     note   n\n   1   "a  b"  20 \r\n  12        c   3')
    chunks = CsvFile(InputFile.at(path), " ").chunks(["id", "note", "n"], [])
    cells = [
        row for chunk in chunks for row in zip(*(column.to_pylist() for column in chunk.columns.values()), strict=True)
    ]
    assert cells == [(b"1", b"a  b", b"20"), (b"12", b"c", b"3")]


@pytest.mark.parametrize("empty", ["", " ", ",,,"])
def test_lines_without_cells_are_skipped(tmp_path: Path, empty: str) -> None:
    path = tmp_path / "f.csv"
    path.write_text("\n".join(["sensor_id,metric,event_time,value", f"a,t,{TIME},1", empty, f"b,t,{TIME},2", empty]))
    found = built(path, ImportRequest())
    assert [e["value"] for e in events(found)] == [1.0, 2.0]
    assert not rejected(found)


def test_repeated_hour_is_resolved_for_each_series(tmp_path: Path) -> None:
    """Hourly readings: the lines of one time look like repeated lines, except within a series."""
    path, series = tmp_path / "f.csv", ("a,t", "a,h", "b,t")
    lines = [f"{s},2024-10-27T{hour}:00,1" for hour in ("01", "02", "02", "03") for s in series]
    path.write_text("\n".join(["sensor_id,metric,event_time,value", *lines]))
    found = events(built(path, ImportRequest(times=TimeRules(ZoneInfo("Europe/Berlin")))))
    first = 1_729_983_600_000  # 2024-10-26T23:00:00Z
    assert [(e["event_time"] - first) / 3_600_000 for e in found] == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3]


def test_text_that_is_not_in_its_encoding_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_bytes(b"id\nx\n\x81\n")
    with pytest.raises(ImportFileError, match=r"not charmap from here on.*--encoding"):
        open_source(path, encoding="cp1252")


def test_every_numeric_csv_column_can_be_melted(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f"Sensor_ID,event_time,t,note,h,serial\na,{TIME},1.5,ok,40,0012\na,{TIME},NA,ok,41,0012\n")
    chunks = built(path, ImportRequest(melt=("*",)))
    assert [(e["metric"], e["value"]) for e in events(chunks)] == [("t", 1.5), ("h", 40.0), ("h", 41.0)]


def test_every_column_with_decimal_commas_can_be_melted(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f"sensor_id;event_time;t;n\na;{TIME};1,5;7\n")
    found = events(built(path, ImportRequest(melt=("*",), decimal=",")))
    assert [(e["metric"], e["value"]) for e in found] == [("t", 1.5), ("n", 7.0)]


def test_column_names_may_contain_commas(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text('"id, or name","Date, UTC",Time,"Temp, °C",Hum\na,2024-01-01,0:05:00Z,1,2\n')
    columns = {"sensor_id": "id, or name", "event_time": "Date, UTC,Time"}
    chunks = built(path, ImportRequest(columns=columns, melt=("t=Temp, °C,Hum",)))
    assert [(e["sensor_id"], e["metric"], e["value"], e["event_time"]) for e in events(chunks)] == [
        ("a", "t", 1.0, 1704067500000), ("a", "Hum", 2.0, 1704067500000),
    ]  # fmt: skip


def test_names_that_look_the_same_are_one_sensor(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    names = ["Büro 1", "Bu\u0308ro 1", "Büro\u00a01"]
    path.write_text("sensor_id,metric,event_time,value\n" + "".join(f"{n},t,{TIME},1\n" for n in [*names, "Büro 1\0"]))
    assert {e["sensor_id"] for e in events(built(path, ImportRequest(repair_text=True)))} == {"Büro 1"}
    path.write_text(f"sensor_id,site,metric,event_time,value\na,Ko\u0308ln,t,{TIME},1\n")
    assert events(built(path, ImportRequest(repair_text=True)))[0]["site"] == "Köln"


def test_file_without_column_names_is_read_from_its_first_line(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f"a,{TIME},1\na,{TIME},2\n")
    columns = {"sensor_id": "column 1", "event_time": "column 2"}
    assert [e["value"] for e in events(built(path, ImportRequest(columns=columns, melt=("t=column 3",))))] == [1.0, 2.0]
    assert "no column names" in CsvFile(InputFile.at(path)).findings()[0]
    path.write_text("sensor,2024-01-01,2024-01-02\na,1,2\n")
    assert CsvFile(InputFile.at(path)).available() == ["sensor", "2024-01-01", "2024-01-02"]


def test_columns_with_the_same_or_no_name_can_be_used(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f",n,,t,t\n0,a,{TIME},1,2\n1,a,{TIME},3,4\n")
    assert CsvFile(InputFile.at(path)).available() == ["n", "column 3", "t.1", "t.2"]
    with pytest.raises(ImportFileError, match=r"'t' twice.*use t\.1"):
        CsvFile(InputFile.at(path)).missing(["t"])
    columns = {"sensor_id": "n", "event_time": "column 3"}
    found = events(built(path, ImportRequest(columns=columns, melt=("t.1,t.2",))))
    assert [(e["metric"], e["value"]) for e in found] == [("t.1", 1.0), ("t.2", 2.0), ("t.1", 3.0), ("t.2", 4.0)]


@pytest.mark.parametrize(
    "header",
    [
        ",hall,,cellar,\ntime,temp,hum,temp,hum",
        "time,hall,,cellar,\n,temp,hum,temp,hum",
        "room,hall,hall,cellar,cellar\ntime,temp,hum,temp,hum",
        ",temp,hum,temp,hum\nroom,hall,hall,cellar,cellar\ntime,,,,",
        ",hall,hall,cellar,cellar\n,temp,hum,temp,hum",
        "time,hall,hall,cellar,attic\n,temp,hum,co2,light",
    ],
)
def test_column_names_in_several_lines_are_refused(tmp_path: Path, header: str) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f"{header}\n{TIME},21.4,48,12.1,71\n")
    with pytest.raises(ImportFileError, match=r"the column names .*--header-line"):
        CsvFile(InputFile.at(path))


@pytest.mark.parametrize(
    "text", ["id   name\n1    ann\n22   bob\n", "day  n\n2026-01-01  3\n", f'"time" "n"\n"1" "{TIME}" 3\n']
)
def test_columns_that_spaces_separate_are_not_read_as_one(tmp_path: Path, text: str) -> None:
    path = tmp_path / "f.txt"
    path.write_text(text)
    with pytest.raises(ImportFileError, match=r"separated by spaces.*--delimiter ' '"):
        CsvFile(InputFile.at(path))
    assert len(CsvFile(InputFile.at(path), " ").available()) == 2


@pytest.mark.parametrize("text", ["event time\n2026-01-01 08:00:00\n", "full name\nAnn Lee\n", "user id\n7\n"])
def test_a_single_column_may_have_spaces(tmp_path: Path, text: str) -> None:
    path = tmp_path / "f.txt"
    path.write_text(text)
    assert CsvFile(InputFile.at(path)).available() == text.splitlines()[:1]


def test_row_names_of_r_do_not_shift_the_columns(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f'"sensor_id","metric","event_time","value"\n"1","a","t",{TIME},1\n"2","b","t",{TIME},2\n')
    chunks = built(path, ImportRequest())
    assert not events(chunks)
    assert "begins with a row name" in rejected(chunks)[0].reason


def test_line_breaks_in_column_names_are_spaces(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text('"Temp\n(°C)",b\n1,2\n')
    assert CsvFile(InputFile.at(path)).available() == ["Temp (°C)", "b"]


def test_another_table_in_an_influxdb_export_stops_the_import(command: ImportCommand) -> None:
    marks = "#group,false,true,false\n#default,,,\n"
    Path("f.csv").write_text(f"{marks}{ROWS}\n{marks}room,metric,event_time,value\nc,t,{TIME},3\n")
    assert "line 9: another header begins here" in command.error("f.csv").message
