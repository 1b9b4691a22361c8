"""Give each table that is declared in SQL its topic, so that pipelines can read it by name. Check the names of views too.

Input:  CREATE TABLE readings …, with the topic prefix "team-"
Output: graph.tables["readings"], and "team-readings" in graph.event_topics and graph.schemas
"""

from dataclasses import replace

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View, check_topic_name
from fluvial.stream_apps.declare.sql.problems import Problems
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic

_SYSTEM_TABLES = ("alerts", "replays", "schema_migrations", "series", "series_catalogue", "store_marks")


def collect_tables(graph: GraphDraft) -> None:
    """Fill ``tables``, and add their topics and schemas."""
    tables = [table for declaration in graph.declarations for table in declaration.tables]
    views = [view for declaration in graph.declarations for view in declaration.views]
    _check_names(graph, [*tables, *views])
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


def _check_names(graph: GraphDraft, statements: list[SqlTable | View]) -> None:
    owners = graph.describe_reserved_names()
    problems = Problems()
    for statement in statements:
        with problems.collect():
            _claim_name(statement, owners)
    problems.raise_all()


def _claim_name(statement: SqlTable | View, owners: dict[str, str]) -> None:
    check_topic_name(statement.name, statement.location)
    if isinstance(statement, View) and statement.name.lower() in _SYSTEM_TABLES:
        statement.location.refuse(f"{statement.name} is a table of fluvial itself", "rename the view")
    if owner := owners.get(statement.name.lower()):
        shipped = "; worker.shipped = false removes the shipped pipelines" if owner == "a pipeline" else ""
        statement.location.refuse(f"{statement.name} is also the name of {owner}", f"rename one{shipped}")
    kind = "view" if isinstance(statement, View) else "table"
    owners[statement.name.lower()] = f"the {kind} at {statement.location}"
