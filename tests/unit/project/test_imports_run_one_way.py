"""Rules about imports, apart from the order of the folders, which `make lint` checks."""

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

from support.sources import list_import_statements

FOLDERS = ("producers", "stream_apps", "sinks", "schemas")
# Besides the transport, two packages create topics, users and permissions.
KAFKA_CLIENT_PACKAGES = (
    "base.transport",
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


def test_only_the_declarations_and_the_library_know_pipelines() -> None:
    users = {
        module for module, path in modules().items() if any(".declare.pipelines" in name for name in imports(path))
    }
    allowed = ("stream_apps.declare", "library", "testing")
    assert {module for module in users if not any(is_inside(module, name) for name in allowed)} == {"fluvial"}
