"""Runs the stored state of tables and views inside a command, so that rebuilt views can continue that state.

It restores a stage for each partition from a snapshot or from the workers' checkpoints. These are of different moments, so it
replays the in-flight records up to a consistent cut. It can then divide the state among another number of tasks.
"""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from uuid import UUID

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import DatumWriter, SchemaSource, StaticSchemas, load_schema
from fluvial.base.formats.division import Division
from fluvial.base.transport.admin import partitions_of
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.deployment.changes.views.replayed_tables import ReplayedPartition
from fluvial.deployment.snapshots.in_flight import InFlightRecords
from fluvial.deployment.snapshots.model import SavedCheckpoint
from fluvial.errors import MoveError
from fluvial.operations.apply.loading.rows import ContinuedRows
from fluvial.operations.apply.loading.states import States, StoredStates, name_steps
from fluvial.operations.apply.moving.cuts import cut_in_flight
from fluvial.operations.apply.moving.mover import StateMover
from fluvial.operations.apply.moving.settling import Settler, Stages
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.table_lists import with_segments
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep, ViewStep
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from fluvial.stream_apps.views.deployment.table_starter import TableStarter
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.segments import cache_segment
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory

# Schemas that only exist in memory get ids from here downwards. No registry assigns such high ids.
_LAST_SCHEMA_ID = (1 << 31) - 1


class InFlightSchemas:
    """The writer schemas of some in-flight records. Later records have those of the ``registry``."""

    def __init__(self, schemas: Mapping[str, Any]) -> None:
        self._schemas = dict(schemas)
        self.registry: SchemaSource = StaticSchemas({})

    def add(self, schema: Any) -> int:
        """Return the id of a further schema, for records that stay in memory."""
        schema_id = _LAST_SCHEMA_ID - len(self._schemas)
        self._schemas[str(schema_id)] = schema
        return schema_id

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return a schema of the in-flight records, or else ask the registry."""
        return self._schemas.get(str(schema_id)) or self.registry.by_id(schema_id)


def restore_stages(factory: StageFactory, states: States) -> Stages:
    """Return the stages of all partitions of a factory, with their states. Blocking."""
    stages = {}
    for place in partitions_of({topic: factory.partitions[topic] for topic in factory.plans}):
        stage = stages[place] = factory.new_stage(*place)
        starter = TableStarter(stage, states.get(place), factory.settings, factory.table_logs)
        if (state := starter.add_first_states(stage.rebuilds.with_seeds(states.get(place), ()))) is not None:
            stage.restore(state)
    return stages


class StateLoader:
    """Loads the views that continue a stored state in a new generation. Blocking.

    Attributes:
        title: what the progress of a command calls that state.
        views: the views that can continue, with the plans of that state.
        obstacles: why each of the others cannot. The text follows "because".
        deployed_tables: the declarations of that state, for the tables that have been edited since, by name.
        tables: after `load`, the partitions of their tables, by name.
        is_divided: whether `divide` has moved the stages, so that they are no longer those of the ``tables``.
        later_erasures: the erasure marks that its views have yet to get, by table.
        rows: collects the rows that the views compute.
        settler: after `load`, holds and runs the stages.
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
        self.deployed_tables: dict[str, SqlTable] = {}
        self.tables = defaultdict[str, list[ReplayedPartition]](list)
        self.is_divided = False
        self.later_erasures: dict[str, list[ErasureMark]] = {}
        self.rows = rows

    def exclude(self, find_obstacles: Callable[[PlannedView], Iterable[str]]) -> None:
        """Give up the views that have an obstacle."""
        for name, view in list(self.views.items()):
            if obstacle := next(iter(find_obstacles(view)), ""):
                self.obstacles[name] = obstacle
                del self.views[name]

    def load(
        self, stored: StoredStates, in_flight: InFlightRecords, erased_offsets: Mapping[str, ErasedOffsets]
    ) -> None:
        """Restore the views and their tables, and replay the in-flight records. Views skip the ``erased_offsets``.

        Raises:
            FluvialError: a view fails, or a file cannot be read.
        """
        self._deployment = stored.deployment
        self.schemas = InFlightSchemas(in_flight.schemas)
        counts = {topic: len(log.end_offsets) for topic, log in stored.logs.items()}
        factory = replace(self._open_factory(counts), skipped_by_views=erased_offsets)
        stages = restore_stages(factory, {place: self._open_state(state) for place, state in stored.states.items()})
        self._begin_settling(stages)
        replays = [_TableReplay(stage) for stage in stages.values() if stage.plan.tables]
        for records in cut_in_flight(stages, in_flight.batches):
            self.settler.replay(records)
        for replay in replays:
            partition = replay.finish(stored.logs[replay.stage.plan.topic])
            self.tables[partition.table.name].append(partition)
            self._require_shared_table(replay.stage)

    def divide(self, division: Division, partition_counts: Mapping[str, int]) -> None:
        """Move the loaded stages into the topics of a division, unless they have these topics and partitions already.

        Raises:
            FluvialError: a view fails, or its state cannot move.
        """
        settler = self.settler
        settler.keep_steps(name_steps(self.views.values()))
        if Counter(topic for topic, _ in settler.stages).items() <= partition_counts.items():
            return
        if not division.is_routed:  # there, the ids of result rows depend on their partitions
            raise MoveError("its topics had other partitions", hint="let `fluvial apply` finish the resize")
        settler.drain()
        # The rows that the views change from now on must replace those that they have computed so far.
        version_base = self._catalog.division.version_base + max(one.live_offset for one in settler.stages.values())
        division = replace(division, version_base=version_base)
        self._catalog = self._catalog.with_division(division)
        self.views = {name: view.with_division(division) for name, view in self.views.items()}
        self._deployment = replace(self._deployment.without_offsets(), division=division)
        mover = StateMover(self._open_factory(partition_counts))
        self._begin_settling(mover.move(settler.stages, dict.fromkeys(self.tables, ())))
        self.is_divided = True

    def _open_factory(self, partition_counts: Mapping[str, int]) -> StageFactory:
        plans = select_plans(self._catalog, self.views.values())
        plans = {topic: _with_views(plan, self.views) for topic, plan in plans.items()}
        schemas = {topic: self._catalog.schema_of(topic) for topic in plans}
        for table in (replace(one, division=self._catalog.division) for one in self.deployed_tables.values()):
            if table.task_topic in plans:
                plans[table.task_topic] = _with_table(plans[table.task_topic], table)
                schemas[table.task_topic] = table_schema(table)
        settings = self._settings.worker.model_copy(
            update={
                "generation": self._deployment.worker_generation,
                "dead_letter_ratio": float("inf"),
                "dead_letter_run": sys.maxsize,
            }
        )
        decoders = {topic: Decoder(schema, self.schemas) for topic, schema in schemas.items()}
        counts = {topic: partition_counts[topic] for topic in plans}
        return StageFactory(settings, plans, decoders, counts, self._deployment)

    def _open_state(self, state: Mapping[str, Any]) -> dict[str, Any]:
        components = {}
        for name in state["components"].keys() & name_steps(self.views.values()):
            component = with_segments(state["components"][name], partial(cache_segment, self._settings.worker))
            if name in self.views:
                component["fingerprint"] = with_installed_duckdb(component["fingerprint"])
            components[name] = component
        return {**state, "components": dict(sorted(components.items()))}

    def _begin_settling(self, stages: Stages) -> None:
        # Each division may have another schema.
        schema = next(iter(self.views.values())).shuffle_schema
        schema_id = self.schemas.add(schema)
        encoders = {self._catalog.shuffle_topic: Encoder(schema, schema_id)}
        writers = TopicEncoders(encoders, DatumWriter(load_schema("fluvial.DeadLetter"), 0))
        self.settler = Settler(stages, writers, self.rows.add_output)

    def _require_shared_table(self, stage: PartitionStage) -> None:
        for view in stage.operators_of(ViewOperator):
            if not view.shares:
                self.views.pop(view.name, None)
                self.obstacles[view.name] = "it had other rows than its table"


class _TableReplay:
    """Notes the updates in which the table of a stage removes or replaces rows during a replay, until `finish`."""

    def __init__(self, stage: PartitionStage) -> None:
        self.stage = stage
        [branch] = (branch for branch in stage.branches if isinstance(branch.operator, TableOperator))
        self._first_offset = branch.next_offset
        self._removals: list[tuple[TableUpdate, int]] = []
        [self._operator] = stage.operators_of(TableOperator)
        self._operator.observe = self._keep_removal

    def _keep_removal(self, update: TableUpdate, offset: int) -> None:
        if update.erased is not None or update.replaced is not None or update.before_expiry is not None:
            self._removals.append((replace(update, changes=None, store_changes=None), offset))

    def finish(self, log: Log) -> ReplayedPartition:
        """Return the table's present state."""
        stage = self.stage
        self._operator.observe = None
        stage.join_views()
        state = stage.state() | {"topic_id": log.topic_id, "partitions": len(log.end_offsets)}
        [table] = SavedCheckpoint(stage.plan.topic, stage.partition, "checkpoint", state).list_tables()
        return ReplayedPartition(table, self._first_offset, self._removals)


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


def _with_views(plan: TopicPlan, views: Mapping[str, PlannedView]) -> TopicPlan:
    """Return a plan with the given views, whose columns may have other names than in the catalog."""
    steps = (replace(step, view=views[step.name]) if isinstance(step, ViewStep) else step for step in plan.steps)
    return replace(plan, steps=tuple(steps))


def _with_table(plan: TopicPlan, table: SqlTable) -> TopicPlan:
    steps = tuple(TableStep(table) if isinstance(step, TableStep) else step for step in plan.steps)
    return replace(plan, steps=steps, event_time=table_topic(table).event_time)
