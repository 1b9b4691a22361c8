"""The examples of docs/python.md."""

import runpy
import sys
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.testing import run
from support.commands import Commands
from support.markdown import File, steps, tutorial_views

PAGE = Path(__file__).parents[5] / "docs" / "python.md"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    tutorial_views().write(tmp_path)
    for file in (step for step in steps(PAGE) if isinstance(step, File)):
        file.write(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    sys.modules.pop("functions", None)


def test_example_is_explained_and_passes_its_test(folder):
    commands = Commands({"FLUVIAL_WORKER__DECLARATIONS": "views.sql, means.sql, functions.py"}, folder)
    explained = commands.run("explain", "means").out
    assert "2. compute with Python's calibrate" in explained
    assert "the answers of step 2" in explained
    runpy.run_path("test_means.py")["test_an_impossible_reading_is_a_dead_letter"]()


def test_function_of_batches_keeps_nulls(folder):
    logistic = runpy.run_path(str(folder / "scores.py"))["logistic"]
    sql = "CREATE TABLE t (id INT PRIMARY KEY, x DOUBLE); CREATE MATERIALIZED VIEW v AS SELECT id, logistic(x) AS y FROM t"
    rows = run(Declaration.from_sql(sql, functions=[logistic]), [{"id": 1, "x": 0}, {"id": 2, "x": None}]).rows
    assert rows == [{"id": 1, "y": 0.5}, {"id": 2, "y": None}]
