"""Makes a deployment match its declarations: plans, asks, and executes the steps. All functions block.

Whoever changes something holds the command lease from before the plan is made.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, replace

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.deployment.journal import APPLY_COMMAND, Journal, Operation
from fluvial.deployment.provision.divisions import settle_division
from fluvial.deployment.snapshots.schema_ids import require_recorded_schemas
from fluvial.operations.apply.changes import Applied, ChangePlan, PlanOptions
from fluvial.operations.apply.executor import execute
from fluvial.operations.apply.moving.placing import SplitKeysError
from fluvial.operations.apply.planning.permissions import require_service_permissions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.apply.planning.restoring import continue_restore
from fluvial.operations.apply.protection import protect_change
from fluvial.operations.apply.steps.context import Run
from fluvial.operations.backups.protected_writes import Protection
from fluvial.operations.running.preloading import WorkerPreloader
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class Dialog:
    """How an operation talks to its user. ``approve`` raises an exception if the user declines."""

    say: Callable[[str], None]
    show_plan: Callable[[Settings, Catalog, ChangePlan], None]
    approve: Callable[[ChangePlan, Protection], None]
    show_progress: Callable[[], AbstractContextManager[ReportProgress]]
    show_result: Callable[[ChangePlan, PlanOptions, Applied], None]


def add_unfinished(
    settings: Settings, catalog: Catalog, options: PlanOptions, unfinished: Operation | None
) -> PlanOptions:
    """Return the options, extended by the remaining work of an unfinished restore, if there is one."""
    if not (settings.storage.url and catalog.tables):
        return options
    require_recorded_schemas(settings)
    request = unfinished and unfinished.restore
    return continue_restore(settings, catalog, options, request) if request else options


def apply_declarations(settings: Settings, catalog: Catalog, options: PlanOptions, dialog: Dialog) -> None:
    """Do the work of `fluvial apply`, which includes that of any unfinished operation."""
    operation = Operation(_format_command(settings, options))
    if unfinished := Journal(settings).operation:
        dialog.say(f"{unfinished.describe()}.")
        operation = unfinished if unfinished.restore else operation
    with lease_files(settings) if operation.restore else nullcontext():
        converge(settings, catalog, add_unfinished(settings, catalog, options, unfinished), operation, dialog)


def converge(settings: Settings, catalog: Catalog, options: PlanOptions, operation: Operation, dialog: Dialog) -> None:
    """Carry out a plan, and a further one if it ends with `PlanAgain`, or if its resize finds split keys.

    Raises:
        ChangeError: the plan needs something.
        UnfinishedError: the services do not follow or make no progress, or a new row breaks a new NOT NULL.
        FluvialError: a server or the archive fails, or the lease is lost.
    """
    split_tables = set[str]()
    while True:
        with closing(WorkerPreloader()) as preloader:
            preloader.import_faust(settings)
            if not options.restored:
                settle_division(settings, catalog)
            plan = plan_changes(settings, catalog, options)
            dialog.show_plan(settings, catalog, plan)
            plan.require_applicable()
            require_service_permissions(settings, catalog, plan)
            # Before the question, whose answer may depend on whether there is a way back.
            protection = protect_change(settings, catalog, plan, options)
            if protection.note:
                dialog.say(protection.note)
            dialog.approve(plan, protection)
            if options.waits and catalog.views and any(one.action in ("add", "rebuild") for one in plan.changes):
                preloader.load_kernels(settings)
            with dialog.show_progress() as report:
                run = Run(settings, catalog, plan, report)
                run.preloader = preloader
                try:
                    carry_out(run, operation)
                except SplitKeysError as error:
                    if error.table.name in split_tables:  # its producers have split them again
                        raise
                    split_tables.add(error.table.name)
        if set(run.deployment.list_split_tables()).difference(plan.deployment.list_split_tables()):
            dialog.say("A table has stored a key in several partitions, so it is rebuilt.")
            options = options if plan.is_partial else replace(options, rebuild=())
            continue
        dialog.show_result(plan, options, run.applied)
        if not plan.is_partial:
            return


def carry_out(run: Run, operation: Operation) -> None:
    """Execute the steps of an applicable plan. The journal records it only if it has changes, or finishes an operation."""
    plan = run.plan
    if plan.changes or run.journal.operation:
        run.journal.begin(replace(operation, steps=plan.describe_steps()))
    with run.resources:
        execute(plan.steps, run, run.journal)


def _format_command(settings: Settings, options: PlanOptions) -> str:
    """Return the command that repeats an `apply`, and waits for its end."""
    arguments = {
        f"--archive {settings.worker.archive}": options.fills_tables,
        f"--rebuild {','.join(options.rebuild)}": options.rebuild,
        "--incomplete": options.incomplete,
        "--drop-removed": options.drop_removed,
        "--keep-copies": options.keep_copies,
    }
    return " ".join([APPLY_COMMAND, *(argument for argument, is_given in arguments.items() if is_given)])
