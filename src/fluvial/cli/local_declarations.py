"""Handles the declarations of ``fluvial up FILE``: checks them before the servers start, and applies them afterwards.

The files' paths are stored in the local cluster's directory, so that later commands use them without any setting.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import typer

from fluvial.cli import ALL, SLOW_SECONDS
from fluvial.cli.change import apply_changes, confirm_losses
from fluvial.cli.consent import Consent
from fluvial.cli.console import progress
from fluvial.cli.settings import settings_for
from fluvial.deployment.monitoring.servers import require
from fluvial.deployment.provision.lease import hold_command_lease
from fluvial.errors import SettingsError
from fluvial.operations.apply.changes import ChangePlan, PlanOptions
from fluvial.operations.backups.protected_writes import Protection
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import DECLARATIONS_FILE, load_settings
from fluvial.stream_apps.declare.shipped import APPLICATIONS
from fluvial.stream_apps.plan.loading import load_undeployed_catalog


def check_files(files: Sequence[Path]) -> str:
    """Return the value of ``worker.declarations`` for these files and shipped applications. No server is contacted.

    Raises:
        SettingsError: another source of settings would hide them from later commands.
        PipelineError, SchemaError: the declarations have a mistake.
    """
    own_files = [file for file in files if str(file) not in APPLICATIONS]
    for file in own_files:
        if file.suffix.lower() not in (".sql", ".py"):
            raise SettingsError(
                f"{file} is neither a .sql nor a .py file",
                hint=f"if it has data, `fluvial infer {file} > views.sql` writes a table for them",
            )
        if "," in str(file.absolute()):
            raise SettingsError(
                f"{file.absolute()} has a comma, which separates declarations", hint="move or rename it"
            )
    worker = load_settings(cluster_file=Path(os.devnull, "no-cluster")).worker
    configured_paths = {Path(name.strip()).resolve() for name in worker.declarations.split(",")}
    if "declarations" in worker.model_fields_set and configured_paths != {file.resolve() for file in files}:
        raise SettingsError(
            f"worker.declarations is already set to {worker.declarations!r}",
            hint="remove it from fluvial.toml or the environment; or add the files there, and run `fluvial apply`",
        )
    load_undeployed_catalog(settings_for({"worker.declarations": ",".join(map(str, files))}))
    # Not resolved: the target of a link may have another suffix.
    return ",".join(str(file.absolute() if file in own_files else file) for file in files)


def _ask_about(consent: Consent, changes: ChangePlan, protection: Protection) -> None:
    """End the command unless the user accepts the losses, and on a terminal the removals: a file is easily forgotten."""
    removed = [change.name for change in changes.changes if change.action == "remove"]
    confirm_losses(consent, changes, protection)
    if removed and sys.stdin.isatty():
        consent.ask(f"These files do not declare {', '.join(removed)}. Stop computing them?")


@contextmanager
def _trying_declarations(cluster: LocalCluster, declarations: str) -> Iterator[None]:
    """Make files the default of all commands. If the user declines their plan, the deployed files stay the default."""
    path = cluster.directory / DECLARATIONS_FILE
    previous = path.read_text(encoding="utf-8").strip() if path.exists() else ""
    cluster.store_declarations(declarations)
    try:
        yield
    except typer.Abort:
        if previous:
            cluster.store_declarations(previous)
        raise


def deploy(cluster: LocalCluster, declarations: str, consent: Consent) -> str:
    """Apply declarations, copy their external topics, and return the command that the user most likely needs next."""
    from fluvial.operations.running.catching_up import catch_up

    settings = settings_for({"worker.declarations": declarations})
    require(settings, ALL, SLOW_SECONDS)  # some servers may not be local
    with hold_command_lease(settings, "fluvial up"), _trying_declarations(cluster, declarations):
        catalog = apply_changes(None, PlanOptions(), partial(_ask_about, consent))
    if not catalog.external_topics(settings.worker.pipelines):
        return "fluvial run --serve, or fluvial import TABLE FILE --wait"
    with progress() as report:
        catch_up(settings, catalog, report)
    return "fluvial sql, or fluvial run to follow the topics"
