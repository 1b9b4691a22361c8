"""``fluvial erase``: delete everything that is stored under some ids.

This module reads the request, shows what is stored, asks, and runs the steps of `fluvial.operations.erase` in order. An `Erasure`
covers tables, views and archives. A `SnapshotErasure` covers the snapshots: it "outdates" them, so that a restore cannot bring
the id back. A `Remaining` is a place from which the id cannot be deleted at once.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.change import EXIT_UNFINISHED, show_progress
from fluvial.cli.console import columns, confirm, print_error, progress
from fluvial.cli.options import YesOption, existing_archive, existing_file
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.operations.erase.id_files import IdFile
    from fluvial.operations.erase.remaining import Remaining
    from fluvial.operations.erase.snapshots import SnapshotErasure
    from fluvial.settings import Settings
    from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class _Request:
    """What to erase: one ``value`` of a field, or all values in a file."""

    field: str
    value: str = ""
    file: "IdFile | None" = None

    @property
    def values(self) -> list[str]:
        return list(self.file.lines) if self.file else [self.value]

    def describe(self) -> str:
        """Name what is erased. The ids in a file are not listed, because the output may go into a log."""
        return f"the ids of {self.file.path}" if self.file else f"{self.field} {self.value}"


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(erase)


def erase(
    author: Annotated[str | None, typer.Option(help="An author of posts: the original id.")] = None,
    sensor: Annotated[str | None, typer.Option(help="A sensor.")] = None,
    key: Annotated[
        str | None, typer.Option(metavar="FIELD=ID", help="An id in a record key or a column of a table: order_id=17.")
    ] = None,
    ids: Annotated[
        Path | None,
        typer.Option(
            parser=existing_file,
            metavar="FILE",
            help="Many ids: one on each line, or a column of any file that `import` reads. Name their field: --key FIELD.",
        ),
    ] = None,
    archive: Annotated[
        list[str] | None,
        typer.Option(parser=existing_archive, metavar="PLACE", help="Also rewrite this archive. Can be repeated."),
    ] = None,
    keep_snapshots: Annotated[
        bool,
        typer.Option(
            "--keep-snapshots", help="Let snapshots and backups keep the id until they expire, and stay usable."
        ),
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what is stored.")] = False,
    yes: YesOption = False,
) -> None:
    """Delete everything that is stored under an id, or under many.

    This includes tables, snapshots, result rows, alerts, series, the given archives and those of the settings.
    Kafka cannot delete single records: sinks, rebuilds and live rows ignore them from now on. The output lists where the id
    remains, and until when.

    With --keep-snapshots, earlier changes can still be undone. Each restore then erases the id again before it writes any row.

    Workers and sinks erase the id from tables and views, and this command waits. If none are running, it does their work.
    Exit code 3 means that they could not finish that, and that the command must be repeated.

    Example: fluvial erase --author ada --archive /srv/archive --dry-run

    Example: fluvial erase --key meter=m1 --yes

    Example: fluvial erase --key user_id --ids closed-accounts.csv --keep-snapshots
    """
    from fluvial.deployment.provision.lease import hold_command_lease
    from fluvial.operations.erase.snapshots import KeptSnapshotErasure, SnapshotErasure
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    request = _read_request(author, sensor, key, ids)
    settings = settings_for({})
    # Others see the command's name, and must not see the id.
    with nullcontext() if dry_run else hold_command_lease(settings, "fluvial erase"):
        catalog = load_applied_catalog(settings)  # only now: the lease's previous holder may have changed it
        snapshots = (KeptSnapshotErasure if keep_snapshots else SnapshotErasure)(settings, catalog, request.field)
        _find_and_erase(settings, catalog, request, snapshots, archive or (), dry_run=dry_run, yes=yes)


def _find_and_erase(
    settings: "Settings",
    catalog: "Catalog",
    request: _Request,
    snapshots: "SnapshotErasure",
    archives: Sequence[str],
    *,
    dry_run: bool,
    yes: bool,
) -> None:
    from fluvial.operations.erase import Erasure
    from fluvial.operations.erase.waiting import wait_for_views

    if request.file:
        typer.echo(f"{request.file.describe()}\n")
    with progress() as report:
        erasure = Erasure(settings, catalog, request.field, request.values, archives, snapshots.types.values())
        if request.file:
            request.file.require_types(erasure.column_types)
        stored = erasure.find(report)
        stored += snapshots.find(erasure.marked_tables, erasure.scope)
    if stored:
        typer.echo(columns(("PLACE", "STORED", "COUNT"), [(f.place, f.what, f"{f.count:,}") for f in stored]))
    else:
        typer.echo(f"Nothing is stored under {request.describe()} that can be erased.", err=True)
    if request.file:
        typer.echo(f"\n{request.file.describe_matches(erasure.has_matched)}")
    typer.echo("\nThe id may remain in these places, from which single records cannot be deleted:")
    remains = [*erasure.remaining(), *snapshots.remaining()]
    typer.echo(columns(("PLACE", "UNTIL"), [(one.place, one.until) for one in remains]))
    typer.echo("\nIt also remains in archives that neither --archive nor the settings name.")
    if names := ", ".join(step.name for step in erasure.awaited_steps):
        typer.echo(
            f"\nWorkers and sinks erase it from {names}. If none are running, this command runs them until then."
        )
    if erasure.awaited_views:
        typer.echo("Live streams and archives of these views lose the older versions of all rows.")
    has_work = stored or erasure.may_be_unfinished or erasure.awaited_steps
    for line in snapshots.describe() if has_work else ():
        typer.echo(line)
    if dry_run:
        return
    # Even if nothing is stored now, an unfinished restore may have the id.
    erasure.require_possible()
    if not has_work:
        _require_finished(remains)
        return
    # If Kafka has only erased records of the id, this completes an erasure that was confirmed earlier.
    is_confirmed = yes or (erasure.may_be_unfinished and not stored and not snapshots.removes_kept_snapshots)
    if not is_confirmed:
        question = "Delete all of this?" if stored else "Older rows and files may have the id. Delete that history?"
        confirm(f"{question} It cannot be restored.")
    with show_progress() as report:
        snapshots.outdate()
        erasure.erase(report)
        if erasure.awaited_steps:
            wait_for_views(settings, catalog, erasure.awaited_steps, report)
        left = erasure.finish()
        snapshots.outdate()  # further snapshots may have been taken meanwhile
        delayed = erasure.remove_replaced_files()
        delayed += snapshots.finish()
    for remaining in delayed:
        typer.echo(f"\nThe id may also remain in {remaining.place}, until {remaining.until}.")
    _require_finished([*remains, *delayed])
    if not stored:
        return
    typer.echo("\nErased, except in the places that are listed above.")
    for line in snapshots.advise_on_backups() if catalog.tables else ():
        typer.echo(line)
    for rows in left:
        typer.echo(
            f"{rows.place} has {rows.count:,} rows with the id. Unless it is listed above, they are from other events."
        )


def _require_finished(remains: "Sequence[Remaining]") -> None:
    """Exit with code 3 if an unfinished change has kept the erasure from a table or view."""
    from fluvial.operations.erase.remaining import UNTIL_APPLIED

    if places := [one.place for one in remains if one.until == UNTIL_APPLIED]:
        print_error(
            f"a change is not finished, so the id may still be in: {'; '.join(places)}",
            "repeat this command after `fluvial apply` has finished it",
        )
        raise typer.Exit(EXIT_UNFINISHED)


def _read_request(author: str | None, sensor: str | None, key: str | None, path: Path | None) -> _Request:
    """Return the field and its values from exactly one option, or from --key and a file."""
    from fluvial.operations.erase.id_files import read_id_file

    if path is not None:
        if not key or "=" in key or author is not None or sensor is not None:
            raise typer.BadParameter("with --ids, name only their field: --key FIELD")
        return _Request(key, file=read_id_file(path, key))
    given = [("author_id", author), ("sensor_id", sensor), (key or "").partition("=")[::2] if key else ("", None)]
    chosen = [(name, value) for name, value in given if value is not None]
    if len(chosen) != 1 or not all(chosen[0]):
        raise typer.BadParameter("use one of --author ID, --sensor ID or --key FIELD=ID, or --key FIELD --ids FILE")
    return _Request(*chosen[0])
