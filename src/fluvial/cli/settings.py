"""Loads the settings and sets up logging for the other commands, and has the command ``fluvial config``, which prints them.

``flags`` are a command's options by the dotted names of their settings, such as ``{"watch.port": 9100}``. None means not given.
"""

import json
import os
from collections.abc import Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

if TYPE_CHECKING:
    from fluvial.base.diagnostics.logs import Level
    from fluvial.settings import Settings
    from fluvial.stream_apps.plan.graph import Catalog

# The name of the command that runs.
CURRENT_COMMAND: ContextVar[str] = ContextVar("command", default="")
# These do the work of absent services, and show their own progress. The services' routine messages would bury that.
_QUIET_COMMANDS = frozenset({"up", "apply", "compare", "import", "sql", "erase", "storage"})


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(config)


def settings_for(flags: Mapping[str, Any]) -> "Settings":
    """Load the settings with a command's options applied, and set up logging."""
    from fluvial.base.diagnostics import failpoints
    from fluvial.base.diagnostics.logs import defer_logging, set_up_logging
    from fluvial.settings import merge_settings, secrets_of

    settings = merge_settings(flags)
    failpoints.arm(os.environ)
    start_logging = defer_logging if CURRENT_COMMAND.get() in _QUIET_COMMANDS else set_up_logging
    start_logging(_choose_log_level(settings), settings.log_format, secrets_of(settings))
    return settings


def settings_and_catalog(flags: Mapping[str, Any] | None = None) -> "tuple[Settings, Catalog]":
    """Load the settings and set up logging, and also return the catalog of the applied declarations."""
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    settings = settings_for(flags or {})
    return settings, load_applied_catalog(settings)


def query_settings(flags: Mapping[str, Any] | None = None) -> "Settings":
    """Load the settings of a query, which rarely logs and should start quickly."""
    from fluvial.base.diagnostics.logs import defer_logging
    from fluvial.settings import merge_settings, secrets_of

    settings = merge_settings(flags)
    defer_logging(_choose_log_level(settings), settings.log_format, secrets_of(settings))
    return settings


def _choose_log_level(settings: "Settings") -> "Level":
    is_quiet = CURRENT_COMMAND.get() in _QUIET_COMMANDS and "log_level" not in settings.model_fields_set
    return "warning" if is_quiet else settings.log_level


def check_local_cluster(settings: "Settings") -> None:
    """Raise a `ClusterError` if another process listens at an address of the local cluster of `fluvial up`.

    Commands that need no server skip this check.
    """
    from fluvial.settings import CLUSTER_FILE, cluster_dir
    from fluvial.settings.cluster_identity import require_own_servers

    require_own_servers(settings, cluster_dir() / CLUSTER_FILE)


def config(
    fmt: Annotated[
        Literal["text", "json", "toml"], typer.Option("--format", help="Output format; text describes each setting.")
    ] = "text",
) -> None:
    """Show the settings in use, with secrets masked.

    Command-line options, environment variables, `fluvial.toml`, the local cluster's file and defaults apply in this
    order. Change a setting in `fluvial.toml` ([kafka] brokers = "…") or in the environment (FLUVIAL_KAFKA__BROKERS=…).

    Example: fluvial config --format json
    """
    from fluvial.settings import Settings, cluster_dir, masked, merge_settings

    values = masked(merge_settings())
    if fmt == "json":
        typer.echo(json.dumps(values, indent=2))
        return
    defaults = masked(Settings())
    for name, value in sorted(values.items(), key=lambda item: isinstance(item[1], dict)):
        if isinstance(value, dict):
            model = Settings.model_fields[name].annotation
            doc = (model.__doc__ or "").strip().splitlines()[0] if model else ""
            typer.echo(f"\n[{name}]" + (f"  # {doc}" if fmt == "text" else ""))
            for leaf, v in value.items():
                _line(
                    leaf,
                    v,
                    defaults[name][leaf],
                    getattr(model, "model_fields", {})[leaf].description if fmt == "text" else "",
                )
        else:
            _line(name, value, defaults[name], Settings.model_fields[name].description if fmt == "text" else "")
    if fmt == "text":
        _print_users(cluster_dir() / "security")


def _print_users(folder: Path) -> None:
    """Print how to log in to a secured local cluster as another user."""
    users = sorted(path.parent.name for path in folder.glob("*/password.toml"))
    if not users:
        return
    typer.echo(f"\n# Users of the local cluster: {', '.join(users)}")
    typer.echo(f"# Log in as one of them: FLUVIAL_CONFIG={folder / 'fluvial-worker' / 'password.toml'} fluvial worker")
    typer.echo("# Next to it: certificate.toml, token.toml, and java.properties for Kafka's own tools.")


def _line(name: str, value: Any, default: Any, description: str | None) -> None:
    text = f"# {name} =" if value is None else f"{name} = {json.dumps(value, ensure_ascii=False)}"
    notes = [description or "", f"default {json.dumps(default)}" if value != default else ""]
    note = "; ".join(n for n in notes if n)
    typer.echo(f"{text:<44}  # {note}" if note else text)
