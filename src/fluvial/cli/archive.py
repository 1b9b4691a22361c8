"""``fluvial archive``: copy topics to Parquet files."""

import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Annotated

import typer

from fluvial.cli.change import EXIT_UNFINISHED
from fluvial.cli.console import columns, print_error, progress
from fluvial.cli.options import PartitionsOption, archive_place, partition_range, warn_without_effect
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.base.archive.iceberg import IcebergTables
    from fluvial.base.archive.writer import RowFormat
    from fluvial.settings import KafkaSettings, Settings


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(archive)


def archive(
    topics: Annotated[list[str] | None, typer.Argument(help="Topics to archive.")] = None,
    to: Annotated[
        str | None,
        typer.Option(
            parser=archive_place,
            metavar="PLACE",
            help="Directory of the archive, or an s3://, gs://, az:// or hdfs:// URL.",
        ),
    ] = None,
    results: Annotated[
        list[str] | None,
        typer.Option(help="Write the rows of a view as typed columns, by default into cassandra.results_archive."),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Continue with new records until Ctrl-C or SIGTERM.")
    ] = False,
    verify: Annotated[
        bool, typer.Option("--verify", help="Write nothing; compare the archived records with those in Kafka.")
    ] = False,
    decoded: Annotated[
        bool, typer.Option("--decoded", help="Write events as typed columns, for analysis; rebuilds cannot read them.")
    ] = False,
    iceberg: Annotated[
        str | None,
        typer.Option(
            metavar="NAMESPACE", help="Also add the files to Iceberg tables in this namespace of pyiceberg's catalogue."
        ),
    ] = None,
    microseconds: Annotated[
        bool,
        typer.Option(
            "--microseconds", help="Store times in microseconds, as --iceberg does, and rewrite files in milliseconds."
        ),
    ] = False,
    file_mb: Annotated[
        int, typer.Option(min=1, help="Complete a file at this size in megabytes, before compression.")
    ] = 256,
    file_seconds: Annotated[
        float | None,
        typer.Option(
            min=1,
            help="Complete a file at most this long after its first record. "
            "[default: 300, or 3600 while it is smaller than 32 MB]",
        ),
    ] = None,
    from_available: Annotated[
        list[str] | None,
        typer.Option(
            help="Accept a gap where records were deleted before they were archived: TOPIC:PARTITION, or all."
        ),
    ] = None,
    partitions: PartitionsOption = None,
) -> None:
    """Copy the records of topics to Parquet files.

    Archives outlive Kafka's retention. They can be imported into tables, and read by rebuilds.

    Each run continues exactly where the completed files of each partition end. Files are in folders
    topic=T/partition=N/log_date=DATE. Columns: offset, timestamp, timestamp_type, key, value, headers.
    Without --follow, exit code 3 means that a signal has stopped it before the end of the topics.

    Object stores need the package obstore and credentials in the environment, such as AWS_ACCESS_KEY_ID.

    Example: fluvial archive readings meters --to /srv/archive
    """
    import asyncio

    from fluvial.base.archive.archiver import Archiver, FileRolling
    from fluvial.base.archive.locations import storage_at
    from fluvial.base.archive.microseconds import convert_to_microseconds
    from fluvial.base.diagnostics.progress import ProgressUpdate
    from fluvial.base.transport.gaps import AcceptedGaps
    from fluvial.services.lifecycle import stop_on_signal

    selected = partition_range(partitions)
    settings = settings_for({})
    topics = [settings.kafka.topic(t) for t in topics or []]
    if not topics and not results:
        raise typer.BadParameter("name topics, or a view with --results")
    place = to
    if place is None and not topics and (default := settings.cassandra.results_archive):
        place = archive_place(default)
    if place is None:
        raise typer.BadParameter("choose a place with --to")
    if verify:
        unused = {
            "--follow": follow, "--decoded": decoded, "--from-available": from_available, "--results": results,
            "--iceberg": iceberg, "--microseconds": microseconds,
        }  # fmt: skip
        warn_without_effect(unused, "with --verify, which writes nothing and compares raw records")
        _verify(settings.kafka, topics, place, selected)
        return
    started = time.monotonic()

    async def run() -> tuple[Archiver, bool]:
        with ExitStack() as held, progress() as report, stop_on_signal() as stop:
            rows = _row_formats(settings, held, topics if decoded else [], results or [])
            all_topics = [*topics, *(t for t in rows if t not in topics)]
            for topic in all_topics if microseconds else ():
                report(ProgressUpdate(topic, "converting times to microseconds"))
                convert_to_microseconds(storage_at(place), topic, selected)
            archiver = Archiver(
                settings.kafka,
                all_topics,
                place,
                partitions=selected,
                rows=rows,
                time_unit="us" if iceberg or microseconds else "ms",
                from_available=AcceptedGaps(from_available or ()),
                rolling=FileRolling(file_mb << 20, file_seconds),
                register=_iceberg_tables(iceberg, selected).add if iceberg else None,
                report=report,
            )
            await archiver.run(stop, follow=follow)
            return archiver, stop.is_set()

    archiver, is_stopped = asyncio.run(run())
    done = archiver.archived.values()
    seconds = max(time.monotonic() - started, 1e-9)
    rows = [
        (d.topic, f"{d.records:,}", f"{d.files:,}", f"{d.bytes:,}", f"{d.records / seconds:,.0f}", f"{d.skipped:,}")
        for d in done
    ]
    typer.echo(columns(("TOPIC", "RECORDS", "FILES", "BYTES", "RECORDS/S", "LOST"), rows))
    if is_stopped and not follow:
        print_error("the command was stopped, so the archive may lack records", "run it again to continue")
        raise typer.Exit(EXIT_UNFINISHED)


def _row_formats(
    settings: "Settings", held: ExitStack, topics: list[str], results: list[str]
) -> "dict[str, RowFormat]":
    """Return the formats of decoded topics, and of the result topics of views; they are usable until ``held`` ends.

    Raises:
        PipelineError: a view is not declared.
    """
    from fluvial.base.archive.events import event_row_format, result_row_format
    from fluvial.base.transport.registry import open_registry
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    if not topics and not results:
        return {}
    registry = held.enter_context(open_registry(settings.registry))
    catalog = load_applied_catalog(settings)
    catalog.check_names(",".join(results))
    formats = {topic: event_row_format(catalog.schema_of(topic), registry) for topic in topics}
    result_topics = [view.result_topic for view in catalog.views if view.name in results]
    return formats | {topic: result_row_format(catalog.schema_of(topic), registry) for topic in result_topics}


def _iceberg_tables(namespace: str, partitions: range) -> "IcebergTables":
    from fluvial.base.archive.iceberg import IcebergTables

    return IcebergTables(namespace, partitions=partitions)


def _verify(kafka: "KafkaSettings", topics: list[str], place: str, partitions: range) -> None:
    import asyncio

    from fluvial.base.archive.comparing import compare_with_log
    from fluvial.base.archive.storage import ArchiveError

    with progress() as report:
        comparisons = asyncio.run(compare_with_log(kafka, topics, place, report, partitions))
    rows = [
        (c.topic, f"{c.equal:,}", f"{c.archived_only:,}", f"{c.waiting:,}", len(c.differences)) for c in comparisons
    ]
    typer.echo(columns(("TOPIC", "EQUAL", "ONLY ARCHIVED", "NOT YET ARCHIVED", "DIFFERENCES"), rows))
    if differences := [text for c in comparisons for text in c.differences]:
        raise ArchiveError(
            "; ".join(differences),
            hint="archive the topic into another directory while Kafka still has the records, and keep this one",
        )
