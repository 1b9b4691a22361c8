"""Released import paths. They keep programs working whose imports name a module that is elsewhere.

``import fluvial.query`` returns the very module `fluvial.serving.query`, and so it is with the modules below it. Nothing is
loaded until a program asks for it. fluvial itself uses none of these paths.
"""

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

# The current name of each released module or package.
CURRENT_MODULES = {
    "fluvial.aggregates": "fluvial.stream_apps.pipelines.aggregates",
    "fluvial.api": "fluvial.serving.api",
    "fluvial.archive": "fluvial.storage.archive",
    "fluvial.avro": "fluvial.formats.avro",
    "fluvial.cassandra": "fluvial.storage.cassandra",
    "fluvial.kernel_cache": "fluvial.compiling.kernel_cache",
    "fluvial.metrics": "fluvial.diagnostics.metrics",
    "fluvial.producers.privacy": "fluvial.producers.convert.privacy",
    "fluvial.query": "fluvial.serving.query",
    "fluvial.schemas.alert_rules": "fluvial.stream_apps.pipelines.declare.alert_rules",
    "fluvial.schemas.avro": "fluvial.formats.avro.schema",
    "fluvial.schemas.catalog": "fluvial.plan.graph",
    "fluvial.schemas.declarations": "fluvial._released.declarations",
    "fluvial.services": "fluvial.run",
    "fluvial.services.faust_app": "fluvial.run.worker",
    "fluvial.sql": "fluvial.serving.sql",
    "fluvial.web": "fluvial.serving.web",
}


def find_current_name(name: str) -> str | None:
    """Return where a released module is now; None if the name is not a released path."""
    package = name
    while package and package not in CURRENT_MODULES:
        package = package.rpartition(".")[0]
    return CURRENT_MODULES[package] + name.removeprefix(package) if package else None


class ReleasedModuleImporter:
    """A finder and loader for `sys.meta_path`. It must come first: Python's own would load a moved file a second time."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        current_name = find_current_name(name)
        if current_name is None or importlib.util.find_spec(current_name) is None:
            return None
        return ModuleSpec(name, self, loader_state=current_name)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        current_name = module.__spec__.loader_state
        importlib.import_module(current_name)
        # Also the loaded modules below it: importing `query.plan` afresh would replace the function `plan` in its package.
        for name, loaded in sys.modules.copy().items():
            if f"{name}.".startswith(f"{current_name}."):
                sys.modules[module.__name__ + name.removeprefix(current_name)] = loaded
