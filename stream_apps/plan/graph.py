"""The catalog: all topics, schemas and pipelines of a deployment, as `fluvial.stream_apps.plan.planner` derives them."""

from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

from fluvial.base.facets import Facet
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.division import PACK_SCHEMA, Division, is_task_topic, remove_division_number
from fluvial.errors import PipelineError, SchemaError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.alerts import ALERT, ALERTS_TOPIC
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import Macro, SavedQuery, SqlTable
from fluvial.stream_apps.declare.sql.functions import MissingFunction
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, LATE_SUFFIX, SOURCE_SUFFIX, Topic
from fluvial.stream_apps.plan.drafts import IsDeployed, Late, Workload
from fluvial.stream_apps.plan.engine import PlanFacet
from fluvial.stream_apps.plan.lineage import select_pipelines
from fluvial.stream_apps.plan.outlines import PipelineOutline, UnitOutline
from fluvial.stream_apps.plan.plans import TopicPlan, plan_workload
from fluvial.stream_apps.plan.results import ResultTable
from fluvial.stream_apps.plan.views.planned import SHARED_SHUFFLE_TOPIC, PlannedView
from fluvial.stream_apps.plan.views.result_table import ViewResult
from fluvial.stream_apps.plan.views.step import TableStep

Role = Literal["events", "rekeyed", "results", "alerts", "late", "dead-letter", "lookup"]

LATE_EVENT = "fluvial.LateEvent"
DEAD_LETTER = "fluvial.DeadLetter"


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A topic of the graph, its role, and the Avro schema of its values."""

    name: str
    role: Role
    schema: Mapping[str, Any]

    @property
    def subject(self) -> str:
        """The registry's subject of its values (Confluent's TopicNameStrategy)."""
        return f"{self.name}-value"


class Catalog:
    """The checked graph of one deployment. Its topics have their full names: ``kafka`` may define a prefix.

    Attributes:
        engine: its pipelines, lookups and alert rules.
        event_topics: the topics to which producers publish, by name.
        tables: what views can read, by name.
        views: the planned materialized views.
        saved_views, macros: by their names in lower case.
        functions: the Python functions that SQL can call.
        notices: all warnings about the declarations.
        division: the one whose topics its tables and views use.
        table_digests: the applied digests of the tables that Python declares, by name.
        unapplied_files: the files that differ from it, if it has the applied declarations.

    Raises:
        PipelineError: the declarations contradict each other, or would give wrong rows.
        SchemaError: they do not match their Avro files.
    """

    def __init__(
        self,
        declarations: Sequence[Declaration],
        kafka: KafkaSettings | None = None,
        retention_days: int = 0,
        is_deployed: IsDeployed = lambda _: False,
        *,
        late: Late = "declared",
    ) -> None:
        """Plan the declarations.

        See `IsDeployed` for ``is_deployed``; ``late`` applies to all pipelines.
        """
        self.declarations = tuple(declarations)
        self.kafka = kafka or KafkaSettings()
        has_pipelines = any(one.pipelines or one.alerts or one.lookups for one in self.declarations)
        planner = PlanFacet.load() if has_pipelines else PlanFacet()
        graph = planner.plan(self.declarations, self.kafka, retention_days, is_deployed, late)
        for topic in filter(is_task_topic, graph.schemas):
            raise PipelineError(
                f"topic {topic}: names that end in .fluvial-tasks.NUMBER are reserved for the task topics of tables",
                hint="choose another name; with source=External(…), it can be a copy of that topic",
            )
        self.engine = graph.engine
        self.event_topics: Mapping[str, Topic] = graph.event_topics
        self.tables: Mapping[str, SqlTable] = graph.tables
        self.views = tuple(graph.views.values())
        self.saved_views: Mapping[str, SavedQuery] = graph.saved_views
        self.macros: Mapping[str, Macro] = graph.macros
        self.functions = tuple(graph.functions.values())
        self.notices = tuple(graph.notices)
        self._notice_subjects = graph.notices
        self.division = Division()
        self.table_digests: Mapping[str, str] = {}
        self.unapplied_files: tuple[str, ...] = ()
        self._schemas = graph.schemas
        self._newest: Catalog | None = None

    def load_facet[FacetT: Facet](self, kind: type[FacetT]) -> FacetT:
        """Return the engine's implementation of a facet, or the default one if nothing is declared for the engine."""
        return self.engine.load_facet(kind)

    @property
    def newest(self) -> "Catalog":
        """Itself with the newest plan of each view, which new and rebuilt views get."""
        return self._newest or self

    @property
    def original(self) -> "Catalog":
        """Itself with the first plan of each view, in which that has a shuffle topic of its own."""
        return self._with_views(tuple(view.original for view in self.newest.views))

    def with_versions(self, digests: Mapping[str, str]) -> "Catalog":
        """Return itself with the plans that have some digests, by view. Other views have their newest plan."""
        views = (view.as_deployed([digests[view.name]]) if view.name in digests else view for view in self.newest.views)
        return self._with_views(tuple(views))

    def with_division(self, division: Division) -> "Catalog":
        """Return itself with the topics of a division. A catalog is loaded with division 0."""
        if division == self.division:
            return self
        catalog = self._copy()
        catalog.division = division
        catalog.tables = {name: replace(table, division=division) for name, table in self.tables.items()}
        catalog.views = tuple(view.with_division(division) for view in self.views)
        catalog._newest = self._newest and self._newest.with_division(division)
        versions = (version for view in catalog.newest.views for version in view.versions)
        catalog._schemas = self._schemas | {view.shuffle_topic: view.shuffle_schema for view in versions}
        catalog._schemas |= {table.task_topic: self._schemas[table.topic] for table in catalog.tables.values()}
        return catalog

    def with_table_digests(self, digests: Mapping[str, str]) -> "Catalog":
        """Return itself with other ``table_digests``."""
        if digests == self.table_digests:
            return self
        catalog = self._copy()
        catalog.table_digests = digests
        catalog._newest = self._newest and self._newest.with_table_digests(digests)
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
        """Why this process cannot run some views and tables, by the names of their steps: it lacks their applied Python code."""
        missing = {one.stored_name: one.problem for one in self.functions if isinstance(one, MissingFunction)}
        calling = self.views if missing else ()
        reasons = {
            view.name: missing[name] for view in calling for name in view.stored_function_names if name in missing
        }
        steps = (TableStep(table) for name, table in self.tables.items() if name in self.table_digests)
        return reasons | {
            step.name: "the Python files of this machine declare it differently than the deployment"
            for step in steps
            if step.declaration_digest != self.table_digests[step.table.name]
        }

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

    def select(self, names: str) -> tuple[PipelineOutline, ...]:
        """Return the named pipelines (comma separated; empty: all) and those that feed them.

        Raises:
            PipelineError: a name is unknown.
        """
        for name in names.split(","):
            if saved := self.saved_views.get(name.strip().lower()):
                raise PipelineError(
                    f"{saved.name} is a saved query, which has no table and which no worker runs",
                    hint=f'name a materialized view, or read it with fluvial sql "FROM {saved.name}"',
                )
        return select_pipelines(self.engine.pipelines, names, [*(view.name for view in self.views), *self.tables])

    def select_units(self, names: str) -> Mapping[str, UnitOutline]:
        """Return the units of the pipelines of `select` by name, each after those that it reads."""
        return self.engine.list_units(self.select(names))

    def select_views(self, names: str) -> tuple[PlannedView, ...]:
        """Return the views among the names that `select` takes."""
        requested = {name.strip() for name in names.split(",")} - {""}
        return tuple(view for view in self.views if view.name in requested or not requested)

    def select_tables(self, names: str) -> tuple[SqlTable, ...]:
        """Return the tables among the names that `select` takes, and those that the views among them read."""
        requested = {name.strip() for name in names.split(",")} - {""}
        read_by_views = {name for view in self.select_views(names) for name in view.tables}
        return tuple(table for name, table in self.tables.items() if not requested or name in requested | read_by_views)

    def select_notices(self, names: Collection[str]) -> list[str]:
        """Return the warnings about some tables, views and pipelines."""
        return [notice for notice, subjects in self._notice_subjects.items() if not subjects.isdisjoint(names)]

    def select_results(self, names: str = "") -> tuple[ResultTable, ...]:
        """Return the producers of tables and result topics: the pipelines of `select`, and then the views."""
        selected = [one.name for one in self.select(names)] + [view.name for view in self.select_views(names)]
        return tuple(self.results[name] for name in selected)

    @cached_property
    def results(self) -> Mapping[str, ResultTable]:
        """The tables of all pipelines and views, by name."""
        tables = self.engine.list_results(self._schemas)
        return {table.name: table for table in (*tables, *map(ViewResult, self.views))}

    @cached_property
    def alert_sources(self) -> Mapping[str, str]:
        """The pipeline or view of each rule, by its name. A view that is an alert is a rule of the same name."""
        of_views = {view.name: view.name for view in self.views if view.declared.alert}
        return {rule.name: rule.pipeline for rule in self.engine.alerts} | of_views

    def plans(self, names: str = "") -> dict[str, TopicPlan]:
        """Return how a worker that runs these pipelines (see `select`) processes each topic."""
        return self.plans_with(self.select(names), names)

    def plans_with(self, pipelines: Sequence[PipelineOutline], names: str = "") -> dict[str, TopicPlan]:
        """Like `plans`, with these pipelines beside the named tables and views."""
        tables = [(table, self.event_topics[table.topic].event_time) for table in self.select_tables(names)]
        return plan_workload(Workload(self.engine, pipelines, self.select_views(names), tables))

    def external_topics(self, names: str = "") -> tuple[Topic, ...]:
        """Return the event topics with a ``source`` that these pipelines (see `select`) read."""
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
        topics = dict.fromkeys([*self._windowed_topics, *self.event_topics, *of_views])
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
        """All topics: events, rekeyed, results, alerts if there are rules, late events, dead letters, and lookups."""
        topics = [
            KafkaTopic(name, "events" if name in self.event_topics else "rekeyed", schema)
            for name, schema in self.event_schemas.items()
        ]
        topics += [KafkaTopic(name, "results", schema) for name, schema in self.result_schemas.items()]
        topics += (
            [KafkaTopic(self.kafka.topic(ALERTS_TOPIC), "alerts", load_schema(ALERT))] if self.alert_sources else []
        )
        late = [KafkaTopic(name + LATE_SUFFIX, "late", load_schema(LATE_EVENT)) for name in self._windowed_topics]
        names = [remove_division_number(topic.name) for topic in topics if topic.name not in self.routed_tables]
        names += [name + SOURCE_SUFFIX for name, topic in self.event_topics.items() if topic.source]
        dead = [KafkaTopic(name + DEAD_LETTER_SUFFIX, "dead-letter", load_schema(DEAD_LETTER)) for name in names]
        lookups = [
            KafkaTopic(self.kafka.topic(t.topic), "lookup", self.schema_of(t.topic))
            for t in self.engine.lookups.values()
        ]
        return (*topics, *late, *dead, *lookups)

    @property
    def topics_of_all_versions(self) -> tuple[KafkaTopic, ...]:
        """The `topics` that exist with any plan of the views."""
        return tuple({topic.name: topic for topic in (*self.newest.topics, *self.original.topics)}.values())

    @property
    def _windowed_topics(self) -> list[str]:
        """The topics in which events can be late: those of windows and of joins."""
        return list(dict.fromkeys(topic for p in self.engine.pipelines for topic in p.copy_topics or (p.source,)))

    def has_pipelines_on(self, topic: str) -> bool:
        """Return whether anything but tables and views reads a topic."""
        plan = self.plans().get(topic)
        return plan is not None and len(plan.steps) > len(plan.tables) + len(plan.views)

    def schema_of(self, topic: str) -> dict[str, Any]:
        """Return the Avro schema of an event, rekeyed, result or lookup topic. For a task topic, that of the packed records.

        Raises:
            SchemaError: the graph has no such topic.
        """
        topic = self.kafka.topic(topic)
        if topic not in self._schemas:
            raise SchemaError(
                f"no table or pipeline declares the events of {topic}",
                hint=f"use one of {', '.join(self.event_topics)}, or declare it with CREATE TABLE",
            )
        return self._schemas[topic]
