"""``fluvial infer``: a declaration for a file, or for a topic of another system."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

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
from fluvial.cli.import_ import parse_zone_option, print_findings
from fluvial.cli.options import existing_file, find_shipped_application, is_file_name, warn_without_effect
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.producers.external.inference import Suggestion
    from fluvial.producers.files.import_plan import ImportRequest
    from fluvial.producers.files.source_files import SourceFile
    from fluvial.producers.inference.proposals import FirstView
    from fluvial.stream_apps.declare.sql.definitions import SqlTable

SAMPLED_RECORDS = 1_000


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(infer)


def infer(
    context: typer.Context,
    topic: Annotated[
        str,
        typer.Argument(
            metavar="FILE_OR_TOPIC",
            help="A file for `fluvial import`, or the full name of a topic with JSON, Avro or Protobuf.",
        ),
    ],
    sample: Annotated[
        int | None,
        typer.Option(
            min=1, help=f"The number of records to read, from the end of a topic. [default: {SAMPLED_RECORDS}]"
        ),
    ] = None,
    timezone: Annotated[
        str | None, typer.Option(metavar="ZONE", help="The zone of times that have none, e.g. Europe/Berlin.")
    ] = None,
    time_format: TimeFormatOption = "auto",
    decimal: DecimalOption = None,
    null: NullOption = None,
    explode: ExplodeOption = None,
    member: MemberOption = None,
    sheet: SheetOption = None,
    delimiter: DelimiterOption = None,
    encoding: EncodingOption = None,
    header_line: HeaderLineOption = None,
) -> None:
    """Write a table and a first view for your file or topic.

    Reads the file or a sample of the topic, and prints SQL to start from.
    What you should check is printed to standard error. Nothing is written to Kafka, and a file needs no servers.
    The options from --time-format on are for files, as in `fluvial import`.

    For the built-in topics iot.readings and social.posts, it prints the shipped views, as a copy to edit. That needs no
    servers either. With --sample, it reads a topic of such a name like any other.

    Example: fluvial infer readings.csv > views.sql

    Example: fluvial infer orders > views.sql

    Example: fluvial infer iot.readings > iot.sql
    """
    from fluvial.producers.convert.time_formats import check_format
    from fluvial.producers.convert.times import TimeRules
    from fluvial.producers.convert.values import DEFAULT_NULLS
    from fluvial.producers.files.formats import FileOptions, open_sources
    from fluvial.producers.files.import_plan import ImportRequest
    from fluvial.producers.files.input_files import input_files
    from fluvial.producers.files.suggest.shapes import describe_inner_lists, find_row_list
    from fluvial.producers.files.text_files import check_encoding

    if is_file_name(topic):
        warn_without_effect({"--sample": sample}, "for a file")
        path = existing_file(topic)
        times = TimeRules(parse_zone_option(timezone) if timezone else None, time_format=check_format(time_format))
        request = ImportRequest(times=times, decimal=decimal, nulls=DEFAULT_NULLS if null is None else tuple(null))
        encoding = None if encoding is None else check_encoding(encoding)
        options = FileOptions(None, delimiter, encoding, header_line, sheet, decimal, tuple(explode or ()))
        files = input_files([path], member)
        import_options = list(list_given_options(context, "--sample"))
        if row_list := find_row_list(files[0], options):
            options = replace(options, explode=(row_list,))
            import_options += ["--explode", row_list]
        for note in describe_inner_lists(files[0], options):
            typer.echo(f"Note: {note}", err=True)
        _infer_file(path, open_sources(files, options), request, import_options)
        return
    if file_option := next(list_given_options(context, "--sample", "--timezone"), None):
        raise typer.BadParameter(f"it is for files, and {topic} is taken for a topic", param_hint=file_option)
    if application := find_shipped_application(topic, sample):
        warn_without_effect({"--timezone": timezone}, "for a built-in topic")
        _print_shipped(application)
        return
    _infer_topic(topic, sample or SAMPLED_RECORDS, timezone)


def _print_shipped(application: str) -> None:
    from fluvial.stream_apps.declare.shipped import load_shipped

    source = load_shipped(application).sql
    assert source is not None
    typer.echo(source.text, nl=False)
    typer.echo(
        f"These are the shipped views. With your version in {application}.sql, run: fluvial up {application}.sql",
        err=True,
    )


def _infer_topic(topic: str, sample: int, timezone: str | None) -> None:
    import asyncio

    from fluvial.base.transport.registry import open_registry
    from fluvial.producers.external.change_inference import suggest_change_table
    from fluvial.producers.external.conversion import record_format
    from fluvial.producers.external.inference import suggest
    from fluvial.producers.external.sampling import detect_format, read_cleanup_policy, read_sample

    settings = settings_for({})
    batches = asyncio.run(read_sample(settings.kafka, topic, sample))
    cleanup_policy = read_cleanup_policy(settings.kafka, topic)
    with open_registry(settings.registry) as registry:
        name = detect_format(topic, batches, registry.schema_type)
        if change_table := suggest_change_table(topic, record_format("debezium", registry), batches, timezone, name):
            text = _format_statements(change_table.table, change_table.table.name, change_table.view)
            typer.echo(text, nl=False)
            for note in (
                f"{topic} seems to have change data of a database, as {name}",
                *change_table.notes,
                *change_table.view.list_notes(),
            ):
                typer.echo(f"note: {note}", err=True)
            return
        suggestion = suggest(topic, name, record_format(name, registry), batches, timezone, cleanup_policy)
    typer.echo(sql_text(suggestion), nl=False)
    typer.echo(f"note: {topic} seems to have {suggestion.kind.description}, as {name}", err=True)
    for note in (*suggestion.view.list_notes(), *suggestion.notes):
        typer.echo(f"note: {note}", err=True)


def _infer_file(
    path: Path, sources: Sequence["SourceFile"], request: "ImportRequest", given_options: Sequence[str]
) -> None:
    from fluvial.producers.files.suggest.tables import infer_table
    from fluvial.producers.inference.view_text import name_view

    name = _as_name(path.name.partition(".")[0])
    print_findings(sources)
    inferred = infer_table(name, sources, request)
    table = inferred.table
    typer.echo(_format_statements(table, name, inferred.view), nl=False)
    for note in (*inferred.notes, *inferred.view.list_notes()):
        typer.echo(f"Note: {note}", err=True)
    import_command = shlex.join(["fluvial", "import", name, str(path), *given_options])
    typer.echo("Check the types and keys. With this in views.sql, run:\n  fluvial up views.sql", err=True)
    typer.echo(f"  {' '.join([import_command, *inferred.options])} --show {name_view(inferred.view, name)}", err=True)


def sql_text(suggestion: "Suggestion") -> str:
    """Return a SQL file that declares a suggestion, and one view."""
    name = _table_name(suggestion)
    # The topic of a table has its name, so that must differ from the source's.
    table = suggestion.as_table(f"{name}_copy")
    warning = f"-- {_describe_changes(suggestion)}\n" if suggestion.kind.has_changes and not table.primary_key else ""
    view = replace(suggestion.view, time=table.time)
    return warning + _format_statements(table, name, view)


def _format_statements(table: "SqlTable", name: str, view: "FirstView") -> str:
    """Return a table, and a view whose name begins with ``name``."""
    from fluvial.producers.inference.view_text import format_view
    from fluvial.producers.table_text import format_table

    return f"{format_table(table)}\n{format_view(view, name, table.name)}"


def _table_name(suggestion: "Suggestion") -> str:
    assert suggestion.topic.source is not None
    return _as_name(suggestion.topic.source.topic)


def _as_name(text: str) -> str:
    from fluvial.producers.files.column_names import remove_accents

    return re.sub(r"\W", "_", remove_accents(text), flags=re.ASCII).lower().lstrip("_0123456789")[:40] or "events"


def _describe_changes(suggestion: "Suggestion") -> str:
    return f"The topic has {suggestion.kind.description}: each change is an event, so sums count a row repeatedly."
