"""Linters do not see the markers of a merge conflict in docstrings and docs."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
FOLDERS = ("docs", "producers", "sinks", "src", "stream_apps", "tests")
MARKER = re.compile(rb"^ *(<{7}|>{7}) ", re.MULTILINE)


def test_no_file_has_an_unresolved_conflict():
    paths = [path for folder in FOLDERS for pattern in ("*.py", "*.md") for path in (ROOT / folder).rglob(pattern)]
    assert [path for path in (*paths, *ROOT.glob("*.md")) if MARKER.search(path.read_bytes())] == []
