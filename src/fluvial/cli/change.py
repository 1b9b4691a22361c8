"""``fluvial plan`` and ``fluvial apply``: change the tables and views of a deployment.

This module has the options, the questions and the output; `fluvial.operations.apply` does the work. ``fluvial up`` and
``fluvial storage restore`` reuse its functions. A `Protection` says whether a snapshot can undo the losses of a plan. A "partial"
plan is only a first part, after which ``apply`` plans again. A "conversion" turns the pipelines of an earlier release into views.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.consent import AcceptDataLossOption, Consent
from fluvial.cli.console import print_error, progress
from fluvial.cli.garbage import resume_collections
from fluvial.cli.notices import warn_of_changed
from fluvial.cli.options import TextOrJsonOption, YesOption, existing_archive, names
from fluvial.cli.preloading import preload_parser
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.base.diagnostics.progress import ReportProgress
    from fluvial.operations.apply.changes import Applied, ChangePlan, PlanOptions
    from fluvial.operations.backups.protected_writes import Protection
    from fluvial.settings import Settings
    from fluvial.stream_apps.plan.graph import Catalog

EXIT_UNFINISHED = 3

ArchiveOption = Annotated[
    str | None,
    typer.Option(
        parser=existing_archive,
        metavar="PLACE",
        help="The archive with the records that Kafka has deleted. [default: worker.archive]",
    ),
]
IncompleteOption = Annotated[
    bool,
    typer.Option("--incomplete", help="Also compute views that lack deleted events, and replace their rows."),
]
RebuildOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAMES",
        help="Also rebuild these unchanged views, tables or copies of external topics, comma separated. "
        "Without --incomplete and --archive, this declares the accepted gaps of a table repaired.",
    ),
]
KeepCopiesOption = Annotated[
    bool,
    typer.Option("--keep-copies", help="Apply changes of external topics only to records that are not copied yet."),
]
DropRemovedOption = Annotated[
    bool, typer.Option("--drop-removed", help="Drop the rows and the state of removed views and tables.")
]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(plan)
    app.command()(apply)


def plan(
    archive: ArchiveOption = None,
    incomplete: IncompleteOption = False,
    rebuild: RebuildOption = None,
    drop_removed: DropRemovedOption = False,
    keep_copies: KeepCopiesOption = False,
    output: TextOrJsonOption = "text",
) -> None:
    """Show what `fluvial apply` would change.

    Compares the declarations with the workers' checkpoints and with Cassandra. For each table or view that
    differs, it shows why, what would happen, what can be computed again, and what would be lost. Nothing is changed.

    Example: fluvial plan

    Example: fluvial plan --archive /srv/archive
    """

    from fluvial.base.transport.command_lease import find_running_command
    from fluvial.deployment.journal import Journal
    from fluvial.operations.apply.changes import PlanOptions
    from fluvial.operations.apply.planning.permissions import list_missing_permissions, warn_of_missing_permissions
    from fluvial.operations.apply.planning.plan import plan_changes
    from fluvial.operations.apply.run import add_unfinished
    from fluvial.operations.upgrade.conversion import plan_conversion

    options = PlanOptions(
        incomplete, names(",".join(rebuild or ())), drop_removed, keep_copies=keep_copies, forgets_gaps=True
    )
    # First, because its changes can also make the planning fail.
    if running_command := find_running_command(settings_for({})):
        typer.secho(
            f"{running_command} is changing the deployment, so this plan may be outdated.", fg="yellow", err=True
        )
    settings, catalog, options = _load(archive, options)
    unfinished = Journal(settings).operation
    conversion = plan_conversion(settings, catalog, options)
    changes = conversion or plan_changes(settings, catalog, add_unfinished(settings, catalog, options, unfinished))
    steps = (
        changes.describe_steps() if changes.changes or changes.notes or changes.new_declarations or unfinished else ()
    )
    warn_of_changed(settings, catalog, changes)
    warn_of_missing_permissions(list_missing_permissions(settings, catalog, changes))
    if output == "json":
        shown = {
            "changes": [asdict(c) for c in changes.changes],
            "unchanged": changes.unchanged,
            "notes": [*changes.notes, *_describe_left_out_tables(changes)],
            "incomplete_tables": changes.incomplete_tables,
            "running_command": running_command.as_json() if running_command else None,
            "unfinished_command": unfinished.command if unfinished else None,
            "steps": steps,
        }
        typer.echo(json.dumps(shown, indent=2))
        return
    if unfinished:
        typer.secho(f"{unfinished.describe()}.", fg="yellow")
    _print_plan(changes)
    if steps:
        typer.echo(f"Steps: {', '.join(steps)}.")
    if any(change.needs for change in changes.changes):
        typer.echo("Nothing was changed. `fluvial apply` refuses this plan: see NEEDS.")
    elif changes.is_partial or conversion:
        typer.echo("Nothing was changed. `fluvial apply` does this, and then plans any further changes.")
    elif steps:
        typer.echo("Nothing was changed. `fluvial apply` with the same options does this.")


def apply(
    archive: ArchiveOption = None,
    incomplete: IncompleteOption = False,
    rebuild: RebuildOption = None,
    drop_removed: DropRemovedOption = False,
    keep_copies: KeepCopiesOption = False,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait/--no-wait",
            help="Wait until the new rows are complete, then replace the old ones. --no-wait replaces them at once, also "
            "by rows that still lack events, and asks first.",
        ),
    ] = True,
    yes: YesOption = False,
    accept_data_loss: AcceptDataLossOption = False,
) -> None:
    """Make the deployment match the declarations.

    Does what `fluvial plan` shows, and asks first if something would be lost. Running workers and sinks follow the
    change and compute the new rows, while other views stay live. If none are running, this command does their work.

    With storage.url, it first takes a snapshot of tables and views, and prints how to return to it. --yes only
    accepts the losses that this snapshot can undo.

    If another command is changing the deployment, it waits for up to a minute. If it is interrupted, run it again.
    Exit code 3 means that the change has begun, but that it waits for something that the message names.

    Example: fluvial apply

    Example: fluvial apply --rebuild building_day
    """
    from fluvial.deployment.provision.lease import hold_command_lease
    from fluvial.operations.apply.changes import PlanOptions

    if ".sql" in settings_for({}).worker.declarations:
        preload_parser()
    options = PlanOptions(
        incomplete, names(",".join(rebuild or ())), drop_removed, waits=wait, keep_copies=keep_copies, forgets_gaps=True
    )
    with hold_command_lease(settings_for({}), "fluvial apply"):
        apply_changes(archive, options, partial(confirm_losses, Consent(yes, accept_data_loss)))


def confirm_losses(consent: Consent, changes: "ChangePlan", protection: "Protection") -> None:
    """End the command unless a plan loses nothing, or the user accepts that."""
    if changes.has_losses:
        consent.ask_about_loss("Apply this, and accept the losses?", protection)


def apply_changes(
    archive: str | None, options: "PlanOptions", ask: "Callable[[ChangePlan, Protection], None]"
) -> "Catalog":
    """Print the plan, carry it out unless ``ask`` ends the command, and return the applied declarations.

    The caller holds the command lease.
    """
    from fluvial.operations.apply.run import Dialog
    from fluvial.operations.upgrade.conversion import convert_and_apply

    settings, catalog, options = _load(archive, options)
    dialog = Dialog(typer.echo, show_plan, ask, show_progress, show_result)
    return convert_and_apply(settings, catalog, options, dialog)


def _load(archive: str | None, options: "PlanOptions") -> "tuple[Settings, Catalog, PlanOptions]":
    from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog

    settings = settings_for({"worker.archive": archive})
    catalog = load_proposed_catalog(settings)
    resume_collections()
    return settings, catalog, replace(options, fills_tables=bool(archive))


def show_plan(settings: "Settings", catalog: "Catalog", changes: "ChangePlan") -> None:
    """Print a plan that is about to be applied."""
    _print_plan(changes)
    warn_of_changed(settings, catalog, changes)


@contextmanager
def show_progress() -> "Iterator[ReportProgress]":
    """Show the progress of steps, and say how to go on if they do not end."""
    from fluvial.deployment.changes import UnfinishedError

    try:
        with progress() as report:
            yield report
    except UnfinishedError as e:
        print_error(e.message, e.hint)
        raise typer.Exit(EXIT_UNFINISHED) from None
    except KeyboardInterrupt:
        typer.echo("Interrupted. Run this command again to continue.", err=True)
        raise


def _describe_left_out_tables(changes: "ChangePlan") -> list[str]:
    return [
        f"Table {table} is no longer declared, so its new records are not stored, and Kafka deletes them in time. "
        f"Its rows stay ({rows:,}); --drop-removed drops them."
        for table, rows in changes.left_out_tables.items()
    ]


def _print_plan(changes: "ChangePlan") -> None:
    from fluvial.stream_apps.views.tables.completeness import REPAIR_HINT

    for change in changes.changes:
        generation = f" (generation {change.generation})" if change.action in ("rebuild", "finish") else ""
        typer.secho(f"{change.action} {change.name}{generation}", bold=True)
        parts = {"because": change.reasons, "will": change.effects, "LOSES": change.losses, "NEEDS": change.needs}
        for label, lines in parts.items():
            for number, line in enumerate(lines):
                typer.secho(f"  {'' if number else label:<8} {line}", fg="red" if label.isupper() else None)
        typer.echo()
    for table, lacks in changes.incomplete_tables.items():
        for lack in lacks:
            typer.secho(f"Table {table} lacks {lack}.", fg="yellow")
    if changes.incomplete_tables:
        typer.echo(f"{REPAIR_HINT}.")
    for note in changes.notes:
        typer.echo(note)
    for warning in _describe_left_out_tables(changes):
        typer.secho(warning, fg="yellow")
    if not changes.changes and not changes.notes and not changes.left_out_tables:
        if changes.new_declarations:
            typer.echo(
                "No changes of stored rows or results. The deployment gets the present text of the declarations."
            )
        else:
            typer.echo("No changes: the deployment matches the declarations.")
    elif changes.unchanged:
        typer.echo(f"Unchanged: {', '.join(changes.unchanged)}.")


def show_result(changes: "ChangePlan", options: "PlanOptions", applied: "Applied") -> None:
    """Print what a plan has done."""
    for name, rows in applied.deleted_rows.items():
        is_incomplete = any(loss.kind != "former" for loss in changes.deployment.rebuilds[name].losses)
        outcome = "is computed, but incomplete" if is_incomplete else "is up to date"
        typer.echo(f"{name} {outcome}: {rows:,} old rows deleted." if rows else f"{name} {outcome}.")
    for note in applied.notes:
        typer.echo(f"Note: {note}.")
    if changes.is_partial:
        typer.echo("The tables and views continue.\n")
    elif changes.changes and not options.waits:
        typer.echo("Workers now compute the changes. Run `fluvial apply` again to finish them.")
    elif changes.changes or changes.new_declarations:
        typer.echo("Applied.")
