"""The layers of the package: a module imports its own part and lower layers, never a sibling or a higher one."""

import ast
import re
import sys
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from itertools import combinations
from pathlib import Path

import pytest

import fluvial
from fluvial._released import find_current_name
from support.sources import list_import_statements

# From the top. What all may use is last; its parts may import one another, without cycles.
LAYERS = (
    {"cli", "testing"},
    {"library"},
    {"run"},
    {"operations.archive_import"},
    {"operations.rebuild"},
    {"operations.monitoring"},
    {"serving.api", "operations.audit", "operations.erase", "operations.files"},
    {"serving.sql", "operations.snapshots"},
    {"serving.alerts", "serving.freshness", "operations.dead_letters", "stream_apps.pipelines.replay"},
    {"stream_apps.pipelines.lookups", "operations.provision", "operations.stores"},
    {"stream_apps.pipelines.oracle", "stream_apps.views.audit.reference", "producers", "sinks", "stream_apps"},
    {"stream_apps.pipelines.engine", "storage.log"},
    {"storage.archive", "plan"},
    {"declare"},
    {"stream_apps.pipelines.aggregates", "formats.avro", "schemas"},
    {"serving.query", "serving.sandbox_start", "transport"},
    {"storage.cassandra", "client", "operations.cluster", "serving.output", "serving.page", "serving.web"},
    {
        "formats",
        "compiling",
        "diagnostics",
        "errors",
        "operations.packages",
        "own_process",
        "paths",
        "process_share",
        "processes",
        "settings",
        "storage",
        "tls",
    },
)
VIEWS = "stream_apps.views"
PIPELINES = "stream_apps.pipelines"
# Modules that belong to a part outside of their folder: an engine's share of a job, and plain data that lower layers use.
MEMBERS = {
    "operations.rebuild": (f"{VIEWS}.rebuild", f"{PIPELINES}.rebuild", "operations.resize"),
    "operations.audit": (f"{VIEWS}.audit", f"{PIPELINES}.audit"),
    f"{VIEWS}.audit.reference": (f"{VIEWS}.audit.external_rows",),
    "operations.erase": (f"{VIEWS}.erase", f"{PIPELINES}.erasure"),
    "serving.sql": (f"{VIEWS}.querying",),
    "serving.alerts": (f"{PIPELINES}.alerts",),
    "plan": (f"{VIEWS}.plan", f"{PIPELINES}.plan", "stream_apps.bridge"),
    "declare": (f"{VIEWS}.declare", f"{PIPELINES}.declare"),
    "serving.query": (f"{VIEWS}.read", f"{VIEWS}.key_lookups", f"{VIEWS}.results.read_statement"),
    "formats": (
        f"{VIEWS}.results",
        "declare.durations",
        "operations.audit.options",
        "storage.log.versions",
        "stream_apps.checkpoints.snapshots",
        "stream_apps.operators.batch",
        "stream_apps.operators.flush",
        "transport.record_batches",
    ),
}
PARTS = {name: name for names in LAYERS for name in names}
PARTS |= {member: name for name, members in MEMBERS.items() for member in members}
# The packages of views, from the top: operations, the runtime, and then storage and plans. Each imports only later ones.
VIEW_PACKAGES = (
    *("rebuild", "erase", "audit", "querying", "saved", "deployment"),
    *("moving", "routing", "scheduling", "upgrade", "runtime", "epochs", "dataflow", "nodes", "freshness", "messages"),
    *("tables", "storage", "plan", "key_lookups", "read", "results", "declare"),
)
# These run the operators of both engines through the protocol.
NEUTRAL = (
    "batches",
    "checkpoints",
    "encoding",
    "hand_over",
    "left_out",
    "operators",
    "rebuilds",
    "stage",
    "tasks",
    "worker",
    "worker_context",
)
FOLDERS = ("producers", "stream_apps", "sinks", "schemas")
# The oracle shares nothing with the engine but the declarations; the standard library comes on top.
DATA = {
    *(f"fluvial.declare.{name}" for name in ("calendars", "defaults", "durations", "external", "tables", "topics")),
    *(
        f"fluvial.{PIPELINES}.declare.{name}"
        for name in ("alert_rules", "functions", "joins", "lookups", "pipelines", "tables", "windows")
    ),
    f"fluvial.{PIPELINES}.plan.planned",
    "fluvial.operations.audit.options",
}
ORACLE = {"fluvial.stream_apps.pipelines.aggregates", "fluvial.stream_apps.pipelines.oracle", *DATA}
ORACLE_LIBRARIES = {"fastavro", "confluent_kafka", "cassandra", "numpy"}
# `fluvial.stream_apps` imports the worker's app only when Faust's command line looks for it.
FAUST = ("fluvial.stream_apps", "fluvial.run.worker")
# The oracle has its own reader on purpose; the other two create topics, users and permissions.
KAFKA_CLIENT_PACKAGES = {"transport", f"{PIPELINES}.oracle", "operations.provision", "operations.cluster"}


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


@cache
def part(module: str) -> str:
    packages = [package for package in PARTS if is_inside(module, package)]
    return PARTS[max(packages, key=len)] if packages else module.partition(".")[2]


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
    """Also those inside of functions."""
    found = modules()
    graph = {module: imports(path, with_types=False) & found.keys() - {module} for module, path in found.items()}
    assert len(list(TopologicalSorter(graph).static_order())) == len(found)


@pytest.mark.slow
def test_no_module_is_imported_by_the_name_of_its_top_folder() -> None:
    for path in modules().values():
        assert not {m for m in imports(path) if m.split(".")[0] in FOLDERS}, path


def find_imports(importer: str, imported: str, *, with_types: bool = True) -> list[tuple[str, str]]:
    importers = {module: path for module, path in modules().items() if is_inside(module, importer)}
    assert importers
    return [
        (module, other)
        for module, path in importers.items()
        for other in imports(path, with_types=with_types) & modules().keys()
        if is_inside(other, imported)
    ]


def test_packages_of_views_import_one_way() -> None:
    assert {name.split(".")[3] for name in modules() if name.startswith(f"fluvial.{VIEWS}.")} == set(VIEW_PACKAGES)
    for higher, lower in combinations(VIEW_PACKAGES, 2):
        assert find_imports(f"{VIEWS}.{lower}", f"{VIEWS}.{higher}") == []


def test_the_engines_only_meet_in_the_bridge() -> None:
    assert find_imports(VIEWS, PIPELINES) == []
    assert find_imports(PIPELINES, VIEWS) == []
    assert [module for module, _ in find_imports("stream_apps", "stream_apps.bridge")] == [
        f"fluvial.{VIEWS}.plan.resolving"
    ]


@pytest.mark.parametrize("name", NEUTRAL)
def test_worker_and_stage_import_no_engine(name) -> None:
    assert find_imports(f"stream_apps.{name}", VIEWS) == []
    assert find_imports(f"stream_apps.{name}", PIPELINES, with_types=False) == []


def test_the_package_uses_no_released_path() -> None:
    assert [name for path in modules().values() for name in imports(path) if find_current_name(name)] == []


@pytest.mark.parametrize(
    ("code", "owner"),
    [("duckdb.connect(", "storage.duckdb_connections"), (""".replace("'", "''")""", "formats.quoting")],
)
def test_duckdb_is_opened_and_texts_are_quoted_in_one_place(code, owner) -> None:
    assert [module for module, path in modules().items() if code in path.read_text()] == [f"fluvial.{owner}"]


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
    assert [module for module in dependencies if part(module) == f"{PIPELINES}.replay"] == []


def test_the_oracle_shares_no_code_with_the_engine() -> None:
    paths = sorted((Path(fluvial.__file__).parent / "stream_apps" / "pipelines" / "oracle").glob("*.py"))
    assert len(paths) > 5
    for path in paths:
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
        assert {name for name in imported if part(name) != f"{PIPELINES}.aggregates"} <= {
            "fluvial.formats.parsing.arguments",
            "fluvial.errors",
            *DATA,
        }
