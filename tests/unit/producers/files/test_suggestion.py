"""An import without any mapping suggests a complete command, which works."""

import json
import re
import shlex
from pathlib import Path

import pytest

from support.import_command import T0, T1, T2, ImportCommand


@pytest.mark.parametrize(
    ("name", "text", "options", "events"),
    [
        (
            "a.csv", "id,room,noted_date,temp\n1,hall,2024-05-01T10:00:00Z,25\n2,hall,2024-05-01T10:01:00Z,26\n",
            "--map sensor_id=room --map event_time=noted_date --melt temp", 2,
        ),
        (
            "b.csv", "Date;Time;T;RH\n13/03/2004;18.00.00;13,1;48,2\n",
            "--constant sensor_id=b --map event_time=Date,Time --melt T,RH --time-format day-first --decimal , --timezone UTC", 2,
        ),
        (
            "c.csv", "STATION,DATUM,TT\n77,2018121300,2.4\n",
            "--map sensor_id=STATION --map event_time=DATUM --melt TT --time-format %Y%m%d%H --timezone UTC", 1,
        ),
        (
            "d.json", '[{"at_time": 1729199280000, "t": 63.1, "mac": "x"}]',
            "--map sensor_id=mac --map event_time=at_time --melt t", 1,
        ),
        (
            "e.dat", "TS,AirT_Avg\n2024-02-10 10:00:00,3.41\n",
            "--constant sensor_id=e --map event_time=TS --melt AirT_Avg --timezone UTC", 1,
        ),
        (
            "f.csv", "Date GMT-04:00,T\n06/14/24 01:15:00 PM,19.7\n",
            "--constant sensor_id=f --map 'event_time=Date GMT-04:00' --melt T --time-format month-first --timezone=-04:00", 1,
        ),
        (  # totals below the table
            "g.csv", "Datum;Zeit;Gerät;T\n5.3.2024;10:00;x;1.013,2\n5.3.2024;10:10;x;7\nMittel;;;510,1\n",
            "--map 'sensor_id=Gerät' --map event_time=Datum,Zeit --melt T --time-format day-first --decimal , --timezone UTC", 2,
        ),
        (  # times of day that look like numbers
            "l.csv", "Date;Heure;T\n13/03/2004;18.00;13,1\n13/03/2004;19.00;13,2\n",
            "--constant sensor_id=l --map event_time=Date,Heure --melt T --time-format day-first --decimal , --timezone UTC", 2,
        ),
        (  # several measures in one column
            "h.csv", "time,host,_field,_value\n2024-05-01T10:00:00Z,a,t,1\n2024-05-01T10:00:00Z,a,h,-999\n",
            "--map sensor_id=host --map event_time=time --map metric=_field --map value=_value", 2,
        ),
        (  # the only column that distinguishes readings of the same time
            "i.csv", "time,who,t\n" + "".join(f"2024-05-01T10:0{i}:00Z,{w},1\n" for i in (0, 1) for w in ("x", "y")),
            "--map sensor_id=who --map event_time=time --melt t", 4,
        ),
        (  # a day after the 12th
            "j.csv", "time,t\n1/12/24,21 °C\n1/13/24,22 °C\n1/14/24,\n",
            "--constant sensor_id=j --map event_time=time --melt t --time-format month-first --timezone UTC", 2,
        ),
        (  # a clock with a and p
            "m.txt", "Date\tTime\tOut\tHum\n24/05/24\t12:00a\t11.2\t88\n24/05/24\t1:30p\t10.9\t89\n",
            "--constant sensor_id=m --map event_time=Date,Time --melt Out,Hum --time-format day-first --timezone UTC", 4,
        ),
        (  # events of the logger, in few lines
            "n.csv", "time,t,Host Connected\n" + "".join(f"2024-05-01T10:0{i}:00Z,1,{'Logged' * (i > 1)}\n" for i in range(3)),
            "--constant sensor_id=n --map event_time=time --melt t", 3,
        ),
        (  # a number that counts the lines
            "o.csv", "time,entry_id,t\n2024-05-01T10:00:00Z,7,1\n2024-05-01T10:01:00Z,8,1\n",
            "--constant sensor_id=o --map event_time=time --melt t", 2,
        ),
        (  # intervals with a second clock
            "p.csv", "Tag;von;bis;kWh\n" + "".join(f"0{d}.05.2024;00:{m};00:{m + 15};0,1\n" for d in (1, 2) for m in (15, 30)),
            "--constant sensor_id=p --map event_time=Tag,von --melt kWh --time-format day-first --decimal , --timezone UTC", 4,
        ),
        (  # few numbers with a decimal comma, and a unit per line
            "q.csv", "Gerät;Field;Einheit;Zeit;Wert\nx;H;cm;2024-05-01T10:00:00Z;31\nx;T;C;2024-05-01T10:00:00Z;4,5\n"
            "x;H;cm;2024-05-01T10:15:00Z;32\n",
            "--map 'sensor_id=Gerät' --map event_time=Zeit --map metric=Field --map value=Wert --map unit=Einheit --decimal ,",
            3,
        ),
        (
            "k.csv", 'Time,"temp {room=""a""}","temp {room=""b""}"\n1729199280000,1.5,2.5\n',
            """--constant sensor_id=k --map event_time=Time --melt 'temp {room="a"},temp {room="b"}'""", 2,
        ),
    ],
)  # fmt: skip
@pytest.mark.slow
def test_suggested_command_imports_the_file(
    command: ImportCommand, name: str, text: str, options: str, events: int
) -> None:
    Path(name).write_text(text)
    (suggestion,) = command.suggestions(name)
    assert shlex.join(suggestion) == f"{name} {options}"
    assert len(command.readings(*suggestion)) == events


def test_unspecified_decimal_commas_stop_the_import(command: ImportCommand) -> None:
    rows = "".join(f"a,t,2024-05-01T10:00:00Z,{x}\n" for x in ("1.234", '"12,5"'))
    Path("f.csv").write_text("sensor_id,metric,event_time,value\n" + rows)
    error = command.error("f.csv")
    assert "f.csv, line 3: value: not a finite number" in error.message
    assert "--decimal ," in error.hint


def test_suggestion_says_what_it_assumes_and_omits(command: ImportCommand) -> None:
    Path("f.csv").write_text("date,slot,t,power\n2024-05-01,early,1,850 W\n2024-05-01,late,2,1.2 kW\n")
    hint = command.error("f.csv").hint
    assert "The times in date are only dates. The times have no zone." in hint
    assert "Not imported: power." in hint


def test_suggestion_repeats_the_options_of_the_user(command: ImportCommand) -> None:
    Path("f.csv").write_bytes("站点,时间,pm25\n北京,2024年1月2日 8:05,35\n上海,2024年1月2日 8:05,28\n".encode("gbk"))
    assert "--encoding gb18030   站点, 时间, 北京" in command.error("f.csv").hint
    (suggestion,) = command.suggestions("f.csv", "--encoding", "gbk", "--timezone", "Asia/Shanghai")
    assert command.readings(*suggestion) == [
        ("上海", "pm25", "2024-01-02T00:05", 28),
        ("北京", "pm25", "2024-01-02T00:05", 35),
    ]


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("time,t\n1/2/24,21\n1/3/24,22\n", "--time-format day-first or --time-format month-first"),
        (f'time,t\n{T0},"1,234"\n{T1},"1,250"\n', "--decimal , if 1,234 in t means 1.234"),
        (f"time;t\n{T0};1.234\n{T1};987\n", "--decimal , if 1.234 in t means 1234"),
        (f"time,t\n{T0},21\n{T1},-999\n", "--null -999"),
        (f'time,p\n{T0},"10132,1"\n{T1},"10128,5"\n', "replace --decimal , with --drop-flags"),
    ],
)
def test_option_is_named_if_the_data_do_not_decide(command: ImportCommand, text: str, advice: str) -> None:
    Path("f.csv").write_text(text)
    assert advice in command.error("f.csv").hint


def test_later_date_decides_whether_the_day_comes_first(command: ImportCommand) -> None:
    Path("f.csv").write_text("time,t\n" + "".join(f"03/{day:02}/2024 10:00,1\n" for day in range(1, 15)))
    (suggestion,) = command.suggestions("f.csv")
    assert "month-first" in suggestion


def test_commas_in_another_column_are_not_taken_for_decimal_commas(command: ImportCommand) -> None:
    Path("f.csv").write_text(f'time,t,channels\n{T0},21.5,"1,2"\n{T1},21.6,"3,4"\n')
    (first,) = command.suggestions("f.csv")
    assert [value for *_, value in command.readings(*first)] == [21.5, 21.6]


def test_sites_with_one_number_in_two_counties_are_not_merged(command: ImportCommand) -> None:
    Path("f.csv").write_text(
        "County Code,Site Num,Parameter Code,Latitude,Parameter Name,Date Local,Time Local,Date GMT,Time GMT,Measurement,MDL\n"
        + "".join(
            f"{county},0010,44201,{latitude},Ozone,2024-01-01,0{hour}:00,2024-01-01,0{hour + offset}:00,"
            f"0.0{hour + offset},0.005\n"
            for county, latitude, offset in (("003", 30.5, 6), ("019", 36.7, 8))
            for hour in (0, 1)
        )
    )
    (suggestion,) = command.suggestions("f.csv")
    assert command.readings(*suggestion) == [
        ("003", "Ozone", "2024-01-01T06:00", 0.06),
        ("003", "Ozone", "2024-01-01T07:00", 0.07),
        ("019", "Ozone", "2024-01-01T08:00", 0.08),
        ("019", "Ozone", "2024-01-01T09:00", 0.09),
    ]


@pytest.mark.parametrize(
    ("text", "zone"),
    [
        ("Zone: Asia/Tokyo\ntime,t\n2024-05-01 19:00,1\n", "Asia/Tokyo"),
        ("time (UTC+9),t\n2024-05-01 19:00,1\n", "+9"),
        ("time,offset,t\n2024-05-01 06:00,EDT,1\n", None),
        ("time,offset,t\n2024-05-01 19:00,+09:00,1\n", None),
    ],
)
def test_zone_is_taken_from_the_file(command: ImportCommand, text: str, zone: str | None) -> None:
    Path("f.csv").write_text(text)
    (suggestion,) = command.suggestions("f.csv")
    assert (zone or "event_time=time,offset") in " ".join(suggestion)
    assert command.readings(*suggestion) == [("f", "t", "2024-05-01T10:00", 1)]


@pytest.mark.parametrize("text", ["local time,t\n2024-05-01 19:00,1\n", "time,tz_cd,t\n2024-05-01 19:00,CST,1\n"])
def test_local_times_are_not_taken_for_utc(command: ImportCommand, text: str) -> None:
    Path("f.csv").write_text(text)
    assert "--timezone ZONE --dry-run" in command.error("f.csv").hint


def test_number_of_a_sensor_in_a_list_of_items_is_no_count(command: ImportCommand) -> None:
    Path("f.json").write_text(json.dumps({"items": [{"Sensor No.": 7, "time": at, "t": 1.5} for at in (T0, T1)]}))
    assert "sensor_id=items.Sensor No." in command.suggestions("f.json")[0]


def test_nothing_is_suggested_for_a_block_of_lines_per_sensor(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,t\n{T0},1\n{T1},2\nLogger B\ntime,t\n{T0},5\n{T1},6\n")
    assert "no column tells them apart" in command.error("f.csv").message
    assert command.suggestions("f.csv") == []


def test_example_of_the_manual_prints_what_it_shows(command: ImportCommand) -> None:
    page = (Path(__file__).parents[4] / "docs" / "reference" / "files.md").read_text().replace("\\\n", "")
    table, session = re.findall(r"(?s)```\w+\n(.*?)```", page.partition("## Exports of sensors")[2])
    Path("climate.csv").write_text(table)
    typed, _, suggested = session.splitlines()
    assert suggested in command.error(*shlex.split(typed)[4:]).hint
    assert ("hall", "Temperature", "2024-05-13T08:00", 21.4) in command.readings(*shlex.split(suggested)[3:-1])


@pytest.mark.parametrize(("column", "labels"), [("channel", "123"), ("channel", "ABC"), ("model", "XYZ")])
def test_sensors_that_send_in_turn_are_not_merged(command: ImportCommand, column: str, labels: str) -> None:
    lines = [f"{1_714_557_600 + i},d,{labels[i % 3]},9.{i},{40 + i}\n" for i in range(6)]
    Path("f.csv").write_text(f"time,device,{column},t,h\n" + "".join(lines))
    (divided,) = command.suggestions("f.csv")
    assert {r[:2] for r in command.readings(*divided)} == {
        (f"d-{label}", metric) for label in labels for metric in "th"
    }


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (("10132,1", "10128,5", "99999,9"), [10132, 10128]),
        (("+0056,1", "-0011,1", "+9999,9"), [56, -11]),
        (("56,1", "58,1", "61,1"), [56, 58, 61]),
        (("5.5,A", "5.6,A", "5.7,E"), [5.5, 5.6, 5.7]),
    ],
)
def test_quality_flags_can_be_dropped(command: ImportCommand, cells: tuple[str, ...], values: list[float]) -> None:
    Path("f.csv").write_text(
        "time,p\n" + "".join(f'{at},"{cell}"\n' for at, cell in zip((T0, T1, T2), cells, strict=True))
    )
    options = shlex.split(
        "--constant sensor_id=s --map event_time=time --melt p --drop-flags --null 99999 --null +9999"
    )
    assert [value for *_, value in command.readings("f.csv", *options)] == values
