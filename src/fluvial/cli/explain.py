"""``fluvial explain``: prints the declared tables with their topics, and the plans of the views.

Everything is first described as plain dicts, which are printed as JSON or formatted as text. This module describes the topics and
tables, and `explain_views` the views, saved queries and macros. "Notices" are warnings about the declarations.
"""

import json
from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluvial.base.formats.durations import format_duration
from fluvial.base.output.text_tables import aligned_lines
from fluvial.cli.notices import print_notices
from fluvial.cli.options import TextOrJsonOption

if TYPE_CHECKING:
    from fluvial.stream_apps.declare.topics import Topic
    from fluvial.stream_apps.plan.graph import Catalog


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(explain)


def explain(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="names",
            help="Only these tables or views, and their sources. Files replace worker.declarations. "
            "[default: all that are declared]",
        ),
    ] = None,
    output: TextOrJsonOption = "text",
    analyze: Annotated[
        bool,
        typer.Option("--analyze", help="Add the CPU time, changed rows and state size of each step of a running view."),
    ] = False,
) -> None:
    """Check the declarations and show what follows from them.

    Prints each event topic with its record key and its table. Then each view follows, with its steps, what a change costs,
    and a CQL statement that reads it. A view that you name is also printed as SQL, even if it is declared in Python. Only
    --analyze needs a server: Kafka.

    Example: fluvial explain building_day

    Example: fluvial explain views.sql
    """

    from fluvial.cli.explain_views import analyze_views, describe_saved, describe_view, format_saved, format_view
    from fluvial.settings import merge_settings
    from fluvial.stream_apps.plan.applied_loading import read_proposed_declarations
    from fluvial.stream_apps.plan.loading import plan_declarations

    files = [name for name in arguments or () if name.lower().endswith((".sql", ".py"))]
    requested = [name for name in arguments or () if name not in files]
    settings = merge_settings({"worker.declarations": ",".join(files) or None})
    catalog = plan_declarations(settings, read_proposed_declarations(settings))
    saved = describe_saved(catalog, requested)
    saved_names = {*catalog.saved_views, *catalog.macros} - {
        name.lower() for name in (*catalog.results, *catalog.tables)
    }
    names = ",".join(name for name in requested if name.lower() not in saved_names)
    graph = []
    described = []
    if names or not requested:
        catalog.check_names(names)
        graph = describe_graph(catalog, [table.topic for table in catalog.select_tables(names)])
        keyspace = settings.cassandra.keyspace
        views = catalog.select_views(names)
        if analyze:
            described = analyze_views(views, settings)
        else:
            described = [describe_view(view, settings.worker, keyspace) for view in views]
        described = [view | {"sql": find_statement(catalog, view["view"])} for view in described]
    if output == "json":
        typer.echo(json.dumps([*graph, *described, *saved], indent=2))
    else:
        view_sections = [[*format_view(view), *(("", view["sql"]) if requested else ())] for view in described]
        sections = [*map(_topic_lines, graph), *view_sections, *map(format_saved, saved)]
        typer.echo("\n\n".join(map("\n".join, sections)))
    notices = catalog.select_notices([name.strip() for name in names.split(",")]) if requested else catalog.notices
    shown = tuple(f"view {view['view']} {warning}" for view in described for warning in view["table_warnings"])
    print_notices(notice for notice in notices if not notice.endswith(shown))


def find_statement(catalog: "Catalog", name: str) -> str:
    """Return the statement that creates a view, as it is written or as Python declarations are translated."""
    from fluvial.stream_apps.declare.sql.definitions import Location
    from fluvial.stream_apps.declare.sql.tokens import Cursor, replace_backticks

    declaration, view = next((one, view) for one in catalog.declarations for view in one.views if view.name == name)
    if declaration.sql is not None:
        cursor = Cursor(replace_backticks("\n".join(declaration.sql.lines)), Location(declaration.sql.file))
        while not cursor.is_at_end:
            tokens = cursor.take_until(";")
            cursor.accept(";")
            if any(token.location == view.location for token in tokens):
                return f"{cursor.text_of(tokens)};"
    return f"CREATE MATERIALIZED VIEW {name} AS\n{view.select};"


def describe_graph(catalog: "Catalog", table_topics: Collection[str]) -> list[dict[str, Any]]:
    """Return a dict for each of ``table_topics``, with its record key, its event time, its tables and its source."""
    return [
        {
            "topic": name,
            "event": topic.event,
            "record_key": topic.key,
            "event_time": topic.event_time,
            **_describe_table_keys(catalog, name),
            "stored_tables": _describe_stored_tables(catalog, name),
            "source": topic.source and _describe_source(catalog, topic),
        }
        for name, topic in catalog.event_topics.items()
        if name in table_topics
    ]


def _describe_table_keys(catalog: "Catalog", topic: str) -> dict[str, Any]:
    """Return the keys of a SQL table. They may have any columns, while its `Topic` only names a key of one text or integer."""
    from fluvial.base.formats.avro.sql_types import SQL_TABLE

    if (rules := catalog.schema_of(topic).get(SQL_TABLE)) is None:
        return {}
    key = ", ".join(rules["record_key"])
    return {
        "record_key": f"({key})" if len(rules["record_key"]) > 1 else key,
        "primary_key": rules["primary_key"],
        "time": next((table.time for table in catalog.tables.values() if table.topic == topic), None),
    }


def _describe_stored_tables(catalog: "Catalog", topic: str) -> list[dict[str, Any]]:
    return [
        {
            "table": name,
            "columns": [column.name for column in table.columns],
            "views": [view.name for view in catalog.views if name in view.tables],
            "retention_ms": table.retention_ms or None,
        }
        for name, table in catalog.tables.items()
        if table.topic == topic
    ]


def _describe_source(catalog: "Catalog", topic: "Topic") -> dict[str, Any]:
    from fluvial.producers.external.fields import FieldMapping
    from fluvial.stream_apps.plan.copy_names import letter_topic

    assert topic.source is not None
    mapping = FieldMapping(topic, catalog.schema_of(topic.name))
    return {
        "topic": topic.source.topic,
        "format": topic.source.format,
        "fields": [mapping.describe(field.name) for field in mapping.fields],
        "where": dict(topic.source.where),
        "explode": topic.source.explode,
        "dead_letter_topic": letter_topic(topic.name),
    }


def _topic_lines(topic: dict[str, Any]) -> list[str]:
    primary_key = ", ".join(topic.get("primary_key", ()))
    key = topic["record_key"] or "none"
    # No time decides anything in a changing table.
    time = topic.get("time", topic["event_time"]) or "none"
    kind = f"a changing table with primary key ({primary_key})" if primary_key else f"time {time}"
    head = f"topic {topic['topic']}: {topic['event']}, record key {key}, {kind}"
    lines = [head, *(_source_lines(topic["source"]) if topic["source"] else ())]
    for table in topic["stored_tables"]:
        is_last = table is topic["stored_tables"][-1]
        views = ", ".join(table["views"]) or "no view"
        lifetime = format_duration(table["retention_ms"]) if table["retention_ms"] else "ever"
        lines.append(
            f"{'└─' if is_last else '├─'} table {table['table']}: all columns are stored for {lifetime}, read by {views}"
        )
    return lines


def _source_lines(source: dict[str, Any]) -> list[str]:
    facts = {
        "copy of": f"{source['topic']}, {source['format']}",
        "where": ", ".join(f"{path} = {value!r}" for path, value in source["where"].items()),
        "explode": source["explode"],
        "fields": ", ".join(source["fields"]),
        "dead letters": source["dead_letter_topic"],
    }
    return [f"│  {line}" for line in aligned_lines([(name, text) for name, text in facts.items() if text])]
