"""``fluvial infer``: a declaration for a file, or for a topic of another system."""

import json
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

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
from fluvial.cli.options import existing_file, is_file_name, warn_without_effect
from fluvial.cli.settings import settings_for

if TYPE_CHECKING:
    from fluvial.producers.external.inference import Suggestion
    from fluvial.producers.files.import_plan import ImportRequest
    from fluvial.producers.files.source_files import SourceFile
    from fluvial.producers.inference.measures import Measure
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
        int, typer.Option(min=1, help="The number of records to read, from the end of a topic.")
    ] = SAMPLED_RECORDS,
    timezone: Annotated[
        str | None, typer.Option(metavar="ZONE", help="The zone of times that have none, e.g. Europe/Berlin.")
    ] = None,
    sql: Annotated[bool, typer.Option("--sql", help="For a topic, print SQL instead of Python.")] = False,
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

    Reads the file or a sample of the topic, and prints a declaration to start from.
    For a topic without --sql, that is a Python file with a pipeline.
    What you should check is printed to standard error. Nothing is written to Kafka, and a file needs no servers.
    The options from --time-format on are for files, as in `fluvial import`.

    Example: fluvial infer readings.csv > views.sql

    Example: fluvial infer orders --sql > views.sql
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
        warn_without_effect({"--sample": sample != SAMPLED_RECORDS}, "for a file")
        path = existing_file(topic)
        times = TimeRules(parse_zone_option(timezone) if timezone else None, time_format=check_format(time_format))
        request = ImportRequest(times=times, decimal=decimal, nulls=DEFAULT_NULLS if null is None else tuple(null))
        encoding = None if encoding is None else check_encoding(encoding)
        options = FileOptions(None, delimiter, encoding, header_line, sheet, decimal, tuple(explode or ()))
        files = input_files([path], member)
        import_options = list(list_given_options(context, "--sample", "--sql"))
        if row_list := find_row_list(files[0], options):
            options = replace(options, explode=(row_list,))
            import_options += ["--explode", row_list]
        for note in describe_inner_lists(files[0], options):
            typer.echo(f"Note: {note}", err=True)
        _infer_file(path, open_sources(files, options), request, import_options)
        return
    if file_option := next(list_given_options(context, "--sample", "--sql", "--timezone"), None):
        raise typer.BadParameter(f"it is for files, and {topic} is taken for a topic", param_hint=file_option)
    _infer_topic(topic, sample, timezone, "sql" if sql else "python")


def _infer_topic(topic: str, sample: int, timezone: str | None, language: Literal["sql", "python"]) -> None:
    import asyncio

    from fluvial.base.transport.registry import open_registry
    from fluvial.producers.external.change_inference import suggest_change_table
    from fluvial.producers.external.conversion import record_format
    from fluvial.producers.external.inference import CHANGES_NOTE, suggest
    from fluvial.producers.external.sampling import detect_format, read_cleanup_policy, read_sample

    sql = language == "sql"
    settings = settings_for({})
    batches = asyncio.run(read_sample(settings.kafka, topic, sample))
    cleanup_policy = read_cleanup_policy(settings.kafka, topic)
    with open_registry(settings.registry) as registry:
        name = detect_format(topic, batches, registry.schema_type)
        if change_table := suggest_change_table(topic, record_format("debezium", registry), batches, timezone, name):
            text = _format_statements(change_table.table, change_table.table.name, change_table.view)
            typer.echo(text if sql else _wrap_in_python(text), nl=False)
            for note in (
                f"{topic} seems to have change data of a database, as {name}",
                *change_table.notes,
                *change_table.view.list_notes(),
            ):
                typer.echo(f"note: {note}", err=True)
            return
        suggestion = suggest(topic, name, record_format(name, registry), batches, timezone, cleanup_policy)
    typer.echo(sql_text(suggestion) if sql else declaration_text(suggestion), nl=False)
    typer.echo(f"note: {topic} seems to have {suggestion.kind.description}, as {name}", err=True)
    for note in (*suggestion.view.list_notes(), *suggestion.notes):
        if not sql or note != CHANGES_NOTE:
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


def _wrap_in_python(sql: str) -> str:
    escaped = sql.replace("\\", "\\\\").replace('""', '"\\"')
    return f'from fluvial import Declaration\n\nDECLARATION = Declaration.from_sql("""\n{escaped}""")\n'


def _format_statements(table: "SqlTable", name: str, view: "FirstView") -> str:
    """Return a table, and a view whose name begins with ``name``."""
    from fluvial.producers.inference.view_text import format_view
    from fluvial.producers.table_text import format_table

    return f"{format_table(table)}\n{format_view(view, name, table.name)}"


def declaration_text(suggestion: "Suggestion") -> str:
    """Return a Python file that declares a suggestion, and one pipeline."""
    topic, source, view = suggestion.topic, suggestion.topic.source, suggestion.view
    assert source is not None
    table = _table_name(suggestion)
    paths = [f"            {_literal(name)}: {_literal(path)}," for name, path in source.fields.items()]
    aggregates = {"count": "Count()", **(_format_aggregates(view.measure) if view.measure else {})}
    window = _format_window(view)
    classes = {"Declaration", "External", "Pipeline", "Topic"}
    classes |= {call.partition("(")[0] for call in (window, *aggregates.values())}
    pipeline = f"PER_{view.grain.upper()}"
    warning = f"# {_describe_changes(suggestion)}"
    lines = [
        *(["from datetime import timedelta", ""] if "timedelta" in window else []),
        f"from fluvial import {', '.join(sorted(classes))}",
        "",
        "SCHEMA = {",
        '    "type": "record",',
        f'    "name": {_literal(topic.event)},',
        '    "fields": [',
        *(f"        {_literal(field)}," for field in suggestion.schema["fields"]),
        "    ],",
        "}",
        "EVENTS = Topic(",
        f"    {_literal(topic.name)},",
        f"    event={_literal(topic.event)},",
        f"    key={_literal(topic.key)},",
        f"    event_time={_literal(topic.event_time)},",
        *([f"    identity={_format_names(topic.identity)},"] if topic.identity else []),
        *([] if topic.identity_has_time else ["    identity_has_time=False,"]),
        "    source=External(",
        f"        {_literal(source.topic)},",
        f"        format={_literal(source.format)},",
        *(["        fields={", *paths, "        },"] if paths else []),
        *([f"        time_zone={_literal(source.time_zone)},"] if source.time_zone else []),
        *([f"        time_unit={_literal(source.time_unit)},"] if source.time_unit != "auto" else []),
        *([f"        logical_types={_literal(source.logical_types)},"] if source.logical_types else []),
        "    ),",
        ")",
        *([warning] if suggestion.kind.has_changes else []),
        f"{pipeline} = Pipeline(",
        "    source=EVENTS,",
        f"    key={_format_names(view.groups)},",
        f"    window={window},",
        "    aggregates={" + ", ".join(f'"{name}": {call}' for name, call in aggregates.items()) + "},",
        f'    table="{table}_{view.grain}",',
        ")",
        f"DECLARATION = Declaration({pipeline}, schemas=SCHEMA)",
    ]
    return "\n".join(lines) + "\n"


def _format_aggregates(measure: "Measure") -> dict[str, str]:
    """Return the aggregates of a pipeline by the names of their columns."""
    from fluvial.producers.inference.measures import MeasureKind

    classes = {
        MeasureKind.LEVEL: {"mean": "Mean"},
        MeasureKind.AMOUNT: {"total": "Sum"},
        MeasureKind.CUMULATIVE: {"increase": "Increase"},
        MeasureKind.UNCLEAR: {"min": "Min", "max": "Max"},
    }
    return {column: f"{name}({_literal(measure.name)})" for column, name in classes[measure.kind].items()}


def _format_window(view: "FirstView") -> str:
    if not view.has_calendar_grain:
        return f"Tumbling(timedelta({view.grain}s=1))"
    # A calendar cannot have a fixed offset.
    zone = view.zone if view.zone and view.zone[0] not in "+-" else "UTC"
    return f"Calendar({_literal(view.grain)}, {_literal(zone)})"


def _format_names(names: Sequence[Any]) -> str:
    return _literal(names[0]) if len(names) == 1 else f"({', '.join(map(_literal, names))})"


def _table_name(suggestion: "Suggestion") -> str:
    assert suggestion.topic.source is not None
    return _as_name(suggestion.topic.source.topic)


def _as_name(text: str) -> str:
    from fluvial.producers.files.column_names import remove_accents

    return re.sub(r"\W", "_", remove_accents(text), flags=re.ASCII).lower().lstrip("_0123456789")[:40] or "events"


def _describe_changes(suggestion: "Suggestion") -> str:
    return f"The topic has {suggestion.kind.description}: each change is an event, so sums count a row repeatedly."


def _literal(value: Any) -> str:
    """Return plain data as Python, with double quotes."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_literal(name)}: {_literal(inner)}" for name, inner in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_literal, value))}]"
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)
