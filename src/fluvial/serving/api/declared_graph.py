"""Builds the dataflow graph for ``GET /v1/declaration``, which the web page draws.

Its nodes are external topics, the topics of tables, views and alert rules, and its edges show what reads what. Internal topics
that only pass records on, such as the shuffle topic, are left out. The node of a view lists the steps of its plan.
"""

from collections.abc import Iterator, Mapping, Sequence

from fluvial.serving.api.graph_nodes import GraphInput, GraphNode, PlanStep
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.costs import describe_node, estimate_costs, name_strategy
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView


def describe_graph(catalog: Catalog, views: Sequence[PlannedView], tables: Sequence[SqlTable]) -> list[GraphNode]:
    """Return the nodes of some of a catalog's views and tables, of their external sources, and of their alert rules."""
    nodes = {node.id: node for table in tables for node in _nodes_of_table(table, catalog)}
    result_topics = {view.name: view.result_topic for view in views}
    nodes |= {view.result_topic: _describe_view(view, result_topics) for view in views}
    rules = [
        GraphNode(
            id=f"rule:{view.declared.rule_name}",
            kind="rule",
            name=view.declared.rule_name,
            details="an alert for each row",
            inputs=[GraphInput(node=view.result_topic)],
        )
        for view in views
        if view.declared.alert
    ]
    return [*nodes.values(), *rules]


def _nodes_of_table(table: SqlTable, catalog: Catalog) -> Iterator[GraphNode]:
    inputs = []
    if source := catalog.event_topics[table.topic].source:
        theirs = source.topic
        inputs.append(GraphInput(node=f"external:{theirs}"))
        yield GraphNode(
            id=inputs[0].node, kind="external", name=theirs, details=source.format, topic=theirs, reads=[theirs]
        )
    if table.primary_key:
        details = f"primary key {', '.join(table.primary_key)}"
    else:
        details = f"events by {', '.join(filter(None, (table.key, table.time)))}".removesuffix(" by ")
    yield GraphNode(
        id=table.topic,
        kind="topic",
        name=table.topic.removeprefix(catalog.kafka.topic_prefix),
        details=details,
        inputs=inputs,
        topic=table.topic,
        reads=[table.topic],
        table=table.name,
    )


def _list_inputs(reader: View, view: PlannedView, result_topics: Mapping[str, str]) -> Iterator[str]:
    """Yield the ids of the graph nodes that ``reader`` selects from. ``reader`` is ``view`` or a view that it depends on.

    An input without a node, such as a view that is not materialized, is replaced by its own inputs.
    """
    from fluvial.stream_apps.plan.views.references import find_references  # loads DuckDB

    tables = {name.lower(): table for name, table in view.tables.items()}
    upstream = {other.name.lower(): other for other in view.upstream}
    for name in dict.fromkeys(reference.name.lower() for reference in find_references(reader)):
        if name in tables:
            yield tables[name].topic
        elif upstream[name].name in result_topics:
            yield result_topics[upstream[name].name]
        else:
            yield from _list_inputs(upstream[name], view, result_topics)


def _describe_view(view: PlannedView, result_topics: Mapping[str, str]) -> GraphNode:
    topics = dict.fromkeys(_list_inputs(view.declared, view, result_topics))
    key = ", ".join(filter(None, (*view.layout.key, view.layout.time)))
    return GraphNode(
        id=view.result_topic,
        kind="view",
        name=view.name,
        details=f"by {key}" if key else "without a key",
        inputs=[GraphInput(node=topic, is_repartitioned=SHUFFLE in view.topics) for topic in topics],
        topic=view.result_topic,
        # The topics of both the present and the first version of the plan: which is deployed can change while the page is open.
        reads=list(dict.fromkeys([*view.topics.values(), *as_first_plan(view).topics.values()])),
        sql=view.declared.text,
        steps=[
            PlanStep(
                description=describe_node(view, node),
                inputs=[view.nodes.index(one) + 1 for one in node.inputs],
                strategy=name_strategy(node),
                costs=[cost.work for cost in estimate_costs(view, node)],
            )
            for node in view.nodes
        ],
    )
