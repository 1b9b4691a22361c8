import csv
import shlex
import sys
from pathlib import Path

import pytest

from fluvial import testing
from fluvial.cli.demo import FIRST_HOUR, LATE_READING, REGISTRY, program_name, quote, write_inputs
from fluvial.cli.demo_declaration import DECLARATION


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


@pytest.mark.parametrize("argument", [FIRST_HOUR, "#en.wikipedia", "it's $HOME", "plain"])
def test_printed_arguments_can_be_pasted_into_a_shell(argument: str) -> None:
    assert shlex.split(quote(argument)) == [argument]
    assert quote(argument).startswith('"') == (argument == FIRST_HOUR)


def test_late_reading_is_repaired_in_the_east_building(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_inputs()
    sensors = list(csv.DictReader(REGISTRY.read_text().splitlines()))
    (late,) = csv.DictReader(LATE_READING.read_text().splitlines())
    on_time = [late | {"event_time": f"2026-06-01T{time}:00Z", "value": 20.0} for time in ("06:00", "07:05")]

    result = testing.run(DECLARATION, [*on_time, late | {"value": float(late["value"])}], lookups={"sensors": sensors})

    row = result.tables["building_hour"][0]
    assert (row["building"], row["readings"], row["max"]) == ("east", 2, 99)
    assert result.late
