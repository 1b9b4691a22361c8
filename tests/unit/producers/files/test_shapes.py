"""Readings in lists, in parallel arrays, in typed JSON and in columns that are named by times."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from support.import_command import T0, T1, ImportCommand

READINGS = [("g", "temp", T0[:16], 1.5), ("g", "temp", T1[:16], 2)]
ITEMS = [{"time": T0, "temp": 1.5}, {"time": T1, "temp": 2.0}]


@pytest.mark.parametrize(
    "records",
    [
        [{"device": "g", "battery": 3, "values": ITEMS}],
        [{"count": 1, "data": {"devices": [{"device": "g", "values": ITEMS}]}}],
        [{"device": "g", "elevation": 112, "hourly": {"time": [T0, T1], "temp": [1.5, 2]}}],
        [{"device": "g", **item, "gateways": [{"time": T0, "rssi": -90}]} for item in ITEMS],
        [{"channel": {"id": "g", "name": "house"}, "feeds": ITEMS}],
        [{"features": [{"type": "Feature", "properties": {"stationId": "g", **item}} for item in ITEMS]}],
        [{"device": "g", "time": [T0, T1], "temp": [1.5, 2]}],
        [{"device": "g", "series": {T0: {"temp": 1.5}, T1: {"temp": 2}}}],
        [{"device": "g", "time": i["time"], "readings": [{"name": "temp", "value": i["temp"]}]} for i in ITEMS],
        [{"result": [{"metric": {"name": "temp", "host": "g"}, "values": [[1714557600, "1.5"], [1714557660, "2"]]}]}],
        [
            {"device": "g", "ts": {"$date": {"$numberLong": "1714557600000"}}, "temp": {"$numberDouble": "1.5"}},
            {"device": "g", "ts": {"$date": {"$numberLong": "1714557660000"}}, "temp": {"$numberInt": "2"}},
        ],
        [{"Item": {"device": {"S": "g"}, "time": {"S": i["time"]}, "temp": {"N": str(i["temp"])}}} for i in ITEMS],
    ],
)
def test_nested_json_is_imported_by_the_suggestion(command: ImportCommand, records: list[Any]) -> None:
    Path("f.json").write_text("\n".join(map(json.dumps, records)))
    assert command.readings(*command.suggestions("f.json")[0]) == READINGS


def test_lists_in_parquet_can_be_exploded(command: ImportCommand) -> None:
    pq.write_table(pa.Table.from_pylist([{"device": "g", "values": ITEMS}]), "f.parquet")
    (suggestion,) = command.suggestions("f.parquet")
    assert command.readings(*suggestion) == READINGS


def test_paths_may_name_the_types_of_typed_json(command: ImportCommand) -> None:
    Path("f.json").write_text(json.dumps({"ts": {"$date": T0}, "t": {"$numberDouble": "1.5"}, "wind": {"N": 3}}))
    options = ("--constant", "sensor_id=g", "--map", "event_time=ts.$date", "--melt", "temp=t.$numberDouble,wind.N")
    assert command.readings("f.json", *options) == [("g", "N", T0[:16], 3), READINGS[0]]


def test_lists_of_different_lengths_are_rejected(command: ImportCommand) -> None:
    records = [{"time": [T0, T1], "temp": [1.5, 2]}, {"time": [T0, T1], "temp": [7]}]
    Path("f.json").write_text("\n".join(map(json.dumps, records)))
    options = ("--constant", "sensor_id=g", "--map", "event_time=time", "--melt", "temp")
    assert command.readings("f.json", "--explode", "time,temp", *options) == READINGS
    assert "line 2: lists with different numbers of items: time has 2, temp has 1" in command.output
    assert command.readings("f.json", *options) == []
    assert "use --explode" in command.output


@pytest.mark.parametrize("frame", ["window.data.part0 = {}", "export const rows = {};\n", "callback({});"])
def test_json_in_a_script_is_refused(command: ImportCommand, frame: str) -> None:
    Path("f.js").write_text(frame.format(json.dumps([{"device": "g", **item} for item in ITEMS], indent=1)))
    assert command.error("f.js").message == "f.js is JavaScript, not JSON"


@pytest.mark.parametrize(
    "table",
    [
        {"time": {"0": T0, "1": T1}, "temp": {"0": 1.5, "1": 2}},
        {"columns": ["time", "temp"], "index": [0], "data": [[T0, 1.5]]},
        [["time", "temp"], [T0, 1.5]],
    ],
)
def test_table_in_one_json_value_is_refused(command: ImportCommand, table: Any) -> None:
    Path("f.json").write_text(json.dumps(table))
    assert 'orient="records"' in command.error("f.json").hint


def test_sensors_can_be_part_of_the_names_of_columns(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,hall_temp,hall_hum,temp.cellar,hum.cellar\n{T0},21.4,48,12.1,71\n")
    options = ("f.csv", "--map", "sensor_id=@sensor", "--map", "event_time=time", "--melt", "*", "--sensor-columns")
    readings = [(sensor, metric, value) for sensor, metric, _, value in command.readings(*options, "hall,cellar")]
    assert readings == [("cellar", "hum", 71), ("cellar", "temp", 12.1), ("hall", "hum", 48), ("hall", "temp", 21.4)]
    assert "begins or ends with 'attic'" in command.error(*options, "attic").message


def test_indented_object_that_is_longer_than_the_sample_is_read(command: ImportCommand) -> None:
    Path("f.json").write_text(json.dumps({"device": "g", "padding": "x" * 300_000, "values": ITEMS}, indent=1))
    assert command.readings(*command.suggestions("f.json")[0]) == READINGS


@pytest.mark.parametrize(
    ("names", "first", "last"),
    [
        ([f"{h:02}:00-{(h + 1) % 24:02}:00" for h in range(24)], "2024-09-12T22:00", "2024-09-14T21:00"),
        ([f"{(h + 1) % 24}:00" for h in range(24)], "2024-09-12T23:00", "2024-09-14T22:00"),
        ([f"H{h + 1:02}" for h in range(24)], "2024-09-12T22:00", "2024-09-14T21:00"),
    ],
)
def test_one_day_per_row_becomes_one_series(command: ImportCommand, names: list[str], first: str, last: str) -> None:
    lines = [
        ";".join(f'"{cell}"' for cell in (f"{day}/09/2024", *(f"0,{day}{h:02}" for h in range(24)))) for day in (13, 14)
    ]
    Path("f.csv").write_text(";".join(["Giorno", *names]) + "\n" + "".join(f"{line};\n" for line in lines))
    (suggestion,) = command.suggestions("f.csv", "--timezone", "Europe/Rome")
    readings = command.readings(*suggestion)
    assert (len(readings), readings[0], readings[-1]) == (48, ("f", "value", first, 0.13), ("f", "value", last, 0.1423))


def test_one_date_per_column_becomes_one_series_per_row(command: ImportCommand) -> None:
    Path("f.csv").write_text("meter,2024-05-01,2024-05-02,2024-05-03\na,1,2,\nb,3,,\n")
    (suggestion,) = command.suggestions("f.csv")
    assert [(sensor, at[:10], value) for sensor, _, at, value in command.readings(*suggestion)] == [
        ("a", "2024-05-01", 1),
        ("a", "2024-05-02", 2),
        ("b", "2024-05-01", 3),
    ]


def test_times_of_day_do_not_become_metrics(command: ImportCommand) -> None:
    Path("f.csv").write_text("sensor_id,event_time,00:00,08:00,16:00\na,2024-05-01,1,2,3\n")
    assert "--time-columns 00:00..16:00" in command.error("f.csv", "--melt", "*", "--timezone", "UTC").hint


def test_interval_is_not_taken_for_a_utc_offset(command: ImportCommand) -> None:
    Path("f.csv").write_text("date,slot,temp\n2024-05-01,10:00-10:01,1.5\n2024-05-01,10:01-10:02,2\n")
    options = ("--constant", "sensor_id=g", "--map", "event_time=date,slot", "--melt", "temp", "--timezone", "UTC")
    assert command.readings("f.csv", *options) == READINGS


def test_wildcard_takes_numbers_with_one_unit_and_explains_the_others(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"sensor_id,event_time,power,temp\ng,{T0},850 W,1.5 °C\ng,{T1},1.20 kW,2 °C\n")
    assert [(e["metric"], e["value"], e["unit"]) for e in command.events("f.csv", "--melt", "*")] == [
        ("temp", 1.5, "°C"),
        ("temp", 2, "°C"),
    ]
    assert "--melt * omits power, whose unit changes (W, kW)" in command.output
