"""Run the source of a release with the packages of this environment, which is much quicker than installing it."""

import subprocess
import sys
from pathlib import Path

import pytest

RELEASE_0_4 = "8f177c67"

_ROOT = Path(__file__).parents[2]
_SOURCE_FOLDERS = ("src", "producers", "stream_apps", "sinks", "schemas")


def extract_release(commit: str, factory: pytest.TempPathFactory) -> Path:
    """Return the folder to put into PYTHONPATH. The tests of one process share it."""
    if not (_ROOT / ".git").exists():
        pytest.skip("the source of releases is in the git history, which this copy lacks")
    folder = factory.getbasetemp() / f"release-{commit}"
    if not folder.exists():
        archive = subprocess.check_output(["git", "archive", commit, *_SOURCE_FOLDERS], cwd=_ROOT)
        folder.mkdir()
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder / "src"


def build_command(source: Path, program: str) -> list[str]:
    """Return a command that runs Python statements with the package in ``source``."""
    prelude = f"""
import os, sys
os.environ["PYTHONPATH"] = {str(source)!r}
sys.path.insert(0, {str(source)!r})
import fluvial
assert fluvial.__file__.startswith({str(source)!r}), fluvial.__file__
"""
    return [sys.executable, "-c", prelude + program]
