"""Finds all pipelines of some declarations, and the topics and tables that they read.

A pipeline's source is a table of SQL, a `Topic`, or another pipeline, its "upstream". A topic can be declared several times, by
different pipelines. `Sources` merges these declarations, here called "statements", finds the Avro schema, and derives the topic's
table.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fluvial.errors import PipelineError, SchemaError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.event_schemas import check_topic, find_schema
from fluvial.stream_apps.declare.pipelines.joins import Join
from fluvial.stream_apps.declare.pipelines.pipeline import Pipeline
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.declare.topic_tables import name_topic_table, topic_table
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS, Topic, inherit_identity

_AS_VIEW = "pipelines read events: write it as a view"


class Sources:
    """What pipelines can read.

    Attributes:
        pipelines: all pipelines by name, even if one is only the source of another.
        topics: the topics that pipelines read, apart from the topics of SQL's tables, by name.
        schemas: the Avro schemas of these, by topic.
    """

    def __init__(self, declarations: Sequence[Declaration]) -> None:
        self._declarations = declarations
        self.pipelines: dict[str, Pipeline] = {}
        self._directories: dict[str, Path] = {}
        for declaration in declarations:
            for pipeline in declaration.pipelines:
                if pipeline.name in self.pipelines:
                    raise PipelineError(f"two pipelines are named {pipeline.name}", hint="rename one")
                self._add(pipeline, declaration.schema_dir)
        for pipeline in list(self.pipelines.values()):
            self._add_upstream(pipeline)
        self._sql_tables = {table.name: table for declaration in declarations for table in declaration.tables}
        self.views = {view.name: view for declaration in declarations for view in declaration.views}
        self.topics: dict[str, Topic] = {}
        self.schemas: dict[str, dict[str, Any]] = {}

    def _add(self, pipeline: Pipeline, directory: Path) -> None:
        self.pipelines[pipeline.name] = pipeline
        self._directories[pipeline.name] = directory

    def _add_upstream(self, pipeline: Pipeline) -> None:
        source = pipeline.source
        if not isinstance(source, Pipeline):
            return
        # A module that is both imported and loaded as a file has other objects for equal functions, so they are not compared.
        listed = self.pipelines.get(source.name)
        if listed is None:
            self._add(source, self._directories[pipeline.name])
            self._add_upstream(source)
        elif (listed.key, listed.window, [*listed.named_aggregates]) != (
            source.key,
            source.window,
            [*source.named_aggregates],
        ):
            raise PipelineError(f"two pipelines are named {source.name}", hint="rename one")

    def find_upstream(self, pipeline: Pipeline) -> Pipeline | None:
        """Return the pipeline whose rows ``pipeline`` reads; None if it reads events."""
        source = pipeline.source
        topic = source.result_topic if isinstance(source, Pipeline) else source
        return next((other for other in self.pipelines.values() if other.result_topic == topic), None)

    def find_table(self, reader: Pipeline, source: str | Topic) -> SqlTable:
        """Return the table of events for ``source``, which is the source of the pipeline ``reader`` or one side of its join."""
        name = source if isinstance(source, str) else source.name
        if table := self._sql_tables.get(name):
            if table.primary_key:
                reader.refuse(f"it cannot read the changing table {name}", _AS_VIEW)
            if table.time is None:
                reader.refuse(f"it cannot read table {name}, which has no time", "give the table the option time")
            return table
        if isinstance(source, str) and not reader.event and name.removeprefix("fluvial.") in self.views:
            reader.refuse(f"it cannot read view {name.removeprefix('fluvial.')}", _AS_VIEW)
        return self.find_topic_table(name)

    def find_topic_table(self, name: str) -> SqlTable:
        """Return the table of a topic, and add the topic to ``topics``."""
        if name not in self.topics:
            topic, directory = self._combine_statements(name)
            self.schemas[name] = find_schema(topic.event, self._declarations, directory)
            check_topic(topic, self.schemas[name])
            self.topics[name] = topic
        table_name = name_topic_table(name, [*self.pipelines, *self.views])
        return topic_table(table_name, self.topics[name], self.schemas[name])

    def _list_statements(self, name: str) -> Iterator[tuple[Topic, Path]]:
        for declaration in self._declarations:
            yield from ((topic, declaration.schema_dir) for topic in declaration.topics if topic.name == name)
        for pipeline in self.pipelines.values():
            source = pipeline.source
            sides = (source.left, source.right) if isinstance(source, Join) else (source,)
            directory = self._directories[pipeline.name]
            yield from ((side, directory) for side in sides if isinstance(side, Topic) and side.name == name)

    def _combine_statements(self, name: str) -> tuple[Topic, Path | None]:
        """Return the one declaration of a topic, and the directory of its schema.

        Without a `Topic`, it is a built-in topic, or is derived from the pipelines that name it and its ``event``.
        """
        if statements := list(self._list_statements(name)):
            return _merge_topics([inherit_identity(topic) for topic, _ in statements]), statements[0][1]
        readers = [one for one in self.pipelines.values() if one.source == name and one.event]
        for topic in SHIPPED_TOPICS:
            if topic.name == name and all(reader.event == topic.event for reader in readers):
                return topic, None
        if not readers:
            known = ", ".join([*self._sql_tables, *(topic.name for topic in SHIPPED_TOPICS)])
            raise SchemaError(
                f"no Topic declares the events of {name}",
                hint=f'use source=Topic("{name}", event=…, key=…), another Pipeline, or one of {known}',
            )
        first = readers[0]
        directory = self._directories[first.name]
        fields = {field["name"] for field in find_schema(first.event, self._declarations, directory)["fields"]}
        candidates = [field for field in first.key if field in fields and field != first.explode]
        shared = [field for field in candidates if all(field in reader.key for reader in readers)]
        return Topic(
            name, first.event, next(iter(shared or candidates), None), first.event_time or "event_time"
        ), directory


def _merge_topics(statements: Sequence[Topic]) -> Topic:
    """Merge the declarations of one topic, or raise a `PipelineError` if they contradict each other.

    Any of them can add an external source or a retention, or say with ``key=None`` that producers do not keep to the key.
    """
    merged = replace(
        statements[0],
        source=next((topic.source for topic in statements if topic.source), None),
        retention=next((topic.retention for topic in statements if topic.retention), 0),
        key=statements[0].key if all(topic.key for topic in statements) else None,
    )
    for topic in statements:
        for part in ("event", "event_time", "identity", "identity_has_time", "key", "source", "retention"):
            stated = getattr(topic, part)
            chosen = getattr(merged, part)
            if stated != chosen and (part not in ("key", "source", "retention") or (stated and chosen)):
                raise PipelineError(
                    f"topic {topic.name} is declared with {part}={chosen!r} and {part}={stated!r}",
                    hint="declare one Topic, and use it in all pipelines",
                )
    return merged
