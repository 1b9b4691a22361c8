"""Resolves the names that views read: tables, other views, and the built-in topics.

`ViewResolver` follows these names recursively, refuses cycles and unknown names, and has DuckDB bind each query. ``graph`` is the
unfinished catalog. A built-in topic only becomes a table of the catalog once a view reads it.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NoReturn

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View
from fluvial.stream_apps.declare.sql.options import suggest_name
from fluvial.stream_apps.declare.topic_tables import sql_name, topic_table
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.binding import bind_view
from fluvial.stream_apps.plan.views.complexity import naming_reader
from fluvial.stream_apps.plan.views.references import Reference, find_references
from fluvial.stream_apps.plan.views.refusals import IMPORT_HINT
from fluvial.stream_apps.plan.views.refused_views import ViewCycleError

_FILE = re.compile(r"/|\.(csv|tsv|parquet|\w*json\w*|gz|xlsx|\w*db)$")


@dataclass(frozen=True, slots=True)
class ResolvedView:
    """A valid view, and all that it reads, also indirectly. Each of ``upstream`` follows those that it reads itself."""

    view: View
    tables: tuple[SqlTable, ...]
    upstream: tuple[View, ...]


def refuse_cycle(reference: Reference, readers: Sequence[str], name: str) -> NoReturn:
    """Raise a `ViewCycleError` for a reference to ``name``. That is among ``readers``, each of which reads the next."""
    cycle = " reads ".join([*readers[readers.index(name) :], name])
    hint = "read a table, or use WITH RECURSIVE in one view"
    raise ViewCycleError.at(reference.location, f"a cycle of views: {cycle}", hint) from None


def list_source_columns(graph: GraphDraft) -> dict[str, list[str]]:
    """Return the columns of all that views can read besides each other, by name. All names are in lower case."""
    schemas = {topic.name: load_schema(topic.event) for topic in SHIPPED_TOPICS}
    schemas |= {topic.removeprefix(graph.kafka.topic_prefix): graph.schemas[topic] for topic in graph.event_topics}
    columns = {sql_name(name): [one["name"] for one in schema["fields"]] for name, schema in schemas.items()}
    columns |= {name: [column.name for column in table.columns] for name, table in graph.tables.items()}
    return {name.lower(): [column.lower() for column in own] for name, own in columns.items()}


class ViewResolver:
    """Checks views that have passed the `ComplexityChecker`, in any order.

    The topics that they read become tables of the graph. Names are compared in lower case.
    """

    def __init__(self, graph: GraphDraft, views: Sequence[View]) -> None:
        self._graph = graph
        self._declared: dict[str, SqlTable | View] = {one.name.lower(): one for one in graph.tables.values()}
        self._declared |= {view.name.lower(): view for view in views}
        self._topics = {graph.kafka.topic(topic.name): topic for topic in SHIPPED_TOPICS} | graph.event_topics
        self._resolved: dict[str, ResolvedView] = {}

    def resolve(self, view: View, readers: tuple[str, ...] = ()) -> ResolvedView:
        """Check a view, after those that it reads. ``readers`` is the chain of views being resolved that leads to it.

        Raises:
            PipelineError: one of them is invalid.
        """
        if view.name in self._resolved:
            return self._resolved[view.name]
        readers = (*readers, view.name)
        tables: dict[str, SqlTable] = {}
        upstream: dict[str, View] = {}
        for reference in find_references(view.former):  # unlike `select`, it has no copies of other views
            source = self.find(reference)
            if isinstance(source, SqlTable):
                tables[source.name] = source
                continue
            if source.name in readers:
                refuse_cycle(reference, readers, source.name)
            with naming_reader(view, source):
                other = self.resolve(source, readers)
            tables |= {table.name: table for table in other.tables}
            upstream |= {one.name: one for one in (*other.upstream, other.view)}
        view = replace(view, functions=tuple(self._graph.functions.values()))
        bound = bind_view(view, list(tables.values()), list(upstream.values()))
        self._resolved[view.name] = ResolvedView(bound, tuple(tables.values()), tuple(upstream.values()))
        return self._resolved[view.name]

    def find(self, reference: Reference) -> SqlTable | View:
        """Return what a name means, or raise a `PipelineError`."""
        name = reference.name.lower()
        if len(reference.path) > 1:
            self._refuse_unknown(reference)
        if name in self._declared:
            return self._declared[name]
        topics = [topic for topic in self._topics if self._table_name(topic).lower() == sql_name(name)]
        if not topics:
            self._refuse_unknown(reference)
        if len(topics) > 1:
            reference.location.refuse(f"{name} stands for the topics {' and '.join(topics)}", "rename one")
        table = self._add_topic(topics[0], reference)
        if table.name.lower() == name:
            return table
        return View(name, f"FROM {quote_name(table.name)}", location=reference.location)

    def _table_name(self, topic: str) -> str:
        return sql_name(topic.removeprefix(self._graph.kafka.topic_prefix))

    def _add_topic(self, topic: str, reference: Reference) -> SqlTable:
        graph = self._graph
        for table in graph.tables.values():
            if table.topic == topic:
                return table
        name = self._table_name(topic)
        if name.lower() in self._declared:
            reference.location.refuse(f"topic {topic} is {name} in SQL, but that name is taken", "rename one")
        if topic not in graph.event_topics:
            graph.event_topics[topic] = replace(self._topics[topic], name=topic)
            graph.schemas[topic] = load_schema(self._topics[topic].event)
        graph.tables[name] = topic_table(name, graph.event_topics[topic], graph.schemas[topic])
        return graph.tables[name]

    def _refuse_unknown(self, reference: Reference) -> NoReturn:
        if _FILE.search(reference.name.lower()):
            reference.location.refuse(f"a view cannot read the file {reference.name}", IMPORT_HINT)
        names = [*(one.name for one in self._declared.values()), *map(self._table_name, self._topics)]
        reference.location.refuse(f"no table or view {reference.name} is declared", suggest_name(reference.name, names))
