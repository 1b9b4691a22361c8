"""The parts of docs/views.md that need no server."""

import re
import runpy
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.plan.graph import Catalog
from fluvial.stream_apps.shipped import DECLARATION
from support.markdown import Command, File, steps

ROOT = Path(__file__).parents[5]
PAGE = ROOT / "docs" / "views.md"

pytestmark = pytest.mark.slow


def test_example_is_explained_as_shown_and_passes_its_test(tmp_path, monkeypatch):
    for file in (step for step in steps(PAGE) if isinstance(step, File)):
        file.write(tmp_path)
    [explain] = [step for step in steps(PAGE) if isinstance(step, Command) and "explain" in step.line]
    explain.run(tmp_path, {"FLUVIAL_WORKER__DECLARATIONS": "views.sql"})
    monkeypatch.chdir(tmp_path)
    runpy.run_path("test_views.py")["test_repeated_reading_counts_once"]()


def test_all_statements_are_valid_and_divided():
    text = PAGE.read_text(encoding="utf-8") + PAGE.with_name("external-topics.md").read_text(encoding="utf-8")
    catalog = Catalog([DECLARATION, *map(Declaration.from_sql, re.findall(r"```sql.*?\n(.*?)```", text, re.S))])
    assert len(catalog.views) == text.count("\nCREATE MATERIALIZED VIEW")
    assert catalog.notices == ()
