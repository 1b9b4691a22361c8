import csv
import shlex
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from fluvial import Declaration, testing
from fluvial.cli import demo
from fluvial.cli.demo import DELETION, FIRST_HOUR, LATE_READING, REGISTRY, VIEWS, program_name, quote, write_inputs


@pytest.fixture
def program(tmp_path: Path) -> Path:
    """Return an executable ``fluvial`` in a directory of its own."""
    path = tmp_path / "my env" / "fluvial"
    path.parent.mkdir()
    path.touch(0o755)
    return path


def test_program_outside_the_path_is_named_by_its_file(program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", [str(program), "demo"])
    monkeypatch.setenv("PATH", "/nowhere")
    assert program_name() == f"'{program}'"


def test_program_on_the_path_is_named_fluvial(program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", [str(program), "demo"])
    monkeypatch.setenv("PATH", str(program.parent))
    assert program_name() == "fluvial"


def test_module_is_named_with_its_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/somewhere/fluvial/__main__.py", "demo"])
    assert program_name() == f"{sys.executable} -m fluvial"


@pytest.mark.parametrize("argument", [FIRST_HOUR, "#rain", "it's $HOME", "plain"])
def test_printed_arguments_can_be_pasted_into_a_shell(argument: str) -> None:
    assert shlex.split(quote(argument)) == [argument]
    assert quote(argument).startswith('"') == (argument == FIRST_HOUR)


def read_rows(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text().splitlines()))


@pytest.mark.slow
def test_corrections_change_the_east_and_the_west_building(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_inputs()
    sensors = [row | {"removed": row["removed"] == "true"} for row in read_rows(REGISTRY) + read_rows(DELETION)]
    [late] = read_rows(LATE_READING)
    on_time = late | {"event_time": "2026-06-01T06:59:00Z", "value": 20.0}
    readings = [on_time | {"sensor_id": f"sensor-000{number}"} for number in (0, 3, 7)]
    readings.append(late | {"value": float(late["value"])})

    result = testing.run(Declaration.from_sql(VIEWS.read_text()), {"iot.readings": readings, "sensors": sensors})

    rows = {row["building"]: (row["readings"], row["peak"]) for row in result.tables["building_hour"]}
    assert rows == {"east": (2, 99), "west": (1, 20)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("elapsed", "devices"), [(timedelta(0), []), (demo.REMAINING_SILENCE + demo.CLOCK_MARGIN, ["boiler"])]
)
def test_the_boiler_goes_offline_without_an_event(tmp_path, monkeypatch, elapsed, devices):
    monkeypatch.chdir(tmp_path)
    write_inputs()
    now = datetime(2026, 6, 1, tzinfo=UTC)
    demo.write_heartbeats(now)
    declaration = Declaration.from_sql(VIEWS.read_text() + demo.NEW_VIEW)

    result = testing.run(declaration, {"heartbeats": read_rows(demo.HEARTBEATS)}, until=now + elapsed)

    assert [row["device"] for row in result.tables["offline"]] == devices
