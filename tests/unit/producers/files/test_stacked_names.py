"""Column names in several rows, and groups of columns per sensor."""

from pathlib import Path

import pytest

from support.import_command import T0, ImportCommand

READINGS = [("cellar", "hum", 71), ("cellar", "temp", 12.1), ("hall", "hum", 48), ("hall", "temp", 21.4)]
MERGED = ",hall,,cellar,\ntime,temp,hum,temp,hum"


def write_table(header: str) -> None:
    Path("f.csv").write_text(f"{header}\n{T0},21.4,48,12.1,71\n")


@pytest.mark.parametrize(
    "header",
    [
        MERGED,
        f"Climate,,,,\n{MERGED}\n,°C,%,°C,%",
        ",hall,,cellar\ntime,temp,hum,temp,hum",
        "time,hall,,cellar,\n,temp,hum,temp,hum",
        "room,hall,hall,cellar,cellar\ntime,temp,hum,temp,hum",
        "room,hall,hall,cellar,cellar\nmeasure,temp,hum,temp,hum\ntime,,,,",
        ",temp,hum,temp,hum\nroom,hall,hall,cellar,cellar\ntime,,,,",
        ",hall,hall,cellar,cellar\n,temp,hum,temp,hum",
    ],
)
def test_one_row_names_the_sensors_and_one_the_metrics(command: ImportCommand, header: str) -> None:
    write_table(header)
    (suggestion,) = command.suggestions("f.csv")
    assert [(sensor, metric, value) for sensor, metric, _, value in command.readings(*suggestion)] == READINGS


@pytest.mark.parametrize(
    ("header", "alternatives"),
    [
        (",p,,q,\ntime,x,y,x,y", [{"p", "q"}, {"x", "y"}]),
        (",temp,temp,hum,hum\nid,101,102,101,102\ntime,,,,", [{"101", "102"}]),
        ("sensor,p,p,q,q\ntime,temp,hum,co2,voc", [{"p", "q"}]),
        ("time,Ta,U,P,N\n,air temperature,humidity,pressure,clouds", [{"f"}]),
        (",,p,,q\ntime,temp,hum,temp,hum", [{"f"}]),
        (",A,,,B\ntime,temp,hum,co2,temp", [{"A", "B"}]),
        (",temp,temp,hum,hum\ntime,min,max,min,max", [{"f"}]),
        (",east,,west,\n,hall,,hall,\ntime,temp,hum,temp,hum", [{"east", "west"}, {"east hall", "west hall"}]),
    ],
)
def test_each_row_that_can_name_sensors_is_offered(
    command: ImportCommand, header: str, alternatives: list[set[str]]
) -> None:
    write_table(header)
    results = [command.readings(*suggestion) for suggestion in command.suggestions("f.csv")]
    assert [{sensor for sensor, *_ in readings} for readings in results] == alternatives
    assert {len(readings) for readings in results} == {4}


def test_sensors_can_be_part_of_plain_names(command: ImportCommand) -> None:
    write_table("time,hall_temp,hall_hum,temp.cellar,hum.cellar")
    options = ("f.csv", "--map", "sensor_id=@sensor", "--map", "event_time=time", "--melt", "*", "--sensor-columns")
    assert [
        (sensor, metric, value) for sensor, metric, _, value in command.readings(*options, "hall,cellar")
    ] == READINGS
    assert "begins or ends with 'attic'" in command.error(*options, "attic").message


def test_columns_are_also_found_by_the_names_of_one_row(command: ImportCommand) -> None:
    write_table(MERGED)
    (event,) = command.events("f.csv", "--constant", "sensor_id=s", "--map", "event_time=time", "--melt", "temp.2")
    assert event["value"] == 12.1
