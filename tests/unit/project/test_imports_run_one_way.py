"""The layers of the package: a module imports its own part and lower layers, never a sibling or a higher one."""

import ast
import re
import sys
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

import fluvial

# From the top. What all may use is last; its parts may import one another, without cycles.
LAYERS = (
    {"cli", "testing"},
    {"library"},
    {"run"},
    {"correct.rebuild"},
    {"monitoring"},
    {"api", "verify.audit", "correct.erase"},
    {"sql"},
    {"alerts", "dead_letters", "correct.replay"},
    {"lookups", "provision", "verify.stores"},
    {"verify.oracle", "verify.view_reference", "producers", "sinks", "stream_apps"},
    {"engine", "log"},
    {"archive", "plan"},
    {"declare"},
    {"aggregates", "avro", "schemas"},
    {"query", "transport"},
    {"cassandra", "client", "cluster", "output", "page", "web"},
    {"columnar", "compiling", "diagnostics", "errors", "packages", "parsing", "paths", "settings", "tls"},
)
# Packages that only group others, each of which has a layer of its own.
GROUPS = ("correct", "verify")
FOLDERS = ("producers", "stream_apps", "sinks", "schemas")
# The oracle shares nothing with the engine but the declarations; the standard library comes on top.
DATA = {
    f"fluvial.declare.{name}"
    for name in (
        "alert_rules",
        "calendars",
        "defaults",
        "durations",
        "external",
        "functions",
        "joins",
        "lookups",
        "pipelines",
        "tables",
        "topics",
        "views",
        "windows",
    )
} | {"fluvial.stream_apps.pipelines.plan.planned"}
ORACLE = {"fluvial.stream_apps.pipelines.aggregates", "fluvial.stream_apps.pipelines.oracle", *DATA}
ORACLE_LIBRARIES = {"fastavro", "confluent_kafka", "cassandra", "numpy"}
# `fluvial.stream_apps` imports the worker's app only when Faust's command line looks for it.
FAUST = ("fluvial.stream_apps", "fluvial.run.worker")
# The oracle has its own reader on purpose; the other two create topics, users and permissions.
KAFKA_CLIENT_PACKAGES = {"transport", "verify.oracle", "provision", "cluster"}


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
def imports(path: Path, *, when_imported: bool = False) -> set[str]:
    """Return the modules and names that a file imports, on request only those that it needs to be imported itself."""
    found: set[str] = set()
    package = "fluvial" if path.parent.name == "fluvial" else f"fluvial.{path.parent.name}"  # for relative imports
    tree = ast.parse(path.read_text())
    for node in tree.body if when_imported else ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {a.name for a in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            module = resolve_name("." * node.level + node.module, package)
            inner = {f"{module}.{a.name}" for a in node.names}
            found |= inner if inner <= modules().keys() else {module, *inner}
    return found


def part(module: str) -> str:
    names = module.split(".")[1:]
    return ".".join(names[:2] if names and names[0] in GROUPS else names[:1])


def layer(name: str) -> int:
    return next(i for i, names in enumerate(LAYERS) if name in names)


def test_modules_import_lower_layers_only() -> None:
    found = modules()
    wrong = []
    for module, path in found.items():
        if part(module) in ("", "__main__"):
            continue
        for other in imports(path) & found.keys():
            if part(other) in ("", part(module)) or (module, other) == FAUST:
                continue
            mine, theirs = layer(part(module)), layer(part(other))
            if theirs < mine or (theirs == mine < len(LAYERS) - 1):
                wrong.append(f"{module} imports {other}")
    assert wrong == []


@pytest.mark.slow
def test_no_imports_form_a_cycle() -> None:
    found = modules()
    graph = {module: imports(path, when_imported=True) & found.keys() - {module} for module, path in found.items()}
    assert len(list(TopologicalSorter(graph).static_order())) == len(found)


@pytest.mark.slow
def test_no_module_is_imported_by_the_name_of_its_top_folder() -> None:
    for path in modules().values():
        assert not {m for m in imports(path) if m.split(".")[0] in FOLDERS}, path


def test_few_packages_import_a_client_of_kafka() -> None:
    client = re.compile(r"aiokafka|confluent_kafka(?!\.schema_registry)")
    users = [module for module, path in modules().items() if any(map(client.match, imports(path)))]
    assert [module for module in users if part(module) not in KAFKA_CLIENT_PACKAGES] == []


def test_repair_does_not_depend_on_replay() -> None:
    """Also not indirectly. The layers would allow it for `run.repair_sources`."""
    pending = {module for module in modules() if "repair" in module.split(".") and part(module) == "stream_apps"}
    pending |= {"fluvial.run.repair_sources"}
    dependencies = {"fluvial"}  # not followed: it names the whole public interface, and loads it on demand
    while pending:
        dependencies |= pending
        pending = {name for module in pending for name in imports(modules()[module]) & modules().keys()} - dependencies
    assert "fluvial.storage.log.sources" in dependencies
    assert [module for module in dependencies if part(module) == "correct.replay"] == []


def test_the_oracle_shares_no_code_with_the_engine() -> None:
    paths = sorted((Path(fluvial.__file__).parent / "verify" / "oracle").glob("*.py"))
    assert len(paths) > 5
    for path in paths:
        for module in imports(path):
            top = module.split(".")[0]
            ours = module == "fluvial" or any(f"{module}.".startswith(f"{m}.") for m in ORACLE)
            known = ours or module == "fluvial.declare" or top in sys.stdlib_module_names or top in ORACLE_LIBRARIES
            assert known, f"{path.name} imports {module}"


def test_the_declarations_that_the_oracle_reads_are_data_only() -> None:
    found = modules()
    for module in DATA:
        imported = imports(found[module], when_imported=True) & found.keys()
        assert {name for name in imported if part(name) != "aggregates"} <= {
            "fluvial.formats.parsing.arguments",
            "fluvial.errors",
            *DATA,
        }
