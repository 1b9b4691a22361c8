"""Persistent member ids: reused at the next start, never shared by two processes."""

import subprocess
import sys
from pathlib import Path

import pytest

from fluvial.base.transport.app import MemberId, member_ids_folder

HOLD = "import sys; from pathlib import Path; from fluvial.base.transport.app import MemberId; "
HOLD += "print(MemberId(Path(sys.argv[1])).name, flush=True); sys.stdin.read()"


def test_free_id_is_reused(tmp_path: Path) -> None:
    with MemberId(tmp_path) as first, MemberId(tmp_path) as second:
        names = first.name, second.name
    assert names[0] != names[1]
    with MemberId(tmp_path) as again:
        assert again.name == names[0]
        with MemberId(tmp_path) as other:
            assert other.name == names[1]


@pytest.mark.slow
def test_id_of_a_killed_process_is_reused_and_never_shared(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        name = process.stdout.readline().strip()
        with MemberId(tmp_path) as mine:
            assert mine.name != name
        process.kill()
    with MemberId(tmp_path) as mine:
        assert mine.name == name


def test_damaged_id_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "0").write_bytes(b"\xff\x00not a token")
    with MemberId(tmp_path) as mine:
        name = mine.name
    with MemberId(tmp_path) as mine:
        assert mine.name == name


def test_every_group_has_its_own_folder() -> None:
    folders = [member_ids_folder(group) for group in ("a", "b", "../a", "a/b")]
    assert len({f.parent for f in folders}) == 1
    assert len(set(folders)) == 4
