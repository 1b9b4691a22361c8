"""Rules about imports, apart from the order of the folders, which `make lint` checks."""

import ast
import re
import sys
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

import fluvial
from support.sources import list_import_statements

PIPELINES = "pipelines"
FOLDERS = ("producers", "stream_apps", "sinks", "schemas")
# The oracle shares nothing with the engine but the declarations; the standard library comes on top.
DATA = {
    *(
        f"fluvial.stream_apps.declare.{name}"
        for name in ("calendars", "defaults", "external", "opaque", "tables", "topics", "windows")
    ),
    *(
        f"fluvial.{PIPELINES}.declare.{name}"
        for name in ("alert_rules", "functions", "joins", "lookups", "pipelines", "tables", "windows")
    ),
    "fluvial.base.formats.durations",
    f"fluvial.{PIPELINES}.plan.planned",
    "fluvial.operations.audit.options",
    "fluvial.operations.audit.differences",
    "fluvial.stream_apps.plan.outlines",
}
ORACLE = {"fluvial.pipelines.aggregates", "fluvial.pipelines.oracle", "fluvial.operations.audit.plain_reading", *DATA}
ORACLE_LIBRARIES = {"fastavro", "confluent_kafka", "cassandra", "numpy"}
# The oracle has its own reader on purpose; the other two create topics, users and permissions.
KAFKA_CLIENT_PACKAGES = (
    "base.transport",
    f"{PIPELINES}.oracle",
    "operations.audit.plain_reading",
    "deployment.provision",
    "operations.cluster",
)


@cache
def modules() -> dict[str, Path]:
    """Return all files of the package by module, but for thin modules that keep released import paths."""
    found = {}
    for name in ("", *(f".{folder}" for folder in FOLDERS)):
        package = __import__(f"fluvial{name}", fromlist=["x"])
        folder = Path(package.__file__ or "").parent
        for path in folder.rglob("*.py"):
            parts = path.relative_to(folder).with_suffix("").parts
            found[".".join([f"fluvial{name}", *(p for p in parts if p != "__init__")])] = path
    return {name: path for name, path in found.items() if "Released import path" not in path.read_text()[:30]}


@cache
def imports(path: Path, *, when_imported: bool = False, with_types: bool = True) -> set[str]:
    """Return the modules and names that a file imports, on request only those that it needs to be imported itself."""
    found: set[str] = set()
    package = "fluvial" if path.parent.name == "fluvial" else f"fluvial.{path.parent.name}"  # for relative imports
    for statement in list_import_statements(path):
        if (when_imported and not statement.is_top_level) or (statement.is_for_types and not with_types):
            continue
        node = statement.node
        if isinstance(node, ast.Import):
            found |= {a.name for a in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            module = resolve_name("." * node.level + node.module, package)
            inner = {f"{module}.{a.name}" for a in node.names}
            found |= inner if inner <= modules().keys() else {module, *inner}
    return found


def is_inside(module: str, package: str) -> bool:
    return f"{module}.".startswith(f"fluvial.{package}.")


@pytest.mark.slow
def test_no_imports_form_a_cycle() -> None:
    """Also those inside of functions."""
    found = modules()
    graph = {module: imports(path, with_types=False) & found.keys() - {module} for module, path in found.items()}
    assert len(list(TopologicalSorter(graph).static_order())) == len(found)


@pytest.mark.slow
def test_no_module_is_imported_by_the_name_of_its_top_folder() -> None:
    for path in modules().values():
        assert not {m for m in imports(path) if m.split(".")[0] in FOLDERS}, path


@pytest.mark.parametrize(
    ("code", "owner"),
    [("duckdb.connect(", "base.formats.duckdb_connections"), (""".replace("'", "''")""", "base.formats.quoting")],
)
def test_duckdb_is_opened_and_texts_are_quoted_in_one_place(code, owner) -> None:
    assert [module for module, path in modules().items() if code in path.read_text()] == [f"fluvial.{owner}"]


def test_few_packages_import_a_client_of_kafka() -> None:
    client = re.compile(r"aiokafka|confluent_kafka(?!\.schema_registry)")
    users = [module for module, path in modules().items() if any(map(client.match, imports(path)))]
    assert [module for module in users if not any(is_inside(module, name) for name in KAFKA_CLIENT_PACKAGES)] == []


def test_repair_does_not_depend_on_replay() -> None:
    """Also not indirectly. The layers would allow it for `services.repair_sources`."""
    pending = {module for module in modules() if "repair" in module.split(".") and is_inside(module, PIPELINES)}
    pending |= {"fluvial.pipelines.repair.server_log"}
    dependencies = {"fluvial"}  # not followed: it names the whole public interface, and loads it on demand
    while pending:
        dependencies |= pending
        pending = {name for module in pending for name in imports(modules()[module]) & modules().keys()} - dependencies
    assert "fluvial.stream_apps.log.sources" in dependencies
    assert [module for module in dependencies if is_inside(module, f"{PIPELINES}.replay")] == []


def test_the_oracle_shares_no_code_with_the_engine() -> None:
    paths = sorted((Path(fluvial.__file__).parent / "pipelines" / "oracle").glob("*.py"))
    assert len(paths) > 5
    for path in (*paths, modules()["fluvial.operations.audit.plain_reading"]):
        for module in imports(path):
            top = module.split(".")[0]
            ours = module == "fluvial" or any(f"{module}.".startswith(f"{m}.") for m in ORACLE)
            known = (
                ours
                or module == f"fluvial.{PIPELINES}.declare"
                or top in sys.stdlib_module_names
                or top in ORACLE_LIBRARIES
            )
            assert known, f"{path.name} imports {module}"


def test_the_declarations_that_the_oracle_reads_are_data_only() -> None:
    found = modules()
    for module in DATA:
        imported = imports(found[module], when_imported=True) & found.keys()
        assert {name for name in imported if not is_inside(name, f"{PIPELINES}.aggregates")} <= {
            "fluvial.base.formats.parsing.arguments",
            "fluvial.errors",
            *DATA,
        }
