"""The catalog: all topics, schemas, tables and views of a deployment, as `fluvial.stream_apps.plan.planner` derives them.

Services and commands build a `Catalog` from the declarations, and ask it which topics exist, what workers run on each topic, and
which Cassandra tables hold the results. A catalog is not changed later: the ``with_…`` methods return copies.
"""

from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.division import PACK_SCHEMA, Division, is_task_topic, remove_division_number
from fluvial.errors import PipelineError, SchemaError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import Macro, SavedQuery, SqlTable
from fluvial.stream_apps.declare.sql.functions import MissingFunction
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, SOURCE_SUFFIX, Topic
from fluvial.stream_apps.declare.translating import translate_declarations
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.planner import run_passes
from fluvial.stream_apps.plan.plans import TopicPlan, plan_topics
from fluvial.stream_apps.plan.results import ResultTable
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan, list_shuffle_schemas
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHARED_SHUFFLE_TOPIC

Role = Literal["events", "rekeyed", "results", "alerts", "dead-letter"]

DEAD_LETTER = "fluvial.DeadLetter"


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A topic of the deployment, with its role and the Avro schema of its values.

    The role "rekeyed" stands for shuffle topics and task topics, which have repartitioned rows.
    """

    name: str
    role: Role
    schema: Mapping[str, Any]

    @property
    def subject(self) -> str:
        """The registry's subject of its values (Confluent's TopicNameStrategy)."""
        return f"{self.name}-value"


class Catalog:
    """The checked and planned declarations of one deployment. Topic names include the prefix from ``kafka``.

    Attributes:
        declarations: the given declarations, after Python pipelines have been translated into SQL.
        event_topics: the topics to which producers publish, by name.
        tables: what views can read, by name.
        views: the planned materialized views.
        saved_views, macros: the views without ``MATERIALIZED``, and the SQL macros, by their names in lower case.
        functions: the Python functions that SQL can call.
        notices: all warnings about the declarations.
        division: the division of keys among tasks, which decides the names of the task topics and of the shuffle topic.
        unapplied_files: for a catalog of the applied declarations, the local files that differ from these.

    Raises:
        PipelineError: the declarations contradict each other, or would give wrong rows.
        SchemaError: they do not match their Avro files.
    """

    def __init__(self, declarations: Sequence[Declaration], kafka: KafkaSettings | None = None) -> None:
        translated, notices = translate_declarations(declarations)
        self.declarations = tuple(translated)
        self.kafka = kafka or KafkaSettings()
        graph = GraphDraft(self.declarations, self.kafka)
        for name, own_notices in notices.items():
            graph.add_notices([name], own_notices)
        run_passes(graph)
        for topic in filter(is_task_topic, graph.schemas):
            raise PipelineError(
                f"topic {topic}: names that end in .fluvial-tasks.NUMBER are reserved for the task topics of tables",
                hint="choose another name; with source=External(…), it can be a copy of that topic",
            )
        self.event_topics: Mapping[str, Topic] = graph.event_topics
        self.tables: Mapping[str, SqlTable] = graph.tables
        self.views = tuple(graph.views.values())
        self.saved_views: Mapping[str, SavedQuery] = graph.saved_views
        self.macros: Mapping[str, Macro] = graph.macros
        self.functions = tuple(graph.functions.values())
        self.notices = tuple(graph.notices)
        self._notice_subjects = graph.notices
        self.division = Division()
        self.unapplied_files: tuple[str, ...] = ()
        self._schemas = graph.schemas
        self._newest: Catalog | None = None

    @property
    def newest(self) -> "Catalog":
        """The catalog with the present plan of each view, which new and rebuilt views get."""
        return self._newest or self

    @property
    def original(self) -> "Catalog":
        """The catalog with the first released plan of each view. Such a plan has a shuffle topic of its own."""
        return self._with_views(tuple(map(as_first_plan, self.newest.views)))

    def with_versions(self, digests: Mapping[str, str]) -> "Catalog":
        """Return the catalog with deployed plans, which ``digests`` names by view. Other views get their present plan."""
        views = (view.as_deployed([digests[view.name]]) if view.name in digests else view for view in self.newest.views)
        return self._with_views(tuple(views))

    def with_division(self, division: Division) -> "Catalog":
        """Return a catalog that uses the topics of a division. A catalog is loaded with division 0."""
        if division == self.division:
            return self
        catalog = self._copy()
        catalog.division = division
        catalog.tables = {name: replace(table, division=division) for name, table in self.tables.items()}
        catalog.views = tuple(view.with_division(division) for view in self.views)
        catalog._newest = self._newest and self._newest.with_division(division)
        catalog._schemas = dict(self._schemas)
        for view in catalog.newest.views:
            catalog._schemas |= list_shuffle_schemas(view)
        catalog._schemas |= {table.task_topic: self._schemas[table.topic] for table in catalog.tables.values()}
        return catalog

    def with_unapplied_files(self, names: tuple[str, ...]) -> "Catalog":
        """Return itself with other ``unapplied_files``."""
        catalog = self._copy() if names else self
        catalog.unapplied_files = names
        return catalog

    @property
    def unapplied_notice(self) -> str:
        """One line about the ``unapplied_files``, if there are any."""
        if not self.unapplied_files:
            return ""
        names = ", ".join(self.unapplied_files)
        return f"the changes in {names} are not applied, so services run without them; see `fluvial plan`"

    @cached_property
    def unavailable(self) -> Mapping[str, str]:
        """Why this process cannot run some views, by name: it lacks their applied Python code."""
        missing = {one.stored_name: one.problem for one in self.functions if isinstance(one, MissingFunction)}
        calling = self.views if missing else ()
        return {view.name: missing[name] for view in calling for name in view.stored_function_names if name in missing}

    @property
    def shuffle_topic(self) -> str:
        """The shuffle topic of all views. It only exists if one of them needs it."""
        return self.division.name_shuffle_topic(self.kafka.topic(SHARED_SHUFFLE_TOPIC))

    def _with_views(self, views: tuple[PlannedView, ...]) -> "Catalog":
        if views == self.views:
            return self
        catalog = self._copy()
        catalog.views = views
        catalog._newest = self.newest
        return catalog

    def _copy(self) -> "Catalog":
        catalog = copy(self)
        for name, attribute in vars(Catalog).items():
            if isinstance(attribute, cached_property):
                vars(catalog).pop(name, None)
        return catalog

    def check_names(self, names: str) -> None:
        """Check the names of tables and views, which are separated by commas. An empty text stands for all.

        Raises:
            PipelineError: a name is unknown.
        """
        known = sorted([*(view.name for view in self.views), *self.tables])
        for name in filter(None, map(str.strip, names.split(","))):
            if saved := self.saved_views.get(name.lower()):
                raise PipelineError(
                    f"{saved.name} is a saved query, which has no table and which no worker runs",
                    hint=f'name a materialized view, or read it with fluvial sql "FROM {saved.name}"',
                )
            if name not in known:
                raise PipelineError(f"unknown table or view {name!r}", hint=f"declared are: {', '.join(known)}")

    def select_views(self, names: str) -> tuple[PlannedView, ...]:
        """Return the views among some comma-separated names. An empty text selects all."""
        requested = {name.strip() for name in names.split(",")} - {""}
        return tuple(view for view in self.views if view.name in requested or not requested)

    def select_tables(self, names: str) -> tuple[SqlTable, ...]:
        """Return the tables among some comma-separated names, and those that the named views read. No name selects all."""
        requested = {name.strip() for name in names.split(",")} - {""}
        read_by_views = {name for view in self.select_views(names) for name in view.tables}
        return tuple(table for name, table in self.tables.items() if not requested or name in requested | read_by_views)

    def select_notices(self, names: Collection[str]) -> list[str]:
        """Return the warnings about some tables and views."""
        return [notice for notice, subjects in self._notice_subjects.items() if not subjects.isdisjoint(names)]

    def select_results(self, names: str = "") -> tuple[ResultTable, ...]:
        """Return the Cassandra tables of the views among some comma-separated names. Raises like `check_names`."""
        self.check_names(names)
        return tuple(self.results[view.name] for view in self.select_views(names))

    @cached_property
    def results(self) -> Mapping[str, ResultTable]:
        """The Cassandra table of each view, by name."""
        return {view.name: ResultTable(view) for view in self.views}

    @cached_property
    def alert_sources(self) -> Mapping[str, str]:
        """The name of each view that is an alert, by the rule name under which it publishes alerts."""
        return {view.declared.rule_name: view.name for view in self.views if view.declared.alert}

    def plans(self, names: str = "") -> dict[str, TopicPlan]:
        """Return how a worker that runs some tables and views processes each topic. Raises like `check_names`."""
        self.check_names(names)
        tables = [(table, self.event_topics[table.topic].event_time) for table in self.select_tables(names)]
        return plan_topics(tables, self.select_views(names))

    def external_topics(self, names: str = "") -> tuple[Topic, ...]:
        """Return the topics that some tables and views read, and that are copied from a topic of another system."""
        origins = {plan.origin_topic for plan in self.plans(names).values()}
        return tuple(topic for name, topic in self.event_topics.items() if topic.source and name in origins)

    @cached_property
    def table_topics(self) -> frozenset[str]:
        """The topics of its tables. Kafka's retention does not apply to them: workers delete what they have stored."""
        return frozenset(table.topic for table in self.tables.values())

    @cached_property
    def event_schemas(self) -> Mapping[str, dict[str, Any]]:
        """The Avro schema of every topic that a worker reads, by topic."""
        of_views = [topic for view in self.views for topic in view.topics.values()]
        topics = dict.fromkeys([*self.event_topics, *of_views])
        return {topic: self._schemas[topic] for topic in topics} | dict.fromkeys(self.routed_tables, PACK_SCHEMA)

    @property
    def routed_tables(self) -> Mapping[str, SqlTable]:
        """The tables by their task topics; none in division 0."""
        return {table.task_topic: table for table in self.tables.values() if self.division.is_routed}

    @cached_property
    def result_schemas(self) -> Mapping[str, dict[str, Any]]:
        """The Avro schema of every result topic, by topic."""
        return {one.result_topic: self._schemas[one.result_topic] for one in self.select_results()}

    @cached_property
    def topics(self) -> tuple[KafkaTopic, ...]:
        """All topics: events, repartitioned rows, results, alerts if there are rules, and dead letters."""
        topics = [
            KafkaTopic(name, "events" if name in self.event_topics else "rekeyed", schema)
            for name, schema in self.event_schemas.items()
        ]
        topics += [KafkaTopic(name, "results", schema) for name, schema in self.result_schemas.items()]
        topics += (
            [KafkaTopic(self.kafka.topic(ALERTS_TOPIC), "alerts", load_schema(ALERT))] if self.alert_sources else []
        )
        names = [remove_division_number(topic.name) for topic in topics if topic.name not in self.routed_tables]
        names += [name + SOURCE_SUFFIX for name, topic in self.event_topics.items() if topic.source]
        dead = [KafkaTopic(name + DEAD_LETTER_SUFFIX, "dead-letter", load_schema(DEAD_LETTER)) for name in names]
        return (*topics, *dead)

    @property
    def topics_of_all_versions(self) -> tuple[KafkaTopic, ...]:
        """The `topics` that exist with any plan of the views."""
        return tuple({topic.name: topic for topic in (*self.newest.topics, *self.original.topics)}.values())

    def schema_of(self, topic: str) -> dict[str, Any]:
        """Return the Avro schema of a topic that views read or write. For a task topic, that of the packed records.

        Raises:
            SchemaError: the catalog has no such topic.
        """
        topic = self.kafka.topic(topic)
        if topic not in self._schemas:
            raise SchemaError(
                f"no table declares the events of {topic}",
                hint=f"use one of {', '.join(self.event_topics)}, or declare it with CREATE TABLE",
            )
        return self._schemas[topic]
