"""``fluvial storage``: find, verify, back up and restore the files of tables and views.

This module has the options and the output; `fluvial.operations` does the work. A "list" is a table list.
"""

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from fluvial.cli.change import EXIT_UNFINISHED, show_plan, show_progress, show_result
from fluvial.cli.consent import AcceptDataLossOption, Consent
from fluvial.cli.console import columns, print_error
from fluvial.cli.options import archive_place, existing_archive
from fluvial.cli.settings import settings_for
from fluvial.errors import LostFileError, StorageError

if TYPE_CHECKING:
    from fluvial.operations.backups.backup import Backup, CopiedPartition
    from fluvial.operations.backups.checking import FileChecker
    from fluvial.operations.backups.protected_writes import Protection
    from fluvial.settings import Settings

SHOWN_WRITES = 20

SourceArgument = Annotated[
    str | None, typer.Argument(parser=existing_archive, help="A backup, or the folder of an earlier deployment.")
]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    storage = typer.Typer(no_args_is_help=True, help="Find, verify, back up and restore tables and views.")
    for command in (path, verify, snapshots, backup, restore):
        storage.command()(command)
    app.add_typer(storage, name="storage")


def path() -> None:
    """Print the folder of this deployment in storage.url.

    Example: fluvial storage path
    """
    from fluvial.operations.backups.backup import require_storage
    from fluvial.stream_apps.checkpoints.opening import open_checkpoints

    typer.echo(require_storage(open_checkpoints(settings_for({}))))


def verify(source: SourceArgument = None) -> None:
    """Read all files, and name the missing and damaged ones.

    Example: fluvial storage verify

    Example: fluvial storage verify s3://backups/fluvial
    """
    from fluvial.operations.backups.checking import FileChecker

    settings = settings_for({})
    checker = FileChecker()
    warnings = []
    if source:
        _verify_backup(settings, source, checker)
    else:
        warnings = _verify_storage(settings, checker)
    subject = "The files of the present tables and views" if warnings else "All files"
    typer.echo(f"{subject} are intact: {sum(not problem for problem in checker.problems.values()):,}")


def _verify_backup(settings: "Settings", location: str, checker: "FileChecker") -> None:
    from fluvial.operations.backups.backup import open_backup

    folder = open_backup(settings.clients, location)
    if not folder.has_marker():
        raise StorageError(f"{folder} is no backup", hint="name a folder of `fluvial storage backup`")
    lost_files = [*checker.find_lost_tables(folder), *checker.find_damaged_snapshots(folder)]
    problems = [f"{lost.owner}: {lost.problem}" for lost in lost_files]
    problems += checker.find_damaged_lists(folder).values()
    if problems:
        typer.echo("\n".join(problems))
        hint = "run `fluvial storage backup` again: it replaces the damaged files that the deployment still has"
        raise LostFileError("files of the backup are missing or damaged", hint=hint)


def _verify_storage(settings: "Settings", checker: "FileChecker") -> list[str]:
    """Check the deployment's own files, and raise if any are lost. Damaged snapshots only give warnings, which are returned."""
    from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints
    from fluvial.stream_apps.checkpoints.storage import LOST_HINT

    store = open_checkpoints(settings)
    store.check_storage()
    warnings = []
    with lease_files(settings):
        problems = [f"{lost.owner}: {lost.problem}" for lost in checker.find_lost_files(settings, store)]
        if store.storage is not None:
            problems += checker.find_damaged_lists(store.storage).values()
            problems += [f"{lost.owner}: {lost.problem}" for lost in checker.find_lost_rows(store.storage)]
            # A restore repairs the present state, so it would not end a failure for these.
            for lost in checker.find_damaged_snapshots(store.storage):
                warnings.append(f"Warning: {lost.owner} is incomplete: {lost.problem}")
                typer.echo(warnings[-1], err=True)
    if problems:
        typer.echo("\n".join(problems))
        raise LostFileError("files are missing or damaged", hint=LOST_HINT)
    return warnings


def backup(
    target: Annotated[str, typer.Argument(parser=archive_place, help="A directory or URL for this backup alone.")],
) -> None:
    """Copy a snapshot of all tables and views into a backup.

    Workers may run meanwhile. Earlier snapshots stay there for storage.snapshot_days, or until an erasure
    without --keep-snapshots.

    Example: fluvial storage backup s3://backups/fluvial
    """
    from fluvial.operations.backups.backup import Backup, open_backup

    settings = settings_for({})
    run = Backup(settings, open_backup(settings.clients, target))
    has_unprocessed_records = False
    for copied in run.run():
        for line in _describe_copy(copied):
            typer.echo(f"{copied.partition}: {line}")
        has_unprocessed_records |= copied.lag is not None
    if run.erased_snapshots:
        typer.echo(f"Snapshots from before an erasure were removed: {run.erased_snapshots:,}")
    if run.kept_snapshots:
        until_ms = max(one.compute_expiry_ms(settings.storage.snapshot_days) for one in run.kept_snapshots)
        typer.echo(f"Earlier snapshots keep erased ids until the first backup after {_format_time(until_ms)}.")
    for warning in _describe_leftovers(run):
        typer.echo(f"Warning: {warning}", err=True)
    if run.summary is not None:
        typer.echo(f"Snapshot {run.summary.id}, complete through: {_format_time(run.summary.complete_through_ms)}")
    if has_unprocessed_records:
        typer.echo("The backup has all that workers have processed. The later records are only in Kafka.")
    else:
        typer.echo("The backup is complete.")


def _describe_leftovers(run: "Backup") -> Iterator[str]:
    if run.refusal:
        yield f"old files stay in the backup until a later run may delete them: {run.refusal}"
    if run.unerased_snapshots:
        yield f"the backup still has erased data, in the snapshots {', '.join(run.unerased_snapshots)}"
    if run.has_unerased_versions:
        yield (
            "the backup still has erased data, because its bucket keeps old versions of files. "
            "Delete these, which Object Lock only allows when their retention has ended"
        )


def _describe_copy(copied: "CopiedPartition") -> Iterator[str]:
    if (table := copied.table) is not None:
        megabytes = sum(file.stored_bytes for file in copied.new_files) / 1e6
        yield (
            f"{table.component['rows']:,} rows before offset {table.component['next_offset']:,}; "
            f"copied its recent rows, and {len(copied.new_files):,} of {len(table.files):,} older files ({megabytes:,.1f} MB)"
        )
    if copied.repaired_files:
        yield f"damaged files in the backup were replaced: {copied.repaired_files:,}"
    if copied.failure:
        yield copied.failure
    if copied.lag is not None:
        yield copied.lag.description


def snapshots(source: SourceArgument = None) -> None:
    """List the snapshots of this deployment, or of a backup.

    It also lists the last statements and imports that can be undone.

    Example: fluvial storage snapshots
    """
    from fluvial.deployment.snapshots.folder import SnapshotFolder
    from fluvial.deployment.snapshots.writes import WriteFolder
    from fluvial.operations.backups.backup import open_backup
    from fluvial.operations.backups.restore import open_own_storage

    settings = settings_for({})
    storage = open_backup(settings.clients, source) if source else open_own_storage(settings)
    rows = [
        (
            summary.id,
            _format_time(summary.complete_through_ms),
            _format_time(summary.compute_expiry_ms(settings.storage.snapshot_days)),
            f"{sum(table.rows for table in summary.tables.values()):,}",
            summary.reason,
        )
        for summary in SnapshotFolder(storage).list_summaries()
    ]
    headings = ("ID", "COMPLETE THROUGH", "EXPIRES", "ROWS", "TAKEN")
    typer.echo(columns(headings, rows) if rows else f"{storage} has no snapshots.")
    if writes := WriteFolder(storage).list_newest(SHOWN_WRITES):
        rows_of_writes = [(write.id, write.kind, write.table) for write in writes]
        typer.echo(f"\n{columns(('ID', 'LAST WRITES', 'TABLE'), rows_of_writes)}")


def _format_time(time_ms: int | None) -> str:
    return "unknown" if time_ms is None else f"{datetime.fromtimestamp(time_ms // 1_000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _leave_unfinished(next_command: str) -> NoReturn:
    print_error("the restore is not finished", f"finish it with `{next_command}`")
    raise typer.Exit(EXIT_UNFINISHED)


def restore(
    source: SourceArgument = None,
    snapshot: Annotated[
        str | None,
        typer.Option(
            metavar="ID",
            help="Undo the command that has printed this id, or all edits and deletions since this snapshot.",
        ),
    ] = None,
    incomplete: Annotated[
        bool, typer.Option("--incomplete", help="Go on although records or expired events are lost.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before tables and files are restored.")] = False,
    accept_data_loss: AcceptDataLossOption = False,
) -> None:
    """Recover from a loss, or return to a snapshot.

    Finds out what Kafka, the registry, Cassandra and the storage have lost, and takes the newest data that is left.
    Restored tables then read the later records from Kafka. It shows its plan, asks, and does the work of
    `fluvial init` and `fluvial apply`.

    If your files have changed since a snapshot, it offers to put the old ones back, and keeps yours beside them.

    If it is interrupted, run it again. Once it has begun its plan, `fluvial apply` finishes it too.
    Exit code 3 means that it has begun, but is not finished.

    Example: fluvial storage restore s3://backups/fluvial

    Example: fluvial storage restore --snapshot 20260301-093000-123456
    """
    from fluvial.deployment.journal import RestoreRequest
    from fluvial.deployment.provision.lease import hold_command_lease
    from fluvial.operations.apply.changes import ChangePlan
    from fluvial.operations.apply.restore import RestoreDialog, restore_deployment

    consent = Consent(yes, accept_data_loss)

    def ask(question: str) -> None:
        if not consent.skips_questions and not sys.stdin.isatty():
            raise StorageError("no table was restored", hint="confirm with --yes")
        consent.ask(question)

    def approve(plan: ChangePlan, protection: "Protection") -> None:
        question = "Restore, and accept the losses?" if plan.has_losses else "Restore?"
        if protection.is_irreversible:
            consent.ask_about_loss(question, protection)
        elif plan.changes:
            ask(question)

    dialog = RestoreDialog(
        say=typer.echo,
        show_plan=show_plan,
        approve=approve,
        show_progress=show_progress,
        show_result=show_result,
        confirm=ask,
        leave=_leave_unfinished,
        is_script=not sys.stdin.isatty(),
        has_consent=consent.skips_questions,
    )
    settings = settings_for({})
    with hold_command_lease(settings, "fluvial storage restore"):
        restore_deployment(settings, RestoreRequest(source or "", snapshot or "", incomplete), dialog)
