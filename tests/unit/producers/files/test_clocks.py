"""The advice on time zones follows what the header says about its clock."""

from pathlib import Path

import pytest

from support.import_command import ImportCommand

MAPPING = ("f.csv", "--constant", "sensor_id=s", "--map", "event_time=time", "--melt", "t")


@pytest.mark.parametrize(
    ("header", "advice"),
    [
        ("# All times are UTC\ntime,t", "which means --timezone=UTC"),
        ("time,t\nUTC+1,°C", "which means --timezone=+1"),
        ("time (UTC − 5),t", "--timezone=-5 "),
        ("time (UTC+5.5),t", "--timezone ZONE"),
        ("time (LST),t", "without daylight saving time needs its UTC offset"),
        ("time_cet,t", "any other its UTC offset, such as --timezone=+0100"),
        ("time (CET/CEST),t", "needs the name of its zone, such as Europe/Berlin."),
        ("# MEZ ohne Sommerzeit\ntime,t", "which means --timezone=+0100"),
        ("# America/New_York\n# standard time\ntime,t", "which means --timezone=-05:00"),
        ("# Times are local\ntime,t", "--timezone ZONE"),
        ("# (UTC-05:00) Eastern Time\ntime,t", "--timezone ZONE"),
        ("# Station in Asia/Tokyo\n# Times in UTC\ntime,t", "--timezone ZONE"),
        ("# Exported at 10:00 UTC\ntime,t", "The times have no zone."),
    ],
)
def test_suggestion_follows_the_header(command: ImportCommand, header: str, advice: str) -> None:
    Path("f.csv").write_text(f"{header}\n2024-05-01 19:00,1\n2024-05-01 20:00,1\n")
    assert advice in command.error("f.csv").hint


def test_mapping_of_the_user_is_compared_with_the_header(command: ImportCommand) -> None:
    Path("f.csv").write_text("# Clock: UTC+01:00\ntime,t\n2024-05-01 19:00,1\n")
    assert "--timezone=+01:00" in command.error(*MAPPING).hint
    command.events(*MAPPING, "--timezone", "Europe/Berlin")
    assert "--timezone Europe/Berlin may shift the times" in command.output
    command.events(*MAPPING, "--timezone=+1")
    assert "shift" not in command.output


def test_zone_of_the_first_file_is_not_applied_to_others(command: ImportCommand) -> None:
    for hours in (1, 2):
        Path(f"{hours}.csv").write_text(f"# UTC+{hours}\ntime,t\n2024-05-0{hours} 19:00,1\n")
    assert "different zones (+1 in 1.csv, +2 in 2.csv)" in command.error("1.csv", "2.csv").hint


def test_half_of_the_day_in_a_column_belongs_to_the_time(command: ImportCommand) -> None:
    Path("f.csv").write_text("date,time,half,t\n2024-05-01,11:00,AM,1\n2024-05-01,1:00,PM,2\n")
    (suggestion,) = command.suggestions("f.csv")
    assert [time for _, _, time, _ in command.readings(*suggestion)] == ["2024-05-01T11:00", "2024-05-01T13:00"]
