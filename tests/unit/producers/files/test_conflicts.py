"""Every mapping is checked against the data: series must not merge, and the header must be the real one."""

from pathlib import Path

import pytest

from fluvial.producers.files import conflicts, csv_file
from support.import_command import T0, T1, T2, ImportCommand

ONE_SENSOR = ("--constant", "sensor_id=s", "--map", "event_time=time", "--melt", "t")


@pytest.mark.parametrize("order", ["by time", "by sensor"])
@pytest.mark.parametrize(("column", "first", "second"), [("who", "x", "y"), ("depth", "10", "20"), ("site", "x", "y")])
def test_column_that_tells_conflicting_values_apart_is_named(
    command: ImportCommand, column: str, first: str, second: str, order: str
) -> None:
    lines = [f"{at},{name},{value}\n" for name, value in ((first, 1), (second, 2)) for at in (T0, T1)]
    Path("f.csv").write_text(f"time,{column},t\n" + "".join(sorted(lines) if order == "by time" else lines))
    error = command.error("f.csv", *ONE_SENSOR)
    assert f"(1 and 2); the column {column} tells them apart ('{first}' and '{second}')" in error.message
    assert f"if they are different sensors: --map sensor_id={column}\n" in error.hint


def test_conflict_far_from_the_beginning_is_found_with_few_hashes(
    command: ImportCommand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", 1_000)
    monkeypatch.setattr(conflicts, "MAX_HASHES", 50)
    lines = [f"{1_714_557_600 + i},{name},{ord(name)}\n" for name in "xy" for i in range(200)]
    Path("f.csv").write_text("time,who,t\n" + "".join(lines))
    assert "the column who tells them apart" in command.error("f.csv", *ONE_SENSOR).message


def test_id_can_be_joined_as_the_hint_says(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"county,site num,time,t\n003,0010,{T0},1\n019,0010,{T0},2\n")
    options = ("--map", "event_time=time", "--melt", "t", "--map")
    assert "--map 'sensor_id=county,site num'" in command.error("f.csv", *options, "sensor_id=site num").hint
    assert [r[0] for r in command.readings("f.csv", *options, "sensor_id=county,site num")] == ["003-0010", "019-0010"]


@pytest.mark.parametrize(
    ("paths", "column"),
    [(("d/a.csv", "d/b.csv"), "@file"), (("d/a/f.csv", "d/b/f.csv"), "@folder"), (("d/n=a/f.csv", "d/n=b/f.csv"), "n")],
)
def test_file_or_folder_that_tells_values_apart_is_named(
    command: ImportCommand, paths: tuple[str, str], column: str
) -> None:
    for value, path in enumerate(map(Path, paths)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"time,t\n{T0},{value}\n")
    assert f"--map sensor_id={column}\n" in command.error("d", *ONE_SENSOR).hint
    (suggestion,) = command.suggestions("d")
    assert [(r[0], r[3]) for r in command.readings(*suggestion)] == [("a", 0), ("b", 1)]


def test_omitted_time_of_day_is_named(command: ImportCommand) -> None:
    Path("f.csv").write_text("time,at,t\n2024-05-01,10:00,1\n2024-05-01,11:00,2\n")
    assert (
        "it is the time of day: --map event_time=time,at"
        in command.error("f.csv", *ONE_SENSOR, "--timezone", "UTC").hint
    )


def test_row_ids_and_other_measures_do_not_stop_an_import(command: ImportCommand) -> None:
    lines = [f"{i},m{i},{at},{i}.5,{40 + i}\n" for i, at in enumerate((T0, T0, T1, T1, T2, T2))]
    Path("f.csv").write_text("id,message,time,t,h\n" + "".join(lines))
    assert len(command.readings("f.csv", *ONE_SENSOR)) == 6
    assert "No column tells them apart, so both are imported." in command.output


def test_lines_with_different_metrics_do_not_conflict(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,probe,t,h\n{T0},x,1,\n{T0},y,,2\n")
    assert len(command.readings("f.csv", *ONE_SENSOR, "--melt", "h")) == 2
    assert "Note" not in command.output


def test_equal_readings_can_be_declared_separate(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,who,t\n{T0},x,1\n{T0},y,1\n")
    command.events("f.csv", *ONE_SENSOR)
    assert "Such duplicates count once; if they are separate readings, add --map sequence=@row" in command.output
    assert [e["sequence"] for e in command.events("f.csv", *ONE_SENSOR, "--map", "sequence=@row")] == [1, 2]
    assert "Note" not in command.output


@pytest.mark.parametrize(
    "above",
    [
        "Name,Lat,Module\nTest house,48.5,Hall\n",
        "Logger,12345,Hall\n",
        "Site,Garden,North\n",
        "Started,Serial,Model\n2024-04-30 09:00,7,X1\n",
    ],
)
def test_metadata_as_wide_as_the_table_is_not_the_header(command: ImportCommand, above: str) -> None:
    Path("f.csv").write_text(f"{above}time,t,h\n{T0},1,4\n{T1},2,5\n{T2},3,6\n")
    line = str(above.count("\n") + 1)
    assert f"--header-line {line}," in command.error("f.csv", *ONE_SENSOR).hint
    assert [r[3] for r in command.readings("f.csv", *ONE_SENSOR, "--header-line", line)] == [1, 2, 3]


@pytest.mark.parametrize("time", ["171455760{}", "2024/05/01 10:0{}", "1 May 2024 10:0{}"])
def test_first_line_with_data_is_not_the_header(command: ImportCommand, time: str) -> None:
    Path("f.csv").write_text("".join(f"pump,{time.format(i)},{i}.5\n" for i in range(3)))
    (suggestion,) = command.suggestions("f.csv")
    assert [r[3] for r in command.readings(*suggestion)] == [0.5, 1.5, 2.5]


@pytest.mark.parametrize("header", ["time,h,t", "time,t,h,p", "Zeit,Temperatur,Feuchte"])
def test_another_header_further_down_stops_the_import(
    command: ImportCommand, monkeypatch: pytest.MonkeyPatch, header: str
) -> None:
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", 1_000)
    lines = "".join(f"{1_714_557_600 + i},1,2\n" for i in range(200))
    Path("f.csv").write_text(f"time,t,h\n{lines}{header}\n{T2},2,1\n")
    error = command.error("f.csv", *ONE_SENSOR)
    assert "line 202: another header begins here" in error.message
    assert "--header-line 202" in error.hint


def test_footer_is_only_rejected(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,t,h\n{T0},1,4\nSummary,min,max\nTotal,1,4\nExport time,yesterday,\n")
    assert len(command.readings("f.csv", *ONE_SENSOR)) == 1


def test_preview_omits_events_that_are_rejected(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,t\n2090-01-01T00:00:00Z,77\n{T0},1\nnoon\x1b,2\n")
    command.events("f.csv", *ONE_SENSOR)
    preview, _, summary = command.output.partition("f.csv: 3 lines")
    assert "2090" not in preview
    assert "ahead of Kafka's clock: 2090-01-01T00:00:00.000Z" in summary
    assert 'epoch number: "noon\\u001b"' in summary


def test_different_readings_with_one_sequence_are_reported_as_dropped(command: ImportCommand) -> None:
    Path("f.csv").write_text(f"time,sequence,t\n{T0},7,1\n{T0},7,2\n")
    command.events("f.csv", *ONE_SENSOR)
    assert "the second is dropped as a duplicate" in command.output
