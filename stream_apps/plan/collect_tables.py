"""The planner's first pass: gives each SQL table its topic, and each topic that Python declares its table.

Input:  CREATE TABLE readings …, with the topic prefix "team-"
Output: graph.tables["readings"], and "team-readings" in graph.event_topics and graph.schemas

The pass also checks that the names of all tables and views are valid and unique. ``graph`` is the unfinished catalog.
"""

from dataclasses import replace
from typing import Any

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.event_schemas import check_topic, find_schema
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View, check_topic_name
from fluvial.stream_apps.declare.sql.problems import Problems
from fluvial.stream_apps.declare.topic_tables import name_topic_table, topic_table
from fluvial.stream_apps.declare.topics import Topic, inherit_identity
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic

_SYSTEM_TABLES = ("alerts", "replays", "schema_migrations", "series", "series_catalogue", "store_marks")


def collect_tables(graph: GraphDraft) -> None:
    """Add all tables to the draft, with their topics and Avro schemas. Raises `PipelineError` or `SchemaError`."""
    tables = [table for declaration in graph.declarations for table in declaration.tables]
    views = [view for declaration in graph.declarations for view in declaration.views]
    _check_names([*tables, *views])
    for declared in tables:
        table = graph.tables[declared.name] = replace(declared, topic=graph.kafka.topic(declared.topic))
        if table.source and table.source.topic == table.topic:
            table.location.refuse(
                f"table {table.name} would be copied into the topic that it is read from",
                f"a table has a topic of its own name: call it {table.name}_copy, or set kafka.topic_prefix",
            )
        graph.add_notices([table.name], map(str, table.warnings))
        graph.schemas[table.topic] = table_schema(table)
        try:
            graph.event_topics[table.topic] = table_topic(table)
        except PipelineError as error:
            table.location.refuse(error.message, error.hint)
    for declaration in graph.declarations:
        for topic in declaration.topics:
            schema = find_schema(topic.event, graph.declarations, declaration.schema_dir)
            _add_topic(graph, topic, schema, name_topic_table(topic.name, (view.name for view in views)))


def _add_topic(graph: GraphDraft, declared: Topic, schema: dict[str, Any], name: str) -> None:
    topic = replace(inherit_identity(declared), name=graph.kafka.topic(declared.name))
    check_topic(topic, schema)
    if topic.source and topic.source.topic == topic.name:
        hint = f'name the Topic for the copy, such as "app.{topic.name}"'
        raise PipelineError(f"topic {topic.name} is its own source", hint=hint)
    if graph.event_topics.get(topic.name) != topic and name.lower() in map(str.lower, graph.tables):
        raise PipelineError(
            f"topic {declared.name} is {name} in SQL, but that name is taken", hint="declare it once, or rename one"
        )
    graph.event_topics[topic.name] = topic
    graph.schemas[topic.name] = schema
    graph.tables[name] = topic_table(name, topic, schema)


def _check_names(statements: list[SqlTable | View]) -> None:
    owners: dict[str, str] = {}
    problems = Problems()
    # Shipped names come first, so that an error is located in a file that the user can change.
    for statement in sorted(statements, key=lambda one: "<shipped " not in str(one.location)):
        with problems.collect():
            _claim_name(statement, owners)
    problems.raise_all()


def _claim_name(statement: SqlTable | View, owners: dict[str, str]) -> None:
    """Refuse a reserved or repeated name. ``owners`` describes the statement that has each name so far, and is updated."""
    check_topic_name(statement.name, statement.location)
    if isinstance(statement, View) and statement.name.lower() in _SYSTEM_TABLES:
        statement.location.refuse(f"{statement.name} is a table of fluvial itself", "rename the view")
    if owner := owners.get(statement.name.lower()):
        shipped = "; worker.shipped = false removes the shipped views" if "<shipped " in owner else ""
        statement.location.refuse(f"{statement.name} is also the name of {owner}", f"rename one{shipped}")
    kind = "view" if isinstance(statement, View) else "table"
    owners[statement.name.lower()] = f"the {kind} at {statement.location}"
    if isinstance(statement, View) and statement.alert:
        if owner := owners.get(f"rule {statement.rule_name}"):
            statement.location.refuse(f"{statement.rule_name} is also the rule of {owner}", "rename one")
        owners[f"rule {statement.rule_name}"] = owners[statement.name.lower()]
