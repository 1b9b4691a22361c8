"""``fluvial explain``: the graph of topics, pipelines and tables."""

import json
from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluvial.base.formats.durations import format_duration
from fluvial.base.output.text_tables import aligned_lines
from fluvial.cli.engine import CommandsFacet
from fluvial.cli.notices import print_notices
from fluvial.cli.options import TextOrJsonOption

if TYPE_CHECKING:
    from fluvial.stream_apps.declare.topics import Topic
    from fluvial.stream_apps.plan.graph import Catalog
    from fluvial.stream_apps.plan.outlines import PipelineOutline


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command()(explain)


def explain(
    pipelines: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="names",
            help="Only these tables, views or pipelines, and their sources. Files replace worker.declarations. "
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

    Prints each event topic with its record key, and below it the pipelines that read it: their repartitions, windows and
    Cassandra tables. Then each view follows, with its steps, what a change costs, and a CQL statement that reads it. Only
    --analyze needs a server: Kafka.

    Example: fluvial explain building_day

    Example: fluvial explain views.sql
    """

    from fluvial.cli.explain_saved import describe_saved, format_saved
    from fluvial.cli.explain_views import analyze_views, describe_view, format_view
    from fluvial.settings import merge_settings
    from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog
    from fluvial.stream_apps.plan.loading import try_user_code

    files = [name for name in pipelines or () if name.lower().endswith((".sql", ".py"))]
    pipelines = [name for name in pipelines or () if name not in files]
    settings = merge_settings({"worker.declarations": ",".join(files) or None})
    catalog = load_proposed_catalog(settings)
    try_user_code(catalog)
    saved = describe_saved(catalog, pipelines)
    saved_names = {*catalog.saved_views, *catalog.macros} - {
        name.lower() for name in (*catalog.results, *catalog.tables)
    }
    names = ",".join(name for name in pipelines if name.lower() not in saved_names)
    graph = []
    described = []
    if names or not pipelines:
        graph = describe_graph(catalog, catalog.select(names), [table.topic for table in catalog.select_tables(names)])
        keyspace = settings.cassandra.keyspace
        views = catalog.select_views(names)
        if analyze:
            described = analyze_views(views, settings)
        else:
            described = [describe_view(view, settings.worker, keyspace) for view in views]
    if output == "json":
        typer.echo(json.dumps([*graph, *described, *saved], indent=2))
    else:
        sections = [*map(_topic_lines, graph), *map(format_view, described), *map(format_saved, saved)]
        typer.echo("\n\n".join(map("\n".join, sections)))
    notices = catalog.select_notices([name.strip() for name in names.split(",")]) if pipelines else catalog.notices
    shown = tuple(f"view {view['view']} {warning}" for view in described for warning in view["table_warnings"])
    print_notices(notice for notice in notices if not notice.endswith(shown))


def describe_graph(
    catalog: "Catalog", pipelines: "tuple[PipelineOutline, ...]", table_topics: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Return ``table_topics`` and the event topics that the pipelines read, each with a tree of its readers, as plain values."""

    readers = partial(catalog.load_facet(CommandsFacet).describe_readers, catalog, pipelines)
    return [
        {
            "topic": name,
            "event": topic.event,
            "record_key": topic.key,
            "event_time": topic.event_time,
            **_describe_table_keys(catalog, name),
            "stored_tables": _describe_stored_tables(catalog, name),
            "source": topic.source and _describe_source(catalog, topic),
            "readers": readers(name),
        }
        for name, topic in catalog.event_topics.items()
        if readers(name) or name in table_topics
    ]


def _describe_table_keys(catalog: "Catalog", topic: str) -> dict[str, Any]:
    """A `Topic` only names a key of one text or integer, but that of a SQL table may have any columns."""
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
        is_last = table is topic["stored_tables"][-1] and not topic["readers"]
        views = ", ".join(table["views"]) or "no view"
        lifetime = format_duration(table["retention_ms"]) if table["retention_ms"] else "ever"
        lines.append(
            f"{'└─' if is_last else '├─'} table {table['table']}: all columns are stored for {lifetime}, read by {views}"
        )
    return [*lines, *(CommandsFacet.load().format_readers(topic["readers"]) if topic["readers"] else ())]


def _source_lines(source: dict[str, Any]) -> list[str]:
    facts = {
        "copy of": f"{source['topic']}, {source['format']}",
        "where": ", ".join(f"{path} = {value!r}" for path, value in source["where"].items()),
        "explode": source["explode"],
        "fields": ", ".join(source["fields"]),
        "dead letters": source["dead_letter_topic"],
    }
    return [f"│  {line}" for line in aligned_lines([(name, text) for name, text in facts.items() if text])]
