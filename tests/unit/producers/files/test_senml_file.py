"""SenML in files."""

import json
from pathlib import Path

import pytest

from fluvial.producers.files import record_file
from support.import_command import T0, T1, ImportCommand

PACK = [{"bn": "hall/", "bt": 1714557600, "bv": 20}, {"n": "temp", "v": 1.5}, {"n": "temp", "t": 60, "v": 2}]
RESOLVED_PACK = [{"n": "door/open", "t": 1714557600, "vb": True}]


@pytest.mark.parametrize("block_bytes", [16, 1 << 20])
@pytest.mark.parametrize(
    "text", [f"{json.dumps(PACK)}\n{json.dumps(RESOLVED_PACK)}\n", json.dumps([RESOLVED_PACK, PACK], indent=1)]
)
def test_base_values_apply_up_to_the_end_of_their_pack(
    command: ImportCommand, monkeypatch: pytest.MonkeyPatch, text: str, block_bytes: int
) -> None:
    monkeypatch.setattr(record_file, "BLOCK_BYTES", block_bytes)
    Path("f.json").write_text(text)
    assert command.readings("f.json") == [
        ("door", "open", T0[:16], 1),
        ("hall", "temp", T0[:16], 21.5),
        ("hall", "temp", T1[:16], 22),
    ]


def test_relative_times_and_incomplete_records_are_rejected(command: ImportCommand) -> None:
    Path("f.json").write_text(json.dumps(PACK) + '\n[{"n": "a/b", "t": -5, "v": 1},\n{"n": "a/b", "v"')
    assert len(command.readings("f.json")) == 2
    assert "line 2: SenML: the time is relative" in command.output
    assert "line 3: not JSON" in command.output


def test_file_without_any_absolute_time_says_so(command: ImportCommand) -> None:
    Path("f.json").write_text('[{"bn": "hall/", "n": "temp", "v": 1}]')
    assert "the time is relative" in command.error("f.json").message
