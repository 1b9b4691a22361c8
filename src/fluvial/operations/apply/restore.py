"""Does the work of `fluvial storage restore`: asks the user, repairs what is missing, and rebuilds tables and views.

The schema registry, the servers and the storage are repaired first, because the plan reads them. The rest is planned and run like
`fluvial apply`.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn

from fluvial.deployment.journal import Journal, Operation, RestoreRequest
from fluvial.deployment.snapshots.schema_ids import require_recorded_schemas
from fluvial.errors import PipelineError, SchemaError, SettingsError
from fluvial.operations.apply.changes import ChangePlan, PlanOptions
from fluvial.operations.apply.executor import Step, execute
from fluvial.operations.apply.planning.restoring import Restore, open_sources
from fluvial.operations.apply.run import Dialog, converge
from fluvial.operations.backups.lost_registry import LostRegistry
from fluvial.operations.backups.snapshot_declarations import use_declarations_of
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.plan.applied import read_revision
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog, load_proposed_catalog
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class RestoreDialog(Dialog):
    """The callbacks with which a restore talks to its user, in addition to those of `fluvial apply`.

    Attributes:
        confirm: asks a question, and raises an exception unless the user agrees.
        leave: ends the command as unfinished, and names the command that finishes it.
        is_script: nobody can be asked.
        has_consent: the user has agreed in advance.
    """

    confirm: Callable[[str], None]
    leave: Callable[[str], NoReturn]
    is_script: bool
    has_consent: bool


@dataclass(frozen=True)
class RestoreRegistry(Step[Dialog]):
    """Gives the schemas their previous ids."""

    registry: LostRegistry

    def run(self, dialog: Dialog) -> None:
        self.registry.restore()


@dataclass(frozen=True)
class PrepareStores(Step[Dialog]):
    """Creates what is missing on the servers and in the storage."""

    restore: Restore

    def run(self, dialog: Dialog) -> None:
        for folder in self.restore.prepare():
            dialog.say(f"The list of {folder} is written again.")


def restore_deployment(settings: Settings, request: RestoreRequest, dialog: RestoreDialog) -> None:
    """Recover from a loss, or return to a snapshot, for the holder of the lease. Blocking; raises `FluvialError`."""
    with lease_files(settings), ExitStack() as files:
        registry = LostRegistry(settings)
        if registry.topics:
            dialog.say("\n".join(registry.describe()))
            dialog.confirm("Restore the registry?")
            execute([RestoreRegistry(registry)], dialog)
        backup, snapshot = open_sources(settings, request)
        if snapshot is None:
            catalog = _load_recovered_catalog(settings)
        else:
            catalog = files.enter_context(use_declarations_of(settings, snapshot, dialog.say, dialog.confirm))
        restore = Restore(settings, catalog, backup, snapshot)
        for line in restore.describe():
            dialog.say(line)
        if restore.needs_setup:
            dialog.confirm("Set up what is missing?")
        execute([PrepareStores(restore)], dialog)
        if options := restore.extend_options(PlanOptions(incomplete=request.incomplete)):
            require_recorded_schemas(settings)
            operation = Operation(request.command, replace(request, backup=str(backup or "")))
            show_plan = partial(_show_or_leave, restore, operation, dialog)
            converge(settings, catalog, options, operation, replace(dialog, show_plan=show_plan))
        else:
            restore.finish()
            dialog.say("All tables and views are intact. Start any workers that have stopped, or reported lost files.")
            dialog.say("To undo an edit, add --snapshot with an id from `fluvial storage snapshots`.")


def _load_recovered_catalog(settings: Settings) -> Catalog:
    """Return the declarations to recover, which are usually the applied ones.

    The declaration files are used instead if an edit is half applied, or if they declare a dropped table again.
    """
    unfinished = Journal(settings).operation
    is_recovering = unfinished and unfinished.restore and not unfinished.restore.snapshot
    deployment, stored = read_revision(settings)
    if stored is None or (deployment.is_altering and not is_recovering):
        return load_proposed_catalog(settings)
    applied = load_applied_catalog(settings)
    with suppress(PipelineError, SchemaError, SettingsError):
        proposed = load_proposed_catalog(settings)
        if proposed.tables.keys() - applied.tables.keys():
            return proposed
    return applied


def _show_or_leave(
    restore: Restore,
    operation: Operation,
    dialog: RestoreDialog,
    settings: Settings,
    catalog: Catalog,
    plan: ChangePlan,
) -> None:
    """Show a plan, and stop there if a script recovers lost tables without the consent that the plan needs.

    The restore then stays in the journal, and the script can finish it with `fluvial apply`.
    """
    dialog.show_plan(settings, catalog, plan)
    request = operation.restore
    is_plain_restore = request and request.backup and not request.snapshot and not request.incomplete
    has_needs = any(change.needs for change in plan.changes)
    lacks_consent = has_needs if dialog.has_consent else bool(plan.changes) and not restore.tables
    if dialog.is_script and is_plain_restore and lacks_consent and restore.replaces_only_lost_tables:
        Journal(settings).begin(operation)
        dialog.leave(f"fluvial apply{' --incomplete' if has_needs else ''}")
