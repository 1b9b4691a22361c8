"""From files to events: mapped, melted, hashed. Invalid lines are rejected with reasons, and all lines are counted."""

import csv
import json
import math
from decimal import Decimal
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.errors import FluvialError
from fluvial.producers.convert.times import FORMAT_HINT, TimeRules
from fluvial.producers.convert.values import convert_column
from fluvial.producers.event_topics import EventField
from fluvial.producers.files import record_file
from fluvial.producers.files.checks import check_beginnings
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.source_files import ENCODING_HINT
from support.importing import (
    DATA,
    EDITS,
    MICROCLIMATE,
    POST,
    READING,
    UPLINKS,
    built,
    events,
    open_source,
    plan,
    rejected,
    values,
)


def error_of(path: Path, request: ImportRequest, event: str = READING) -> str:
    with pytest.raises(FluvialError) as e:
        plan(request, event, [open_source(path)])
    return str(e.value)


def test_wide_csv_becomes_one_reading_per_measure_and_invalid_lines_are_kept() -> None:
    chunks = built(DATA / "microclimate.csv", MICROCLIMATE)
    result = events(chunks)
    assert result[0] == {
        "sensor_id": "north", "site": "north", "metric": "ambient_temperature", "event_time": 1711843200000,
        "value": 10.0, "unit": None, "sequence": None,
    }  # fmt: skip
    assert [e["metric"] for e in result[:5]] == [
        "ambient_temperature",
        "pm2.5",
        "ambient_temperature",
        "wind_speed",
        "pm2.5",
    ]
    assert [(r.line, r.reason) for r in rejected(chunks)] == [
        (9, "3 fields where the header has 6"),
        (21, f'event_time (column date_time): not an ISO 8601 time or an epoch number: "yesterday"; {FORMAT_HINT}'),
        (27, "sensor_id (column site): missing"),
    ]
    assert [(r.line, r.reason) for c in chunks for r in c.dropped] == [
        (
            16,
            'value (column ambient_temperature): not a finite number: "warm"; if this is a missing value, use --null warm',
        ),
        (
            31,
            "value (column ambient_temperature): not a finite number; if NaN stands for a missing value, use --null NaN",
        ),
    ]
    lines = (DATA / "microclimate.csv").read_text().splitlines()
    assert [r.raw for r in rejected(chunks)] == [lines[r.line - 1] for r in rejected(chunks)]
    bad = {r.line for r in rejected(chunks)}
    good = [cells for n, cells in enumerate(csv.reader(lines), 1) if n > 1 and n not in bad]
    measures = [cell for cells in good for cell in cells[3:]]
    (chunk,) = chunks
    assert (chunk.lines, chunk.empty) == (len(lines) - 1, 0)
    assert [e["value"] for e in result] == [float(cell) for cell in measures if cell and cell not in ("nan", "warm")]
    assert chunk.nulls == measures.count("")


def test_nested_numbers_become_readings_with_the_frame_counter_as_sequence() -> None:
    chunks = built(DATA / "uplinks.ndjson", UPLINKS)
    result = events(chunks)
    assert {e["metric"] for e in result} == {"temperature", "battery", "humidity", "position.lat", "position.lon"}
    assert result[0] == {
        "sensor_id": "00AA0000", "site": "", "metric": "humidity", "event_time": 1700000000123, "value": 50.0,
        "unit": None, "sequence": 0,
    }  # fmt: skip
    bad = {r.line for r in rejected(chunks)}
    lines = enumerate((DATA / "uplinks.ndjson").read_text().splitlines(), 1)
    payloads = [json.loads(x)["decoded"]["payload"] for n, x in lines if x and n not in bad]
    numbers = sum(sum(type(v) in (int, float) for v in p.values()) + len(p.get("position", {})) for p in payloads)
    assert len(result) == numbers
    assert sum(c.empty for c in chunks) == sum(not p for p in payloads)
    assert [(r.line, r.reason.partition(":")[0]) for r in rejected(chunks)] == [
        (5, "not JSON"),
        (10, "not a JSON object"),
        (13, "sensor_id (column dev_eui)"),
        (21, "value (column temperature)"),
    ]


def test_explicit_path_melts_to_its_last_name_and_list_items_have_an_index() -> None:
    request = ImportRequest(
        columns={"sensor_id": "gateways.0.id", "event_time": "reported_at"},
        constants={"unit": "dBm", "site": "roof"},
        melt=("gateways.0.rssi", "degrees=decoded.payload.temperature"),
    )
    result = events(built(DATA / "uplinks.ndjson", request))
    assert {e["metric"] for e in result} == {"rssi", "degrees"}
    assert result[0]["sensor_id"] == "gw-0"
    assert {(e["unit"], e["site"]) for e in result} == {("dBm", "roof")}


def test_edits_become_posts_with_one_hashtag_and_a_hash_as_id() -> None:
    chunks = built(DATA / "edits.ndjson", EDITS, POST)
    result = events(chunks)
    assert not rejected(chunks)
    assert len(result) == 40
    assert result[1] == {
        "post_id": result[1]["post_id"], "author_id": "user 1", "network": "#de.wikipedia",
        "event_time": 1442016067001, "text": "", "language": None, "hashtags": ["Page 1"], "reply_to": None,
    }  # fmt: skip
    assert result[0]["hashtags"] == []
    assert len({e["post_id"] for e in result}) == 40
    again = events(built(DATA / "edits.ndjson", EDITS, POST))
    assert [e["post_id"] for e in again] == [e["post_id"] for e in result]


def test_unknown_names_are_rejected_with_the_available_ones() -> None:
    wide, ndjson = DATA / "microclimate.csv", DATA / "uplinks.ndjson"
    columns = {"sensor_id": "site", "event_time": "date_time"}
    message = error_of(
        wide, ImportRequest(columns={"sensor_id": "sit", "event_time": "date_time"}, melt=("wind_speed",))
    )
    assert "has no column sit; did you mean site? columns are site, address, date_time" in message
    message = error_of(wide, ImportRequest(columns={**columns, "sensr": "site"}))
    assert "the event has no field sensr; did you mean sensor_id? fields are sensor_id, site, metric" in message
    message = error_of(wide, ImportRequest(columns=columns))
    assert "the event needs metric and value; add --map metric=COLUMN --map value=COLUMN; columns are site" in message
    assert "has no column wind" in error_of(wide, ImportRequest(columns=columns, melt=("wind",)))
    assert "set by both --melt and --constant" in error_of(
        wide, ImportRequest(columns=columns, melt=("pm2.5",), constants={"metric": "x"})
    )
    assert "has no numeric columns there" in error_of(wide, ImportRequest(columns=columns, melt=("wind.*",)))
    assert "has no column dev" in error_of(ndjson, ImportRequest(columns={"sensor_id": "dev"}))
    assert "two columns have the metric name a" in error_of(
        wide, ImportRequest(columns=columns, melt=("a=pm2.5", "a=wind_speed"))
    )
    assert "not a finite number" in error_of(
        wide, ImportRequest(columns=columns, constants={"value": "x", "metric": "y"})
    )
    assert "is not a text" in error_of(wide, ImportRequest(columns=columns, hashes={"sequence": ("site",)}))
    assert "needs an event with a text field metric" in error_of(
        DATA / "edits.ndjson", ImportRequest(melt=("delta",)), POST
    )


def test_times_without_a_zone_are_rejected_before_publishing(tmp_path: Path) -> None:
    path = tmp_path / "local.csv"
    path.write_text("sensor_id,metric,value,event_time\na,t,1,2024-01-01T00:00:00\n")
    source = open_source(path)
    with pytest.raises(FluvialError, match=r"line 2: .*no zone.*--timezone"):
        check_beginnings([source], plan(ImportRequest(), READING, [source]))
    zoned = ImportRequest(times=TimeRules(ZoneInfo("Europe/Berlin")))
    assert events(built(path, zoned))[0]["event_time"] == 1704063600000


def test_null_becomes_the_default_if_there_is_one(tmp_path: Path) -> None:
    path = tmp_path / "f.ndjson"
    path.write_text('{"sensor_id": "a", "metric": "t", "value": "NA", "event_time": 1700000000, "site": null}\n')
    (chunk,) = built(path, ImportRequest())
    assert [r.reason for r in chunk.rejected] == ["value: missing"]
    path.write_text(
        '{"sensor_id": 7, "metric": "t", "value": " 1e3 ", "event_time": 1700000000, "site": null, "sequence": 3.0}\n'
    )
    (event,) = events(built(path, ImportRequest()))
    assert event == {
        "sensor_id": "7", "site": "", "metric": "t", "event_time": 1700000000000, "value": 1000.0, "unit": None, "sequence": 3,
    }  # fmt: skip


def test_null_texts_can_be_specified(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("sensor_id,event_time,a,b\nx,2024-01-01T00:00:00Z,-999,1\ny,2024-01-01T00:00:00Z,2,NA\n")
    chunks = built(path, ImportRequest(melt=("a", "b"), nulls=("-999", "NA")))
    assert [(e["sensor_id"], e["metric"], e["value"]) for e in events(chunks)] == [("x", "b", 1.0), ("y", "a", 2.0)]
    assert chunks[0].nulls == 2


def test_keys_must_not_be_empty_and_texts_must_be_utf8(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_bytes(
        b'sensor_id,metric,value,event_time\n"",t,1,1e9\n\xff,t,1,1e9\nB\xc3\xbcro,t,1,1e9\n'.replace(
            b"1e9", b"1000000000"
        )
    )
    chunks = built(path, ImportRequest())
    assert [(r.line, r.reason, r.raw) for r in rejected(chunks)] == [
        (2, "sensor_id: empty", '"",t,1,1000000000'),
        (3, f"sensor_id: not UTF-8; {ENCODING_HINT}", "\\xff,t,1,1000000000"),
    ]
    assert len(events(chunks)) == 1


NUMBER_TEXT = st.one_of(
    st.floats().map(repr), st.integers(-(2**70), 2**70).map(str), st.text("+-.0123456789exXnaif ", max_size=8)
)


@given(st.lists(NUMBER_TEXT, min_size=1, max_size=6))
def test_number_is_parsed_the_same_regardless_of_other_cells(texts: list[str]) -> None:
    for field in (EventField("f", "number", nullable=True), EventField("f", "integer", nullable=True)):

        def read(cells: list[bytes], field: EventField = field) -> list[object]:
            faults = InvalidRows(len(cells))
            column = convert_column(pa.array(cells, pa.binary()), field, TimeRules(), ("NA",), faults, "f")
            good = faults.good.tolist()
            return [v if ok else "bad" for v, ok in zip(values(column), good, strict=True)]

        cells = [t.encode() for t in texts]
        alone = [read([c])[0] for c in cells]
        assert read(cells) == alone
        for text, value in zip(texts, alone, strict=True):
            if isinstance(value, float):
                assert value == float(text)
                assert math.isfinite(value)
            elif isinstance(value, int):
                assert value == Decimal(text)


@pytest.mark.parametrize("block", [50, 1 << 20])
def test_ndjson_gives_the_same_events_for_any_block_size(monkeypatch: pytest.MonkeyPatch, block: int) -> None:
    whole = built(DATA / "uplinks.ndjson", UPLINKS)
    monkeypatch.setattr(record_file, "BLOCK_BYTES", block)
    pieces = built(DATA / "uplinks.ndjson", UPLINKS)
    assert events(pieces) == events(whole)
    assert rejected(pieces) == rejected(whole)
    assert [sum(getattr(c, n) for c in pieces) for n in ("lines", "empty")] == [whole[0].lines, whole[0].empty]


def test_parquet_and_ndjson_of_the_same_records_give_the_same_events(tmp_path: Path) -> None:
    records = [
        {"id": f"s{i}", "at": 1_700_000_000_000 + i, "m": {"a.b": float(i), "c": {"d": i}, "on": True}, "n": i}
        for i in range(20)
    ]
    pq.write_table(pa.Table.from_pylist(records), tmp_path / "f.parquet", row_group_size=7)
    (tmp_path / "f.ndjson").write_text("\n".join(json.dumps(r) for r in records))
    request = ImportRequest(columns={"sensor_id": "id", "event_time": "at", "sequence": "n"}, melt=("m.*",))
    result = events(built(tmp_path / "f.parquet", request))
    assert result == events(built(tmp_path / "f.ndjson", request))
    assert {e["metric"] for e in result} == {"a.b", "c.d"}
    named = ImportRequest(columns={"sensor_id": "id", "event_time": "at"}, melt=("m.a.b", "m.c.d"))
    assert {e["metric"] for e in events(built(tmp_path / "f.parquet", named))} == {"a.b", "d"}
    assert {e["metric"] for e in events(built(tmp_path / "f.ndjson", named))} == {"a.b", "d"}


def test_parquet_columns_of_usual_types_are_read(tmp_path: Path) -> None:
    table = pa.table(
        {
            "sensor_id": pa.array(["a", "b", "a"]).dictionary_encode(),
            "metric": pa.array(["t", "t", None], pa.large_string()),
            "event_time": pa.array([1, 2, 3], pa.timestamp("us", "UTC")),
            "value": pa.array([1, None, 3], pa.decimal128(10, 2)),
            "sequence": pa.array([1, 2, 3], pa.uint64()),
        }
    )
    pq.write_table(table, tmp_path / "f.parquet")
    chunks = built(tmp_path / "f.parquet", ImportRequest())
    assert [(e["sensor_id"], e["event_time"], e["value"], e["sequence"]) for e in events(chunks)] == [("a", 0, 1.0, 1)]
    assert [(r.line, r.reason) for r in rejected(chunks)] == [(2, "value: missing"), (3, "metric: missing")]
    assert json.loads(rejected(chunks)[0].raw)["sensor_id"] == "b"


def test_lists_of_hashtags_stay_lists(tmp_path: Path) -> None:
    path = tmp_path / "f.ndjson"
    base = {"post_id": "1", "author_id": "a", "network": "n", "event_time": "2024-01-01T00:00:00Z", "text": ""}
    tags: list[object] = [["a", "ü"], [], None, "b", ["c", 5], [None], 7]
    path.write_text("\n".join(json.dumps({**base, "hashtags": t}) for t in tags))
    chunks = built(path, ImportRequest(), POST)
    assert [e["hashtags"] for e in events(chunks)] == [["a", "ü"], [], [], ["b"], ["c", "5"], ["7"]]
    assert [(r.line, r.reason) for r in rejected(chunks)] == [(6, "hashtags: null in a list")]


def test_field_that_only_later_lines_have_is_used(tmp_path: Path) -> None:
    path = tmp_path / "f.ndjson"
    base = {"sensor_id": "a", "metric": "t", "value": 1, "event_time": 1_700_000_000}
    path.write_text("\n".join(json.dumps(base | ({"unit": "K"} if i == 1_500 else {})) for i in range(2_000)))
    result = events(built(path, ImportRequest()))
    assert [i for i, e in enumerate(result) if e["unit"] == "K"] == [1_500]


@pytest.mark.parametrize("suffix", [".ndjson", ".parquet"])
def test_columns_mapped_to_fields_are_no_measures(tmp_path: Path, suffix: str) -> None:
    path, records = tmp_path / f"f{suffix}", [{"id": "a", "at": 10**9, "n": 1, "x": 2.5, "deep": {"n": 3, "y": 4}}]
    if suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(records), path)
    else:
        path.write_text(json.dumps(records[0]))
    request = ImportRequest(columns={"sensor_id": "id", "event_time": "at", "sequence": "deep.n"}, melt=("*",))
    result = {e["metric"]: e["value"] for e in events(built(path, request))}
    assert result == {"n": 1.0, "x": 2.5, "deep.y": 4.0}
