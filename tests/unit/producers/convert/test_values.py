"""Conversion of values from any column type: codes for null, numbers in quotes, ids, objects, later columns."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.errors import FluvialError
from fluvial.producers.convert.values import DECIMAL_HINT, DecimalSeparator, has_thousands_with_points
from fluvial.producers.files import record_file
from fluvial.producers.files.checks import check_beginnings
from fluvial.producers.files.events import build_events
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.source_files import ImportFileError
from support.importing import POST, READING, built, events, open_source, plan, rejected

TIME = "2024-01-01T00:00:00Z"
FORMATS = [".ndjson", ".parquet"]


def written(path: Path, records: list[dict[str, Any]]) -> Path:
    """Write records in the format of the suffix."""
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(records), path)
    else:
        path.write_text("\n".join(map(json.dumps, records)))
    return path


def sensor(**fields: Any) -> dict[str, Any]:
    return {"sensor_id": "a", "event_time": TIME, **fields}


@pytest.mark.parametrize(
    "cells",
    [
        pa.array([-999, 5]),
        pa.array([-999, 5], pa.int16()),
        pa.array([-999.0, 5.0]),
        pa.array([-999, 5], pa.float32()),
        pa.array(["-999.00", "5.00"]).cast(pa.decimal128(8, 2)),
        *(pa.array([text, "5"]) for text in ("-999", "-999.0", "-9.99e2", " -999 ")),
    ],
    ids=str,
)
def test_null_code_is_found_in_any_type_and_notation(tmp_path: Path, cells: pa.Array) -> None:
    constant = {"sensor_id": pa.array(["a", "a"]), "event_time": pa.array([TIME, TIME])}
    pq.write_table(pa.table({**constant, "t": cells, "sequence": cells}), tmp_path / "f.parquet")
    (chunk,) = built(tmp_path / "f.parquet", ImportRequest(melt=("t",), nulls=("-999",)))
    assert [(e["value"], e["sequence"]) for e in events([chunk])] == [(5.0, 5)]
    assert (chunk.nulls, chunk.rejected) == (1, [])


def test_null_code_is_compared_in_the_precision_of_the_column(tmp_path: Path) -> None:
    table = {"sensor_id": ["a"], "event_time": [TIME], "t": pa.array([-99.9], pa.float32())}
    pq.write_table(pa.table(table), tmp_path / "f.parquet")
    (chunk,) = built(tmp_path / "f.parquet", ImportRequest(melt=("t",), nulls=("-99.9",)))
    assert (len(chunk), chunk.nulls) == (0, 1)


def test_null_code_applies_to_optional_integers_but_not_to_texts(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(
        f"sensor_id,metric,event_time,value,sequence\n-999,t,{TIME},1,-999.0\na,t,{TIME},1,-998.0\na,t,{TIME},1,-9.5\n"
    )
    chunks = built(path, ImportRequest(nulls=("-999",)))
    assert [(e["sensor_id"], e["sequence"]) for e in events(chunks)] == [("-999", None), ("a", -998)]
    assert [r.reason for r in rejected(chunks)] == ["sequence: not a 64-bit integer"]


@pytest.mark.parametrize("suffix", FORMATS)
def test_nan_drops_its_measure_and_is_reported_unless_it_is_a_null_text(tmp_path: Path, suffix: str) -> None:
    path = written(tmp_path / f"f{suffix}", [sensor(t=float("nan"), u=1.0), sensor(t=2.5, u=1.0)])
    chunks = built(path, ImportRequest(melt=("t", "u")))
    assert [e["value"] for e in events(chunks)] == [1.0, 2.5, 1.0]
    assert [(r.line, r.reason) for c in chunks for r in c.dropped] == [
        (1, "value (column t): not a finite number; if NaN stands for a missing value, use --null NaN")
    ]
    assert (rejected(chunks), sum(c.nulls for c in chunks)) == ([], 0)
    chunks = built(path, ImportRequest(melt=("t", "u"), nulls=("NaN",)))
    assert ([e["value"] for e in events(chunks)], sum(c.nulls for c in chunks)) == ([1.0, 2.5, 1.0], 1)


def test_line_without_any_valid_measure_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f"sensor_id,event_time,a,b\nx,{TIME},warm,\nx,{TIME},cold,hot\n,{TIME},cold,1\nx,{TIME},,\n")
    (chunk,) = built(path, ImportRequest(melt=("a", "b")))
    assert [r.line for r in chunk.rejected] == [2, 3, 4]
    assert (len(chunk), chunk.dropped, chunk.empty, chunk.nulls) == (0, [], 1, 2)


def test_columns_that_only_some_files_have_are_used(tmp_path: Path) -> None:
    header = "sensor_id,metric,event_time,value"
    (tmp_path / "old.csv").write_text(f"{header}\na,t,{TIME},1\n")
    (tmp_path / "new.csv").write_text(f"{header},unit,site\na,t,{TIME},2,K,roof\n")
    written(tmp_path / "newest.parquet", [sensor(metric="t", value=3, sequence=7)])
    sources = [open_source(tmp_path / name) for name in ("old.csv", "new.csv", "newest.parquet")]
    checked = plan(ImportRequest(), READING, sources)
    made = [build_events(c, checked) for s in sources for c in s.chunks(checked.source_columns, checked.melt)]
    assert [(e["value"], e["unit"], e["site"], e["sequence"]) for e in events(made)] == [
        (1.0, None, "", None), (2.0, "K", "roof", None), (3.0, None, "", 7),
    ]  # fmt: skip


def test_required_column_must_be_in_every_file(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(f"sensor_id,metric,event_time,value\na,t,{TIME},1\n")
    (tmp_path / "b.csv").write_text(f"sensor_id,metric,event_time,degrees\na,t,{TIME},2\n")
    sources = [open_source(tmp_path / name) for name in ("a.csv", "b.csv")]
    with pytest.raises(FluvialError, match=r"needs value; .*columns are sensor_id, metric, event_time, degrees"):
        plan(ImportRequest(), READING, sources)


@pytest.mark.parametrize("suffix", FORMATS)
def test_numbers_in_quotes_are_measures_and_ids_are_not(tmp_path: Path, suffix: str) -> None:
    payloads = [
        {"t": 21.5, "h": "37.8", "id": "0012", "imei": "356789012345678", "mode": "auto", "fw": "1.2.3", "c": "27,5"},
        {"t": 21.6, "h": " 1.2e-3", "id": "1012", "imei": "356789012345679", "mode": "off", "fw": "1.3", "c": "27,6"},
    ]
    path = written(tmp_path / f"f{suffix}", [sensor(p=p) for p in payloads])
    source = open_source(path)
    checked = plan(ImportRequest(melt=("p.*",)), READING, [source])
    made = events([build_events(c, checked) for c in source.chunks(checked.source_columns, checked.melt)])
    assert sorted((e["metric"], e["value"]) for e in made) == [("h", 0.0012), ("h", 37.8), ("t", 21.5), ("t", 21.6)]
    (note,) = checked.notes
    assert 'p.id ("0012")' in note
    assert 'p.c ("27,5")' in note
    assert "p.mode" not in note


def test_text_among_numbers_in_quotes_rejects_its_line_unless_it_is_a_null_text(tmp_path: Path) -> None:
    lines = [sensor(p={"h": text}) for text in ("1.5", "2.5", "27,5", "3.5", "ERR")]
    path = written(tmp_path / "f.ndjson", lines)
    chunks = built(path, ImportRequest(melt=("p.*",), nulls=("ERR",)))
    assert [e["value"] for e in events(chunks)] == [1.5, 2.5, 3.5]
    assert [(r.line, r.reason) for r in rejected(chunks)] == [
        (3, f"value (column h): not a finite number; {DECIMAL_HINT}")
    ]


def test_key_that_only_later_lines_have_may_hold_numbers_in_quotes(tmp_path: Path) -> None:
    lines = [sensor(p={"t": 1} if i < 1_500 else {"t": 1, "h": "2.5", "note": "ok"}) for i in range(1_501)]
    made = events(built(written(tmp_path / "f.ndjson", lines), ImportRequest(melt=("p.*",))))
    assert [(e["metric"], e["value"]) for e in made[1_500:]] == [("h", 2.5), ("t", 1.0)]


def post(**fields: Any) -> dict[str, Any]:
    return {"post_id": "1", "author_id": "a", "network": "n", "event_time": TIME, "text": "", **fields}


@pytest.mark.parametrize("suffix", FORMATS)
def test_key_of_the_objects_in_a_list_makes_a_list(tmp_path: Path, suffix: str) -> None:
    tags = [[{"name": "rain", "url": "u"}, {"name": "weather", "url": "v"}], [], [{"name": "rain", "url": "u"}]]
    path = written(tmp_path / f"f{suffix}", [post(tags=t) for t in tags])
    chunks = built(path, ImportRequest(columns={"hashtags": "tags.name"}), POST)
    assert [e["hashtags"] for e in events(chunks)] == [["rain", "weather"], [], ["rain"]]


@pytest.mark.parametrize("suffix", FORMATS)
def test_objects_and_lists_are_not_texts(tmp_path: Path, suffix: str) -> None:
    records = [post(tags=[{"name": "rain"}], place={"city": "X"}, words=["a"])]
    path = written(tmp_path / f"f{suffix}", records)
    for field, column, reason in (
        ("hashtags", "tags", "an object, not a text; use one of its keys: --map hashtags=tags.name"),
        ("hashtags", "place", "an object, not a text; use one of its keys: --map hashtags=place.city"),
        ("language", "place", "an object, not a text; use one of its keys: --map language=place.city"),
        ("language", "words", "a list, not a text; in NDJSON, --map language=words.0 takes its first item"),
    ):
        chunks = built(path, ImportRequest(columns={field: column}), POST)
        assert [r.reason for r in rejected(chunks)] == [f"{field} (column {column}): {reason}"]


def test_values_of_a_mixed_column_are_converted_independently(tmp_path: Path) -> None:
    values: list[object] = ["x", 5, 41.0, 2**64, True, {"k": 1}, ["y"], None]
    path = written(tmp_path / "f.ndjson", [post(language=v) for v in values])
    chunks = built(path, ImportRequest(), POST)
    assert [e["language"] for e in events(chunks)] == ["x", "5", "41", "18446744073709551616", "true", None]
    assert [(r.line, r.reason.partition(";")[0]) for r in rejected(chunks)] == [
        (6, "language: an object, not a text"), (7, "language: a list, not a text"),
    ]  # fmt: skip
    path = written(tmp_path / "g.ndjson", [post(hashtags=v) for v in (["x", 5], "y", [{"name": "z"}], None)])
    chunks = built(path, ImportRequest(), POST)
    assert [e["hashtags"] for e in events(chunks)] == [["x", "5"], ["y"], []]
    assert [r.line for r in rejected(chunks)] == [3]


def test_ids_in_a_floating_point_column_keep_their_digits_or_are_rejected(tmp_path: Path) -> None:
    ids = [41.0, 123456789012.0, 5.62e17, 0.5, float("nan")]
    written(tmp_path / "f.parquet", [sensor(metric="t", value=1) | {"sensor_id": i} for i in ids])
    chunks = built(tmp_path / "f.parquet", ImportRequest())
    assert [e["sensor_id"] for e in events(chunks)] == ["41", "123456789012", "0.5"]
    assert [(r.line, r.reason) for r in rejected(chunks)] == [
        (3, "sensor_id: too many digits for a floating-point column; store ids as texts"),
        (5, "sensor_id: not a finite number"),
    ]


ARRANGEMENTS = {
    "array": "[\n{},\n{}\n]",
    "array in one line": "[{}, {}]",
    "in one line": "{} {}",
    "old Mac line ends": "{}\r{}\r",
}


@pytest.mark.parametrize("block", [40, 1 << 20])
@pytest.mark.parametrize("arrangement", ARRANGEMENTS)
@pytest.mark.slow
def test_json_objects_are_found_in_any_arrangement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arrangement: str, block: int
) -> None:
    monkeypatch.setattr(record_file, "BLOCK_BYTES", block)
    path = tmp_path / "f.json"
    records = [sensor(metric='} "{,', value=v) for v in (1, 2)]
    for indent in (None, 2):
        path.write_text(ARRANGEMENTS[arrangement].format(*(json.dumps(r, indent=indent) for r in records)))
        chunks = built(path, ImportRequest())
        assert [(e["metric"], e["value"]) for e in events(chunks)] == [('} "{,', 1.0), ('} "{,', 2.0)]
        assert not rejected(chunks)


def test_rejected_objects_of_an_array_have_their_first_line(tmp_path: Path) -> None:
    path = tmp_path / "f.json"
    good = json.dumps(sensor(metric="t", value=1), indent=1)
    path.write_text(f'[{good},\n{{"metric":\n "t"}}, 7,\n{good}, {{"metric": "t"')
    chunks = built(path, ImportRequest())
    assert len(events(chunks)) == 2
    second = good.count("\n") + 2
    assert [(r.line, r.raw) for r in rejected(chunks)] == [
        (second, '{"metric":\n "t"}'), (second + 1, "7"), (second + 2 + good.count("\n"), '{"metric": "t"'),
    ]  # fmt: skip


def test_array_as_first_line_is_one_rejected_line(tmp_path: Path) -> None:
    path, lines = tmp_path / "f.json", [json.dumps(sensor(metric="t", value=v)) for v in (1, 2)]
    path.write_text("\n".join(["[1]", *lines]))
    chunks = built(path, ImportRequest())
    assert ([r.line for r in rejected(chunks)], len(events(chunks))) == ([1], 2)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_json_and_csv_are_read_in_every_unicode_encoding(tmp_path: Path, encoding: str) -> None:
    record = sensor(metric="t", value=1) | {"sensor_id": "Büro"}
    (tmp_path / "f.ndjson").write_text(json.dumps(record, ensure_ascii=False), encoding=encoding)
    (tmp_path / "f.csv").write_text(f"{','.join(record)}\n{','.join(map(str, record.values()))}", encoding=encoding)
    for name in ("f.ndjson", "f.csv"):
        assert [e["sensor_id"] for e in events(built(tmp_path / name, ImportRequest()))] == ["Büro"]


@pytest.mark.parametrize(
    ("text", "decimal", "value"),
    [
        ("12,5", ",", 12.5), ("1.234,5", ",", 1234.5), ("1\u202f234\u00a0567", ",", 1234567.0), ("1.301", ",", 1301.0),
        ("−3,25e1", ",", -32.5), ("1,234,567.8", ".", 1234567.8), ("1'234.5", ".", 1234.5), ("−2.5", None, -2.5),
        ("1.5", ",", None), ("0.500", ",", None), ("1.23.456", ",", None), ("12,5", ".", None), ("1,5,5", ",", None),
        ("12,5", None, None), ("1,234.5", None, None), ("1 234", None, None),
    ],
)  # fmt: skip
def test_separators_in_numbers_are_never_guessed(
    tmp_path: Path, text: str, decimal: DecimalSeparator | None, value: float | None
) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f'sensor_id,metric,event_time,value\na,t,{TIME},"{text}"\n')
    chunks = built(path, ImportRequest(decimal=decimal))
    assert [e["value"] for e in events(chunks)] == ([] if value is None else [value])
    assert all("--decimal" in r.reason for r in rejected(chunks))
    assert len(rejected(chunks)) == (value is None)


def test_null_codes_apply_to_numbers_with_a_decimal_comma(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(f"sensor_id;event_time;a;b;c;d\nx;{TIME};-200;-200,0;NA;1,5\n")
    (chunk,) = built(path, ImportRequest(melt=("a,b,c,d",), nulls=("-200", "NA"), decimal=","))
    assert ([e["metric"] for e in events([chunk])], chunk.nulls, chunk.dropped) == (["d"], 3, [])


def test_spaces_around_ids_make_no_other_sensor_and_the_last_line_needs_no_end(tmp_path: Path) -> None:
    path = written(tmp_path / "f.ndjson", [sensor(metric=m, value=1) for m in ("t", " t ")])
    (chunk,) = built(path, ImportRequest())
    assert [e["metric"] for e in events([chunk])] == ["t", "t"]


def test_numbers_with_a_unit_keep_it(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(
        "sensor_id;event_time;t;h;size\n"
        "a;2024-01-01T00:00:00Z;21,5 °C;45%;1.02 K\na;2024-01-01T00:01:00Z;n/a;46%;980\n"
        "a;2024-01-01T00:02:00Z;70 °F;---;1 K\n"
    )
    request = ImportRequest(melt=("t,h,size",), decimal=",")
    chunks = built(path, request)
    assert [(e["metric"], e["value"], e["unit"]) for e in events(chunks)][:2] == [("h", 45.0, "%"), ("h", 46.0, "%")]
    path.write_text(path.read_text().replace("70 °F", "70 °C"))
    found = [(e["metric"], e["value"], e["unit"]) for e in events(built(path, request))]
    assert found == [("t", 21.5, "°C"), ("h", 45.0, "%"), ("h", 46.0, "%"), ("size", 980.0, None), ("t", 70.0, "°C")]


def test_unit_in_a_mapped_value_is_explained(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("sensor_id,metric,event_time,value\na,p,2024-01-01T00:00:00Z,980 W\n")
    (line,) = rejected(built(path, ImportRequest()))
    assert "columns of --melt" in line.reason


def test_switches_are_numbers(tmp_path: Path) -> None:
    path = written(tmp_path / "f.ndjson", [sensor(p=p) for p in (True, False, "TRUE", "off", "on", "unavailable")])
    assert [e["value"] for e in events(built(path, ImportRequest(melt=("p",))))] == [1.0, 0.0, 1.0, 0.0, 1.0]


def test_points_that_may_separate_thousands_need_an_option(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    rows = [f"a;2024-01-01T00:0{i}:00Z;{power};{1.5 + i}" for i, power in enumerate(("1.234", "987", "0"))]
    path.write_text("\n".join(["sensor_id;event_time;power;t", *rows]))
    source = open_source(path)
    with pytest.raises(ImportFileError, match=r"1\.234 in power could be 1234.*--decimal"):
        check_beginnings([source], plan(ImportRequest(melt=("power",)), READING, [source]))
    check_beginnings([source], plan(ImportRequest(melt=("t",)), READING, [source]))
    decimal = ImportRequest(melt=("power",), decimal=",")
    (found,) = check_beginnings([source], plan(decimal, READING, [source]))
    assert [e["value"] for e in events([found])] == [1234.0, 987.0, 0.0]


@pytest.mark.parametrize(
    "texts", [("21.125", "22"), ("1.234", "987", "1.5"), ("1.013", "1.012"), ("987",), ("1.234", "1500")]
)
def test_usual_decimals_are_not_taken_for_thousands(texts: tuple[str, ...]) -> None:
    assert has_thousands_with_points(texts) is None


def test_ids_that_a_spreadsheet_has_shortened_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text(
        "sensor_id,event_time,t\n8.68123E+14,2024-01-01T00:00:00Z,1\n868123000000001,2024-01-01T00:00:00Z,1\n"
    )
    found = built(path, ImportRequest(melt=("t",)))
    assert [e["sensor_id"] for e in events(found)] == ["868123000000001"]
    assert "shortened" in rejected(found)[0].reason
