"""``fluvial import``: publishes events from files or from an archive to a table or topic.

This module turns the options into an `ImportRequest` (how columns become fields) and `FileOptions` (how files are read), runs the
import or its dry run, and prints the summary. To "protect" an import is to record it after a snapshot, so that it can be undone.
That gives an id, which the import's records carry.
"""

import dataclasses
from collections.abc import Sequence
from datetime import tzinfo
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from fluvial.base.diagnostics.counts import count_of
from fluvial.cli.consent import AcceptDataLossOption, Consent
from fluvial.cli.console import file_progress, progress
from fluvial.cli.file_options import (
    DecimalOption,
    DelimiterOption,
    EncodingOption,
    ExplodeOption,
    HeaderLineOption,
    MemberOption,
    NullOption,
    SheetOption,
    TimeFormatOption,
    list_given_options,
)
from fluvial.cli.garbage import resume_collections
from fluvial.cli.options import ConstantsOption, directory, import_place, warn_without_effect
from fluvial.cli.sql import sql
from fluvial.paths import object_url

if TYPE_CHECKING:
    from fluvial.operations.imports.importing import ImportSummary
    from fluvial.producers.event_topics import EventTopic
    from fluvial.producers.files.formats import FileOptions
    from fluvial.producers.files.import_plan import ImportRequest
    from fluvial.producers.files.importing import FileSummary
    from fluvial.producers.files.input_files import InputFile
    from fluvial.producers.files.source_files import ImportFileError, SourceFile
    from fluvial.settings import Settings
    from fluvial.stream_apps.declare.sql.definitions import SqlTable
    from fluvial.stream_apps.plan.graph import Catalog

PREVIEWED_FILES = 5
SHOWN_ROWS = 20
EXIT_PARTIAL = 3
# The options that also apply to the files of `fluvial archive`.
_ARCHIVE_OPTIONS = ("--wait", "--show", "--rejected", "--dry-run")


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("import")(import_)


def import_(
    context: typer.Context,
    topic: Annotated[str, typer.Argument(metavar="table", help="Table or topic to publish to, e.g. readings.")],
    files: Annotated[
        list[str],
        typer.Argument(
            parser=import_place,
            help="Files, folders, archives, or - for standard input: CSV, JSON, Parquet, Avro, line protocol, spreadsheets. "
            "Also the directory or URL of `fluvial archive`.",
        ),
    ],
    wait: Annotated[
        bool,
        typer.Option("--wait", help="Return when all results contain these events. Without workers, do their work."),
    ] = False,
    show: Annotated[
        str | None, typer.Option(metavar="VIEW", help=f"Like --wait, then print {SHOWN_ROWS} rows of this view.")
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Correct stored events: each line replaces the one with its identity.")
    ] = False,
    accept_data_loss: AcceptDataLossOption = False,
    maps: Annotated[
        list[str] | None,
        typer.Option(
            "--map",
            metavar="FIELD=COLUMN",
            help="Fill a field from a column; can be repeated. Also a path a.b.0, joined columns A,B, and @file, @folder, @row.",
        ),
    ] = None,
    constants: ConstantsOption = None,
    melt: Annotated[
        list[str] | None,
        typer.Option(
            "--melt",
            metavar="A,B,C",
            help="Create one reading per column: metric is its name, value its cell. Also NAME=COLUMN, and 'a.b.*'.",
        ),
    ] = None,
    hashes: Annotated[
        list[str] | None,
        typer.Option("--hash", metavar="FIELD=A,B", help="Fill a text field with a hash of columns."),
    ] = None,
    timezone: Annotated[
        str | None, typer.Option(help="Time zone of times without one, e.g. Europe/Berlin, UTC or -04:00.")
    ] = None,
    time_unit: Annotated[
        Literal["auto", "s", "ms", "us", "ns"],
        typer.Option(help="Unit of epoch numbers; auto infers it from their size."),
    ] = "auto",
    time_format: TimeFormatOption = "auto",
    decimal: DecimalOption = None,
    null: NullOption = None,
    explode: ExplodeOption = None,
    time_columns: Annotated[
        str | None,
        typer.Option(
            metavar="FIRST..LAST",
            help="Read each of these columns as a row, with its name in @time and its cell in @value.",
        ),
    ] = None,
    sensor_columns: Annotated[
        str | None,
        typer.Option(
            metavar="A,B",
            help="Read the columns that begin or end with each of these names as a row, with the name in @sensor.",
        ),
    ] = None,
    drop_flags: Annotated[
        bool, typer.Option("--drop-flags", help="Remove quality flags after numbers: 10132,1 is 10132.")
    ] = False,
    repair_text: Annotated[
        bool,
        typer.Option(
            "--repair-text",
            help="Repair texts that were encoded as UTF-8 twice, compose accents, and read the id 41.0 as 41.",
        ),
    ] = False,
    kind: Annotated[
        Literal["csv", "ndjson", "parquet", "spreadsheet", "avro", "arrow", "line-protocol", "html", "senml"] | None,
        typer.Option("--format", help="File format. [default: detected]"),
    ] = None,
    member: MemberOption = None,
    sheet: SheetOption = None,
    delimiter: DelimiterOption = None,
    encoding: EncodingOption = None,
    header_line: HeaderLineOption = None,
    event: Annotated[str | None, typer.Option(help="The event of a topic that is not declared.")] = None,
    key: Annotated[str | None, typer.Option(help="Field of the record key. [default: that of the topic]")] = None,
    rejected: Annotated[
        Path | None,
        typer.Option(
            parser=directory,
            metavar="DIRECTORY",
            help="Directory of <file>.rejected.ndjson. [default: that of the file]",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Publish nothing; show the first events, and which would be rejected."),
    ] = False,
) -> None:
    """Publish events from CSV, JSON, Parquet and other files.

    Without a mapping, a command for sensor readings is suggested. Fields that are not mapped get the column with their
    name, or their default. Lines that cannot be converted are
    written to <file>.rejected.ndjson with the reason, and the others are imported. The exit code is then 3, as for a
    damaged file, and 1 if no event was imported. A dry run has the same exit code.
    With storage.url, it prints the command that takes an import into a table back. Without such an undo, --replace
    needs your consent.

    Example: fluvial import readings readings.csv --wait

    Example: fluvial import readings - --format ndjson

    Example: fluvial import readings /srv/archive

    Example: fluvial import iot.readings weather.csv.gz --map sensor_id=site --map event_time=date_time
    --melt ambient_temperature,wind_speed
    """
    import asyncio

    from fluvial.cli.import_archive import import_archive, refuse_file_options, try_out_archive
    from fluvial.operations.imports.archives.finding import find_archive, names_archive
    from fluvial.operations.imports.importing import adapt_file_options, import_files, import_plan
    from fluvial.operations.imports.importing import dry_run as try_out
    from fluvial.operations.imports.replacing import find_replaced_table
    from fluvial.producers.convert.time_formats import check_format
    from fluvial.producers.convert.times import TimeRules
    from fluvial.producers.convert.values import DEFAULT_NULLS
    from fluvial.producers.event_topics import event_topic
    from fluvial.producers.files.formats import FileOptions, open_sources
    from fluvial.producers.files.import_plan import ImportRequest
    from fluvial.producers.files.input_files import input_files
    from fluvial.producers.files.source_files import ImportFileError
    from fluvial.producers.files.text_files import check_encoding
    from fluvial.settings import merge_settings
    from fluvial.stream_apps.plan.applied_loading import load_applied_catalog

    if drop_flags and decimal == ",":
        raise typer.BadParameter("it would remove the decimals of --decimal ,", param_hint="--drop-flags")
    settings = merge_settings()
    catalog = load_applied_catalog(settings)
    resume_collections()
    result_names = {result.name.lower() for result in catalog.select_results()}
    if show is not None and show.lower() not in result_names:
        raise typer.BadParameter(f"choose from: {', '.join(sorted(result_names))}", param_hint="--show")
    request = ImportRequest(
        columns=parse_pairs("--map", maps or ()),
        constants=parse_pairs("--constant", constants or ()),
        hashes={f: tuple(columns.split(",")) for f, columns in parse_pairs("--hash", hashes or ()).items()},
        melt=tuple(melt or ()),
        nulls=DEFAULT_NULLS if null is None else tuple(null),
        times=TimeRules(
            None if timezone is None else parse_zone_option(timezone), time_unit, check_format(time_format)
        ),
        decimal=decimal,
        drop_flags=drop_flags,
        repair_text=repair_text,
    )
    if encoding is not None:
        encoding = check_encoding(encoding)
    options = FileOptions(
        kind,
        delimiter,
        encoding,
        header_line,
        sheet,
        decimal,
        tuple(explode or ()),
        time_columns,
        sensor_columns=sensor_columns,
    )
    paths = list(map(Path, files))
    try:
        into = event_topic(catalog, topic, event, key)
    except ImportFileError as e:
        # A name with dots is more likely a misspelt topic than a new table.
        is_new_table = topic.isidentifier() and catalog.kafka.topic(topic) not in catalog.event_topics
        if event is None and is_new_table and not names_archive(files):
            from fluvial.producers.inference.files.tables import suggest_table

            sources = open_sources(input_files(paths, member), options)
            e.hint += suggest_table(topic, sources, request)
        raise
    protect = partial(_protect_import, settings, catalog, into.topic)
    # --format reads a local archive like other files.
    may_be_archive = kind is None or any(map(object_url, files))
    if may_be_archive and (archive := find_archive(files, into.topic)) is not None:
        refuse_file_options(list(list_given_options(context, *_ARCHIVE_OPTIONS)))
        if dry_run:
            warn_without_effect({"--wait": wait, "--show": show}, "with --dry-run")
            archive_summary = try_out_archive(settings, catalog, into, archive)
        else:
            archive_summary = import_archive(settings, catalog, into, archive, rejected, protect)
            if archive_summary.events and (wait or show is not None):
                _wait_for_results(settings, catalog, into.topic, show)
        _exit_unless_complete(archive_summary.events, archive_summary.reasons.total() + archive_summary.conflicts)
        return
    inputs = input_files(paths, member)
    options = adapt_file_options(options, into, request)
    sources = open_sources(inputs, options)
    print_findings(sources)
    replaced_table = find_replaced_table(catalog, into.topic, sources) if replace else None
    if not replace:
        warn_without_effect({"--accept-data-loss": accept_data_loss}, "without --replace")
    try:
        plan = dataclasses.replace(import_plan(into, request, sources), replaces=replace)
    except ImportFileError as e:
        if not (maps or constants or melt or hashes):
            command = ["fluvial", "import", topic, *files, *list_given_options(context, "--dry-run")]
            _suggest(e, into, command, inputs, options, request)
        raise
    for note in plan.notes:
        typer.echo(f"Note: {note}", err=True)
    if dry_run:
        warn_without_effect({"--wait": wait, "--show": show}, "with --dry-run")
        with file_progress() as report:
            summary = asyncio.run(try_out(settings, catalog, into, plan, sources, report=report))
        _print_events(summary.files, into)
        _print_dry_run(summary, into, settings.gateway.pseudonym_keys)
        _exit_unless_complete(summary.events, summary.rejected)
        return
    if replaced_table is not None:  # a question must precede the progress bar
        protect = partial(
            str, _protect_replacement(settings, replaced_table, Consent(accepts_data_loss=accept_data_loss))
        )
    with file_progress() as report:
        summary = asyncio.run(
            import_files(
                settings,
                catalog,
                into,
                plan,
                sources,
                rejected_directory=rejected,
                report=report,
                protect=protect,
            )
        )
    _print_summary(summary, into.topic, settings.gateway.pseudonym_keys)
    if summary.events and (wait or show is not None):
        _wait_for_results(settings, catalog, into.topic, show)
    _exit_unless_complete(summary.events, summary.rejected + summary.conflicts)


def _exit_unless_complete(events: int, rejected: int) -> None:
    """A partial import has an exit code of its own, because a script that repeats it may count its events twice."""
    if not events:
        raise typer.Exit(1)
    if rejected:
        typer.echo("A part of the input is left out; the reasons are listed above.", err=True)
        raise typer.Exit(EXIT_PARTIAL)


def _protect_import(settings: "Settings", catalog: "Catalog", topic: str) -> str:
    """Print the way back from an import into a table, and return the id for its records."""
    from fluvial.operations.backups.protected_writes import protect_write

    table = next((table for table in catalog.tables.values() if table.topic == topic), None)
    if table is None:
        return ""
    protection = protect_write(settings, table.name, "import")
    typer.echo(protection.note, err=True)
    return protection.statement


def _protect_replacement(settings: "Settings", table: "SqlTable", consent: Consent) -> str:
    """Print the way back from an import with --replace, and return the id for its records.

    The replaced values are lost, so without a way back the command ends unless the user agrees.
    """
    from fluvial.operations.backups.protected_writes import protect_write

    if table.arrival_time:
        typer.echo(f"Note: a corrected event gets a new {table.arrival_time}, so even final rows can change", err=True)
    protection = protect_write(settings, table.name, "import")
    typer.echo(protection.note, err=True)
    if protection.is_irreversible:
        consent.ask_about_loss(f"Replace events of {table.name}?", protection)
    return protection.statement


def _wait_for_results(settings: "Settings", catalog: "Catalog", topic: str, shown_view: str | None) -> None:
    from fluvial.operations.running.catching_up import catch_up

    with progress() as report:
        catch_up(settings, catalog, report, topic)
    if shown_view is not None:
        # Sorting before the limit would read the whole table.
        sql(f'FROM (FROM "{shown_view}" LIMIT {SHOWN_ROWS}) ORDER BY ALL')


def _suggest(
    error: "ImportFileError",
    into: "EventTopic",
    command: Sequence[str],
    files: Sequence["InputFile"],
    options: "FileOptions",
    request: "ImportRequest",
) -> None:
    """Add a complete command to the hint of an import without any mapping, if the data suggest one.

    Raises:
        ImportFileError: the files have a problem that no mapping solves.
    """
    from fluvial.operations.imports.importing import import_plan
    from fluvial.producers.files.import_plan import EVENT_TIME, METRIC, SENSOR_ID, VALUE
    from fluvial.producers.inference.files.readings import suggest_readings

    if not {SENSOR_ID, EVENT_TIME, METRIC, VALUE} <= {field["name"] for field in into.schema["fields"]}:
        return
    if suggestion := suggest_readings(command, files, options, request, partial(import_plan, into)):
        error.hint = f"{suggestion}\n\nOr {error.hint}"


def parse_pairs(option: str, texts: Sequence[str]) -> dict[str, str]:
    """Return texts of the form FIELD=… by field. ``option`` names them in errors."""
    pairs: dict[str, str] = {}
    for text in texts:
        field, equals, value = text.partition("=")
        if not equals or not field:
            raise typer.BadParameter(f"{text!r} is not FIELD=…", param_hint=option)
        if field in pairs:
            raise typer.BadParameter(f"field {field} is given twice", param_hint=option)
        pairs[field] = value
    return pairs


def parse_zone_option(name: str) -> tzinfo:
    """Return the zone of ``--timezone``."""
    from fluvial.producers.convert.times import parse_zone

    try:
        return parse_zone(name)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--timezone") from None


def print_findings(sources: Sequence["SourceFile"]) -> None:
    """Print what was inferred about the files, each finding once."""
    paths: dict[str, list[Path]] = {}
    for source in sources:
        for finding in source.findings():
            paths.setdefault(finding, []).append(source.file.path)
    for finding, (first, *others) in paths.items():
        typer.echo(f"Note: {first}{f' and {len(others):,} more' if others else ''}: {finding}", err=True)


def _print_events(files: Sequence["FileSummary"], into: "EventTopic") -> None:
    from fluvial.cli.import_view import format_events

    for events in [f.first_events for f in files if f.first_events is not None][:PREVIEWED_FILES]:
        for line in format_events(events, into.schema, len(events)):
            typer.echo(line)


def _print_dry_run(summary: "ImportSummary", into: "EventTopic", keys: Path) -> None:
    from fluvial.base.formats.avro.schema import times_per_second
    from fluvial.cli.import_view import series_lines

    _, per_second = times_per_second(into.schema).get(into.event_time, ((), 1_000))
    for f in summary.files:
        typer.echo(f"{f.path}: {_summary_line(f)}")
        if f.reasons.total() > len(f.first_rejected):
            _print_reasons(f)
        for r in f.first_rejected:
            typer.echo(f"  line {r.line}: {r.reason}")
    for line in series_lines(summary.series, per_second):
        typer.echo(line)
    _print_notes(summary, keys)
    typer.echo("Nothing was published.")


def _print_summary(summary: "ImportSummary", topic: str, keys: Path) -> None:
    for f in summary.files:
        typer.echo(f"{f.path}: {_summary_line(f)}")
        _print_reasons(f)
        if f.reasons:
            typer.echo(f"  kept in {f.rejected_path}")
    seconds = max(summary.seconds, 1e-9)
    pace = f"{seconds:.1f} s, {summary.events / seconds:,.0f} events/s"
    typer.echo(f"{count_of(summary.events, 'event')} acknowledged in {topic}, {pace}")
    _print_notes(summary, keys)


def _print_reasons(f: "FileSummary") -> None:
    for reason, count in f.reasons.most_common():
        typer.echo(f"  {count:,} × {reason}")


def _print_notes(summary: "ImportSummary", keys: Path) -> None:
    for note in summary.notes:
        typer.echo(f"Note: {note}")
    if summary.pseudonyms:
        typer.echo(f"Replaced by pseudonyms, with the keys in {keys}: {', '.join(summary.pseudonyms)}")


def _summary_line(f: "FileSummary") -> str:
    parts = [f"{count_of(f.lines, 'line')}, {count_of(f.events, 'event')}"]
    if f.nulls:
        parts.append(f"{count_of(f.nulls, 'null measure')} skipped")
    if f.empty:
        parts.append(f"{count_of(f.empty, 'line')} without a measure")
    if f.dropped:
        parts.append(f"{count_of(f.dropped, 'invalid measure')} skipped")
    parts.append(f"{count_of(f.rejected, 'line')} rejected")
    return ", ".join(parts)
