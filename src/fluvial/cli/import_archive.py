"""Runs ``fluvial import`` for the Parquet files of ``fluvial archive``, and prints the result.

Unlike other files, an archive has a topic's original records, so no option may map or change its values.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import typer

from fluvial.base.diagnostics.counts import count_of
from fluvial.cli.console import progress
from fluvial.operations.imports.archives.finding import ArchivedTopic
from fluvial.operations.imports.archives.run import ArchiveImport, ArchiveSummary
from fluvial.producers.event_topics import EventTopic
from fluvial.producers.files.rejections import RejectedFile
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

SHOWN_REASONS = 10


def refuse_file_options(given_options: Sequence[str]) -> None:
    """Raise a `BadParameter` for the first of ``given_options``: those on the command line that only apply to other files."""
    if given_options:
        raise typer.BadParameter(
            "an archive is imported unchanged; for a column with another name, set renamed_from in the table",
            param_hint=given_options[0].partition("=")[0],
        )


def import_archive(
    settings: Settings,
    catalog: Catalog,
    into: EventTopic,
    archive: ArchivedTopic,
    rejected_directory: Path | None,
    protect: Callable[[], str],
) -> ArchiveSummary:
    """Publish the records of ``archive`` to the topic ``into``, and print the result.

    Rejected records are listed in a file in ``rejected_directory``, by default the current one. ``protect`` records the import so
    that it can be undone, and returns the id for its records.
    """
    # Not next to the topic's folder, where readers of the archive would find it.
    rejected_path = (rejected_directory or Path()) / f"{archive.topic}.rejected.ndjson"
    with progress() as report:
        summary = ArchiveImport(settings, catalog, into, archive, report).run(RejectedFile(rejected_path), protect)
    _print_counts(archive, summary)
    if summary.reasons:
        typer.echo(f"  listed in {rejected_path}")
    pace = f"{summary.seconds:.1f} s, {summary.events / summary.seconds:,.0f} events/s"
    typer.echo(f"{count_of(summary.events, 'event')} acknowledged in {into.topic}, {pace}")
    _print_notes(summary)
    return summary


def try_out_archive(settings: Settings, catalog: Catalog, into: EventTopic, archive: ArchivedTopic) -> ArchiveSummary:
    """Print what an import would do."""
    with progress() as report:
        summary = ArchiveImport(settings, catalog, into, archive, report).try_out()
    _print_counts(archive, summary)
    _print_notes(summary)
    typer.echo("Nothing was published.")
    return summary


def _print_counts(archive: ArchivedTopic, summary: ArchiveSummary) -> None:
    removed = f", {summary.removed:,} deleted, erased or redriven" if summary.removed else ""
    rejected = count_of(summary.reasons.total(), "record")
    typer.echo(f"{archive}: {count_of(summary.events, 'event')}{removed}, {rejected} rejected")
    for reason, count in summary.reasons.most_common(SHOWN_REASONS):
        typer.echo(f"  {count:,} × {reason}")


def _print_notes(summary: ArchiveSummary) -> None:
    for note in summary.notes:
        typer.echo(f"Note: {note}")
