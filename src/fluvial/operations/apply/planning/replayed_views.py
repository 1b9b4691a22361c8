"""Brings the checkpoints of some views to one moment, outside a worker. They are those of a snapshot, or the present ones."""

import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from uuid import UUID

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, SchemaSource, StaticSchemas, load_schema
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.snapshots.in_flight import InFlightRecords
from fluvial.deployment.snapshots.model import SavedCheckpoint
from fluvial.operations.apply.moving.cuts import cut_in_flight
from fluvial.operations.apply.moving.settling import Settler
from fluvial.operations.apply.planning.continued_rows import ContinuedRows
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.table_lists import ListedTable, with_segments
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.segments import cache_segment
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.stage_factory import StageFactory

# The schema id of the shuffled records which stay in memory. No registry gets so far.
_SHUFFLE_SCHEMA_ID = (1 << 31) - 1


class InFlightSchemas:
    """The writer schemas of some in-flight records. Later records have those of the ``registry``."""

    def __init__(self, schemas: Mapping[str, Any]) -> None:
        self._schemas = schemas
        self.registry: SchemaSource = StaticSchemas({})

    def by_id(self, schema_id: int | UUID) -> Any:
        """See `SchemaSource`."""
        return self._schemas.get(str(schema_id)) or self.registry.by_id(schema_id)


@dataclass(frozen=True, slots=True)
class StoredStates:
    """Checkpoints, and all that a replay of the records after them depends on.

    Attributes:
        states: see `SavedCheckpoint.state`. A partition without one is empty.
        logs: their topics.
        former_tables: the declarations with which workers have read the tables that are edited now, by name.
        erased_offsets: see `StageFactory.skipped_by_views`.
    """

    deployment: DeploymentRecord
    states: Mapping[PartitionId, Mapping[str, Any]]
    logs: Mapping[str, Log]
    in_flight: InFlightRecords
    former_tables: Mapping[str, SqlTable] = field(default_factory=dict)
    erased_offsets: Mapping[str, ErasedOffsets] = field(default_factory=dict)


class ReplayedViews:
    """Views that continue a stored state in a new generation. Blocking.

    Attributes:
        title: what the progress of a command calls that state.
        views: those that can continue, with the plans of that state.
        obstacles: why each of the others cannot. The text follows "because".
        tables: after `replay_in_flight`, the partitions of their tables at the ends of the in-flight records, by name.
    """

    settler: Settler
    schemas: InFlightSchemas

    def __init__(
        self, settings: Settings, catalog: Catalog, views: Iterable[PlannedView], rows: ContinuedRows, title: str
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self.title = title
        self.views = {view.name: view for view in views}
        self.obstacles: dict[str, str] = {}
        self.tables = defaultdict[str, list[ListedTable]](list)
        self.rows = rows

    def replay_in_flight(self, stored: StoredStates) -> None:
        """Bring the views and their tables to the ends of the in-flight records.

        Raises:
            FluvialError: a view fails, or a file cannot be read.
        """
        shuffle_schema = next(iter(self.views.values())).shuffle_schema
        self.schemas = InFlightSchemas({**stored.in_flight.schemas, str(_SHUFFLE_SCHEMA_ID): shuffle_schema})
        factory = self._open_factory(stored)
        places = [(topic, number) for topic, count in factory.partitions.items() for number in range(count)]
        stages = {place: factory.new_stage(*place) for place in places}
        for place in stages.keys() & stored.states.keys():
            state = stored.states[place]
            components = {name: self._open_component(name, one) for name, one in state["components"].items()}
            stages[place].restore({**state, "components": components})
        encoders = {self._catalog.shuffle_topic: Encoder(shuffle_schema, _SHUFFLE_SCHEMA_ID)}
        writers = TopicEncoders(encoders, DatumWriter(load_schema("fluvial.DeadLetter"), 0))
        self.settler = Settler(stages, writers, self.rows.add_output)
        for records in cut_in_flight(stages, stored.in_flight.batches):
            self.settler.replay(records)
        self._collect_tables(stored.logs)

    def _open_factory(self, stored: StoredStates) -> StageFactory:
        plans = select_plans(self._catalog, self.views.values())
        schemas = {topic: self._catalog.schema_of(topic) for topic in plans}
        for table in stored.former_tables.values():
            plans[table.task_topic] = _with_table(plans[table.task_topic], table)
            schemas[table.task_topic] = table_schema(table)
        settings = self._settings.worker.model_copy(
            update={
                "generation": stored.deployment.worker_generation,
                "dead_letter_ratio": float("inf"),
                "dead_letter_run": sys.maxsize,
            }
        )
        return StageFactory(
            settings,
            plans,
            {topic: Decoder(schema, self.schemas) for topic, schema in schemas.items()},
            {topic: len(stored.logs[topic].end_offsets) for topic in plans},
            stored.deployment,
            skipped_by_views=stored.erased_offsets,
        )

    def _open_component(self, name: str, component: Mapping[str, Any]) -> dict[str, Any]:
        opened = with_segments(component, partial(cache_segment, self._settings.worker))
        if name in self.views:
            opened["fingerprint"] = with_installed_duckdb(component["fingerprint"])
        return opened

    def _collect_tables(self, logs: Mapping[str, Log]) -> None:
        for (topic, number), stage in self.settler.stages.items():
            if not stage.plan.tables:
                continue
            stage.join_views()
            state = stage.state() | {"topic_id": logs[topic].topic_id, "partitions": len(logs[topic].end_offsets)}
            for table in SavedCheckpoint(topic, number, "checkpoint", state).list_tables():
                self.tables[table.name].append(table)
            for view in stage.operators_of(ViewOperator):
                if not view.shares:
                    self.views.pop(view.name, None)
                    self.obstacles[view.name] = "it had other rows than its table"


def select_plans(catalog: Catalog, views: Iterable[PlannedView]) -> dict[str, TopicPlan]:
    """Return the plans that run only some views and their tables, by topic."""
    names = name_steps(views)
    plans = {topic: plan for topic, plan in catalog.plans().items() if any(step.name in names for step in plan.steps)}
    return {
        topic: replace(
            plan,
            upstream_topics=tuple(upstream for upstream in plan.upstream_topics if upstream in plans),
            steps=tuple(step for step in plan.steps if step.name in names),
        )
        for topic, plan in plans.items()
    }


def name_steps(views: Iterable[PlannedView]) -> set[str]:
    """Return the names of the steps of some views and of their tables."""
    return {name for view in views for name in (view.name, *(TABLE_PREFIX + table for table in view.tables))}


def _with_table(plan: TopicPlan, table: SqlTable) -> TopicPlan:
    steps = tuple(TableStep(table) if isinstance(step, TableStep) else step for step in plan.steps)
    return replace(plan, steps=steps, event_time=table_topic(table).event_time)
