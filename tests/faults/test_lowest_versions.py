"""The lowest versions that pyproject.toml allows work. This needs a package index, and installs into a temporary environment."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.trial]

ROOT = Path(__file__).parents[2]
UV = Path(sys.executable).with_name("uv")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = sorted(PROJECT["optional-dependencies"].keys() - {"test", "dev"})
SOURCES = ("src", "producers", "stream_apps", "sinks", "schemas", "pyproject.toml", "README.md", "LICENSE")
# Test tools have their locked versions.
TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "hypothesis", "psutil")
TOOLS_OF_EXTRAS = ("moto", "flask", "flask-cors", "py-partiql-parser", "pyyaml", "pymysql", "sqlalchemy")

# Together, they use each library. Paths are in tests/unit/.
TESTS = (
    "cli/test_console.py",
    "base/diagnostics/test_logs.py",
    "base/diagnostics/test_metrics.py",
    "base/transport/test_registry.py",
    "producers/convert/test_values.py",
    "producers/feeds/test_feeds.py",
    "producers/files/test_conflicts.py",
    "producers/files/test_layouts.py",
    "producers/files/test_spreadsheets.py",
    "producers/gateway/test_bodies.py",
    "producers/gateway/test_grpc.py",
    "producers/gateway/test_influx.py",
    "producers/gateway/test_jwt_keys.py",
    "serving/api/test_rows.py",
    "stream_apps/views/tables/test_deletions.py",
    "base/transport/test_parse.py",
)
TESTS_OF_EXTRAS = (
    "base/diagnostics/test_traces.py",
    "producers/external/test_registered_formats.py",
    "producers/files/test_input_files.py",
    "base/output/test_plot_images.py",
    "serving/sql/test_mysql_dialect.py",
    "serving/sql/test_stored_tables.py",
    "base/archive/test_iceberg_tables.py",
    "base/archive/test_profiles.py",
    "base/archive/test_storage.py::test_files_of_tables_are_written_once_listed_and_deleted[s3]",
)

IMPORT_ALL_MODULES = """
import importlib, pkgutil, sys, fluvial
from fluvial.errors import FluvialError

for module in pkgutil.walk_packages(fluvial.__path__, "fluvial."):
    try:
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    except (ModuleNotFoundError, FluvialError):  # it needs an extra
        print(module.name)
"""
DECLARATIONS = """
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, building VARCHAR NOT NULL);
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power BIGINT) WITH (key = 'meter', time = 't');
CREATE MATERIALIZED VIEW totals AS
SELECT building, sum(power)::BIGINT AS power FROM readings JOIN meters USING (meter) GROUP BY building;
"""


def run(*command, folder=ROOT, environment=None):
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout[-8_000:]}\n{done.stderr[-4_000:]}"
    return done.stdout


class Environment:
    """A virtual environment with the wheel. It compiles its own kernels, because NumPy has another version."""

    def __init__(self, folder):
        self.folder = folder
        self.python = folder / "venv" / "bin" / "python"
        self._variables = {"NUMBA_CACHE_DIR": str(folder / "kernels"), "PYTHONPATH": ""}
        source = folder / "source"  # building writes into it
        source.mkdir()
        run("cp", "-RP", *SOURCES, source)
        run(UV, "build", "--wheel", "--no-build-isolation", "--python", sys.executable, "--out-dir", folder, source)
        run(UV, "venv", "--python", sys.executable, folder / "venv")
        run(UV, "pip", "install", "--python", self.python, "--no-deps", *folder.glob("*.whl"))
        shutil.rmtree(source)

    def install_lowest(self, tools, extras=()):
        """Of a wheel, uv would take the requirements for indirect ones, and choose their highest versions."""
        locked = dict(re.findall(r"^([\w-]+)==([^\s;]+)", (ROOT / "requirements.lock").read_text(), re.MULTILINE))
        options = ["--resolution", "lowest-direct", *(f"--extra={extra}" for extra in extras)]
        pins = [f"{tool}=={locked[tool]}" for tool in tools]
        run(UV, "pip", "install", "--python", self.python, *options, "--requirements", "pyproject.toml", *pins)
        run(UV, "pip", "check", "--python", self.python)

    def run(self, *arguments, variables=os.environ):
        return run(self.python, *arguments, folder=self.folder, environment={**variables, **self._variables})

    def test(self, paths):
        options = ["-q", "-p", "no:cacheprovider", "--hypothesis-profile", "quick"]
        # Old versions of libraries warn about each other.
        self.run("-m", "pytest", *options, "-o", "filterwarnings=", *(ROOT / "tests" / "unit" / path for path in paths))


def run_application(environment, cluster_settings):
    folder = environment.folder
    cluster = configured(cluster_settings, storage={"url": str(folder / "storage")})
    (folder / "readings.csv").write_text("meter,t,power\na,2026-03-01T10:00:00Z,3\nb,2026-03-01T10:00:00Z,4\n")
    with deployed_views(cluster, folder, DECLARATIONS) as views:

        def run_command(*arguments):
            return environment.run("-m", "fluvial", *arguments, variables=views.commands.environment)

        run_command("init")
        run_command("import", "readings", "readings.csv")
        run_command("sql", "INSERT INTO meters VALUES ('a', 'school'), ('b', 'school')")
        run_command("run", "--until-caught-up")
        assert run_command("sql", "FROM totals", "--format", "csv").split()[1:] == ['"school",7']
        assert "The backup is complete" in run_command("storage", "backup", "backup")


def test_lowest_versions_work(cluster_settings, tmp_path):
    """The extras come second, because their own requirements raise some versions."""
    environment = Environment(tmp_path)
    environment.install_lowest(TOOLS)
    modules_of_extras = environment.run("-c", IMPORT_ALL_MODULES).split()
    assert all(re.search("cloud|iceberg|mysql|protobuf", module) for module in modules_of_extras), modules_of_extras
    run_application(environment, cluster_settings)
    environment.test(TESTS)

    environment.install_lowest([*TOOLS, *TOOLS_OF_EXTRAS], EXTRAS)
    assert environment.run("-c", IMPORT_ALL_MODULES) == ""
    environment.test(TESTS_OF_EXTRAS)
