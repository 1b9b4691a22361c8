"""Applications that have only SQL do without the folder ``pipelines``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import fluvial
from fluvial.base.facets import Facet

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[2]
# A simulated deployment imports every module, so these also show that nothing else needs the folder to be imported.
SQL_TESTS = (
    "simulation/test_sql_application.py",
    "simulation/test_views.py::test_alerts_fire_and_resolve_once",
    "unit/stream_apps/views/test_alerts.py",
    "unit/operations/audit/test_copy_comparison.py",
)
SQL_PROGRAM = """
import sys

import fluvial.operations.apply.run, fluvial.operations.audit.auditor, fluvial.operations.erase.run
import fluvial.services.api, fluvial.services.gateway, fluvial.services.together
from fluvial import Declaration, Fluvial
from fluvial.cli import main
from fluvial.testing import run

sql = "CREATE TABLE t (k VARCHAR PRIMARY KEY); CREATE MATERIALIZED VIEW v AS SELECT count(*) AS n FROM t"
assert run(Declaration.from_sql(sql), [{"k": "a"}]).rows == [{"n": 1}]
Fluvial(Declaration.from_sql(sql))
try:
    main(["apply", "--help"])
except SystemExit:
    print([name for name in sys.modules if name.startswith("fluvial.pipelines")])
"""


def test_tests_of_sql_pass_if_the_folder_is_missing(tmp_path: Path) -> None:
    options = ["-q", "-p", "support.without_pipelines", "-p", "no:cacheprovider", "-m", "not trial and not extended"]
    options += ["--durations-folder", str(tmp_path)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *(str(TESTS / name) for name in SQL_TESTS)],
        env=environment | {"PYTHONPATH": str(TESTS)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr


def test_sql_imports_nothing_of_pipelines() -> None:
    # The first run may compile, and then also compiles the aggregates of pipelines.
    for _ in range(2):
        done = subprocess.run([sys.executable, "-c", SQL_PROGRAM], capture_output=True, text=True, check=True)
        if "compiling" not in done.stderr:
            break

    assert done.stdout.splitlines()[-1] == "[]"


def test_engine_implements_each_facet() -> None:
    root = Path(fluvial.__file__).parent
    for path in (root / "pipelines" / "facets").glob("[!_]*.py"):
        implementation = __import__(f"fluvial.pipelines.facets.{path.stem}", fromlist=["FACET"]).FACET
        [facet] = type(implementation).__bases__
        methods = {name for name, value in vars(facet).items() if callable(value)}

        assert facet.__bases__ == (Facet,)
        assert facet.load() is implementation
        assert methods <= vars(type(implementation)).keys()
