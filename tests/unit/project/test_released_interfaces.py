"""Everything that programs could use in a released version still exists. ``tests/data/interfaces`` lists it per version."""

import hashlib
import importlib
import inspect
import json
from importlib import resources
from pathlib import Path

import pytest
import typer

from fluvial.base.diagnostics.metrics import ALL
from fluvial.cli import build_app
from fluvial.serving.api.app import document
from fluvial.settings import Settings
from fluvial.upgrade.import_paths import CURRENT_MODULES

RELEASES = sorted((Path(__file__).parents[2] / "data" / "interfaces").glob("*.json"))


@pytest.fixture(params=RELEASES, ids=lambda p: p.stem)
def released(request):
    return json.loads(request.param.read_text())


def commands(group=None, name=""):
    """Yield the name and the definition of each command."""
    group = group or typer.main.get_command(build_app())
    for part, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, f"{name}{part} ")
        else:
            yield f"{name}{part}", command


def test_commands_accept_the_released_options_and_need_no_others(released):
    now = dict(commands())
    for name, had in released["commands"].items():
        parameters = now[name].params
        options = {o for p in parameters for o in (*p.opts, *p.secondary_opts)}
        assert set(had["options"]) <= options, name
        required = {p.name for p in parameters if p.required}
        assert required <= {*had["arguments"], *(o.strip("-").replace("-", "_") for o in had["options"])}, name


def test_released_settings_exist(released):
    now = Settings().model_dump()
    for setting in released["settings"]:
        section, _, name = setting.partition(".")
        assert section in now
        assert not name or name in now[section], setting


def test_released_metrics_exist(released):
    assert set(released["metrics"]) <= {str(getattr(m, "name", m)) for m in ALL}


def test_released_routes_and_their_parameters_exist(released):
    gateway = json.loads((resources.files("fluvial.producers.gateway") / "openapi.json").read_text())
    paths = {"api": document()["paths"], "gateway": gateway["paths"]}
    for route, parameters in released["routes"].items():
        server, method, path = route.split()
        operation = paths[server][path][method.lower()]
        assert set(parameters) <= {p.get("name", p.get("$ref")) for p in operation.get("parameters", [])}, route


def test_released_python_names_accept_the_same_arguments(released):
    for name, arguments in released["python"].items():
        module, _, path = name.partition(":")
        found = importlib.import_module(module)
        for part in path.split("."):
            found = getattr(found, part, None) or importlib.import_module(f"{module}.{part}")
        if not arguments:
            continue
        parameters = inspect.signature(found).parameters.values()
        if not any(p.kind is p.VAR_KEYWORD for p in parameters):
            assert set(arguments) <= {p.name for p in parameters}, name
        required = {
            p.name for p in parameters if p.default is p.empty and p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)
        }
        assert required <= set(arguments), name
        positional = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
        released_order = [argument for argument in arguments if argument in positional]
        assert positional[: len(released_order)] == released_order, name


def test_released_schemas_keep_their_fields_and_migrations_are_unchanged(released):
    files = resources.files("fluvial.schemas")
    for name, fields in released["schemas"].items():
        schema = json.loads((files / name).read_text())
        assert set(fields) <= {f["name"] for f in schema.get("fields", [])}, name
    for name, digest in released["migrations"].items():
        assert hashlib.sha256((files / name).read_bytes()).hexdigest() == digest, name


@pytest.mark.parametrize(
    ("released_name", "name"), [*CURRENT_MODULES.items(), ("fluvial.sql.zones", "fluvial.serving.sql.zones")]
)
def test_released_path_gives_the_current_module(released_name, name):
    module = importlib.import_module(released_name)
    assert module is importlib.import_module(name)
    assert module.__spec__.name == name


def test_missing_module_below_a_released_path_is_reported_by_that_name():
    with pytest.raises(ModuleNotFoundError, match=r"'fluvial\.query\.missing'"):
        importlib.import_module("fluvial.query.missing")


def test_released_path_of_a_module_does_not_hide_the_function_of_its_name():
    importlib.import_module("fluvial.query.plan")
    assert inspect.isfunction(importlib.import_module("fluvial.query").plan)
