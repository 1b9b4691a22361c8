"""``fluvial infer``: prints a SQL declaration for a file or for a topic of another system, or the shipped views.

It samples the data, and `fluvial.producers.inference` guesses a table and a first view. SQL goes to stdout, and notes to stderr.
"""

import shlex
from dataclasses import replace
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
    from fluvial.producers.inference.statements import InferredTable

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
    from fluvial.producers.files.text_files import check_encoding
    from fluvial.producers.inference.files.lists import describe_inner_lists, find_row_list
    from fluvial.producers.inference.files.tables import infer_table
    from fluvial.producers.inference.statements import name_table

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
        sources = open_sources(files, options)
        print_findings(sources)
        inferred = infer_table(name_table(path.name.partition(".")[0]), sources, request)
        _print(inferred)
        command = " ".join(
            [shlex.join(["fluvial", "import", inferred.table.name, str(path), *import_options]), *inferred.options]
        )
        typer.echo("Check the types and keys. With this in views.sql, run:\n  fluvial up views.sql", err=True)
        typer.echo(f"  {command} --show {inferred.view_name}", err=True)
        return
    if file_option := next(list_given_options(context, "--sample", "--timezone"), None):
        raise typer.BadParameter(f"it is for files, and {topic} is taken for a topic", param_hint=file_option)
    if application := find_shipped_application(topic, sample):
        warn_without_effect({"--timezone": timezone}, "for a built-in topic")
        _print_shipped(application)
        return
    _print(_infer_topic(topic, sample or SAMPLED_RECORDS, timezone))


def _print(inferred: "InferredTable") -> None:
    typer.echo(inferred.sql, nl=False)
    for note in inferred.notes:
        typer.echo(f"Note: {note}", err=True)


def _print_shipped(application: str) -> None:
    from fluvial.stream_apps.declare.shipped import load_shipped

    source = load_shipped(application).sql
    assert source is not None
    typer.echo(source.text, nl=False)
    typer.echo(
        f"These are the shipped views. With your version in {application}.sql, run: fluvial up {application}.sql",
        err=True,
    )


def _infer_topic(topic: str, sample: int, timezone: str | None) -> "InferredTable":
    import asyncio

    from fluvial.base.transport.registry import open_registry
    from fluvial.producers.external.conversion import record_format
    from fluvial.producers.external.sampling import detect_format, read_cleanup_policy, read_sample
    from fluvial.producers.inference.topics.changes import infer_change_table
    from fluvial.producers.inference.topics.tables import infer_topic_table

    settings = settings_for({})
    batches = asyncio.run(read_sample(settings.kafka, topic, sample))
    cleanup_policy = read_cleanup_policy(settings.kafka, topic)
    with open_registry(settings.registry) as registry:
        name = detect_format(topic, batches, registry.schema_type)
        change_table = infer_change_table(topic, record_format("debezium", registry), batches, timezone, name)
        return change_table or infer_topic_table(
            topic, name, record_format(name, registry), batches, timezone, cleanup_policy
        )
