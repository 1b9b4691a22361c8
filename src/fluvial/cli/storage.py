"""``fluvial storage``: find, verify, back up and restore the files of tables and views."""

import shlex
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.console import columns
from fluvial.cli.options import archive_place, existing_archive
from fluvial.cli.settings import settings_and_catalog, settings_for
from fluvial.errors import LostFileError, StorageError

if TYPE_CHECKING:
    from fluvial.operations.files.backup import CopiedPartition
    from fluvial.operations.files.restore import PartitionRestore


def register(app: typer.Typer) -> None:
    """Add the commands."""
    storage = typer.Typer(no_args_is_help=True, help="Find, verify, back up and restore the files of tables.")
    for command in (path, verify, backup, restore):
        storage.command()(command)
    app.add_typer(storage, name="storage")


def path() -> None:
    """Print the folder of this deployment in storage.url.

    Example: fluvial storage path
    """
    from fluvial.operations.files.backup import require_storage
    from fluvial.stream_apps.checkpoints.opening import open_checkpoints

    typer.echo(require_storage(open_checkpoints(settings_for({}))))


def verify() -> None:
    """Read all files, and name the missing and damaged ones.

    Example: fluvial storage verify
    """
    from fluvial.operations.files.checking import FileChecker
    from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints
    from fluvial.stream_apps.checkpoints.storage import LOST_HINT

    settings = settings_for({})
    store = open_checkpoints(settings)
    store.check_storage()
    checker = FileChecker()
    with lease_files(settings):
        problems = [f"{lost.owner}: {lost.problem}" for lost in checker.find_lost_files(settings, store)]
        if store.storage is not None:
            problems += checker.find_damaged_lists(store.storage).values()
    if problems:
        typer.echo("\n".join(problems))
        raise LostFileError("files are missing or damaged", hint=LOST_HINT)
    typer.echo(f"All files are intact: {len(checker.problems):,}")


def backup(
    target: Annotated[str, typer.Argument(parser=archive_place, help="A directory or URL for this backup alone.")],
) -> None:
    """Copy all tables, or bring their copy up to date.

    Workers may run meanwhile. Files that the tables no longer have are deleted from the backup.

    Example: fluvial storage backup s3://backups/fluvial
    """
    from fluvial.operations.files.backup import back_up, open_backup
    from fluvial.stream_apps.checkpoints.frozen_states import UNLISTED_VIEWS

    unlisted_views: set[str] = set()
    outdated_tables: set[str] = set()
    has_unprocessed_records = False
    for copied in back_up(settings_for({}), open_backup(target)):
        for line in _describe_copy(copied):
            typer.echo(f"{copied.partition}: {line}")
        if copied.table is not None:
            unlisted_views.update(copied.table.component.get(UNLISTED_VIEWS, ()))
        if copied.failure or (copied.lag is not None and copied.lag.is_stale):
            outdated_tables.add(copied.partition.name)
        has_unprocessed_records |= copied.lag is not None
    if outdated_tables:
        raise StorageError(
            f"the backup is incomplete: it lacks the current rows of {', '.join(sorted(outdated_tables))}",
            hint="see the lines above. If workers are behind, check their log and the storage's free space, "
            "let them catch up, and repeat the backup",
        )
    if unlisted_views:
        raise StorageError(
            f"the backup has all tables, but lacks the frozen totals of {', '.join(sorted(unlisted_views))}",
            hint="these views are behind: let them catch up, or rebuild or drop them, and repeat the backup",
        )
    if has_unprocessed_records:
        typer.echo("The backup has all that workers have processed. The later records are only in Kafka.")
    else:
        typer.echo("The backup is complete.")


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


def restore(
    source: Annotated[
        str, typer.Argument(parser=existing_archive, help="A backup, or the folder of a former deployment.")
    ],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before tables are set back to the backup.")] = False,
) -> None:
    """Replace lost files, or whole tables, from a backup.

    Intact tables stay as they are. It prints the command that rebuilds the views.

    Example: fluvial storage restore s3://backups/fluvial
    """
    from fluvial.operations.files.backup import open_backup
    from fluvial.operations.files.restore import Restore

    restoring = Restore(*settings_and_catalog(), open_backup(source))
    restores = restoring.plan()
    for name in sorted(restoring.undeclared_tables):
        typer.echo(f"Table {name} is not declared, and is not restored.")
    if restoring.is_storage_lost:
        typer.echo(
            f"{restoring.storage} is lost, and will be set up again. Make sure that storage.url is right and mounted."
        )
    if restoring.is_storage_outdated:
        typer.echo(
            f"{restoring.storage} is outdated, and will become the current storage. "
            "If the files were moved, correct storage.url instead."
        )
    is_storage_replaced = restoring.is_storage_lost or restoring.is_storage_outdated
    rows = [(one.table.name, one.table.partition, len(one.files), _describe(one)) for one in restores]
    typer.echo(columns(("table", "partition", "files", "action"), rows) if rows else "No table needs the backup.")
    is_set_back = any(one.is_set_back for one in restores)
    if (is_set_back or is_storage_replaced) and not yes:
        if not sys.stdin.isatty():
            raise StorageError("nothing was restored", hint="confirm with --yes")
        typer.confirm("Restore?", abort=True)
    damaged_names = ",".join(restoring.run(restores))
    for folder in restoring.repair_lists():
        typer.echo(f"The list of {folder} is written again.")
    options = f" --rebuild {shlex.quote(damaged_names)}" if damaged_names else ""
    if options or is_set_back:
        typer.echo(f"Next: fluvial apply{options}")
    elif restores:
        typer.echo("Restored. Restart the workers that have reported these files.")
    elif is_storage_replaced:
        typer.echo("The storage is set up again. Start the workers, and check all files with `fluvial storage verify`.")


def _describe(partition: "PartitionRestore") -> str:
    if not partition.is_set_back:
        return "replace the lost files"
    loss = f"; {partition.lost_offsets:,} later records are lost" if partition.lost_offsets else ""
    return f"set back to offset {partition.table.component['next_offset']:,}{loss}"
