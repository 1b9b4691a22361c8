"""Moves all tables and views into the tasks of another division, for a resize or a restore. It uses no server.

Like the live migration of a virtual machine, it copies in advance: the first pass copies the state of running workers into a
draft, and each further pass applies what has changed since. Only the last pass needs settled stages, and so pauses the views.

Each pass copies the tables with `TableMove`, and then each part of each view with `PartMove`.
"""

import logging
import zlib
from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field

from fluvial.errors import LostFileError, MoveError
from fluvial.operations.apply.moving.nodes import PartMove
from fluvial.operations.apply.moving.obstacles import list_part_obstacles, list_stage_obstacles
from fluvial.operations.apply.moving.parts import Part
from fluvial.operations.apply.moving.placing import KeyPlacement
from fluvial.operations.apply.moving.settling import Stages
from fluvial.operations.apply.moving.stores import find_heir
from fluvial.operations.apply.moving.tables import TableMove
from fluvial.stream_apps.plan.views.nodes import ViewScan
from fluvial.stream_apps.plan.views.placement import needs_partitioner
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory

log = logging.getLogger(__name__)


class _Operators:
    """The tables and views of all stages of a division. Lists are by partition."""

    def __init__(self, stages: Stages) -> None:
        self.stages = dict(sorted(stages.items()))
        self.tables = defaultdict[str, list[TableOperator]](list)
        self.plans: dict[str, PlannedView] = {}
        self._views = defaultdict[tuple[str, str], list[ViewOperator]](list)
        for (topic, _), stage in self.stages.items():
            for table in stage.operators_of(TableOperator):
                self.tables[table.table.declared.name].append(table)
            for view in stage.operators_of(ViewOperator):
                self.plans[view.name] = view.view
                self._views[view.name, topic].append(view)

    def list_views(self, name: str, place: str) -> list[ViewOperator]:
        """Return the operators of a view in one place."""
        return self._views[name, self.plans[name].topics[place]]

    def list_parts(self, name: str) -> list[Part]:
        """Return the parts of a view, each after those that it reads."""
        tables = {table: [operator.table for operator in operators] for table, operators in self.tables.items()}
        parts: dict[str, Part] = {}
        for plan in self.plans[name].parts:
            runners = {
                place: [
                    one for view in self.list_views(name, place) for one in view.runners if one.view.name == plan.name
                ]
                for place in plan.topics
            }
            scanned = {node.view_name: parts[node.view_name] for node in plan.nodes if isinstance(node, ViewScan)}
            parts[plan.name] = Part(plan, runners, tables, scanned)
        return list(parts.values())


@dataclass
class _Draft:
    """The result of one pass. A later pass only continues one of the ``parts`` if it has the same key."""

    new: _Operators
    tables: dict[str, TableMove] = field(default_factory=dict)
    parts: dict[Hashable, PartMove] = field(default_factory=dict)


class StateMover:
    """Moves the state for one resize or restore. Blocking.

    Its methods take all partitions of all tables and shuffle topics, with the same declarations as the new ones. No erasure
    may finish between two passes, because the files of the draft would keep the removed rows.
    """

    def __init__(self, new_factory: StageFactory, rebuildable_tables: Collection[str] = ()) -> None:
        """``new_factory`` makes the new stages. Between passes, ``factory`` may be replaced by another for the same topics.

        The ``rebuildable_tables`` also move with split keys. The caller must then rebuild them; see `list_split_tables`.
        """
        self.factory = new_factory
        self._rebuildable_tables = rebuildable_tables
        self._placements: dict[str, KeyPlacement] = {}
        self._draft: _Draft | None = None

    def list_obstacles(self, old_stages: Stages) -> list[str]:
        """Return why the state cannot move. `prepare` also checks the keys, for which it must read all rows."""
        obstacles: list[str] = []
        for stage in old_stages.values():
            stage.join_views()
            obstacles += list_stage_obstacles(stage)
        old = _Operators(old_stages)
        old_plans = {(name, view.digest, view.outputs) for name, view in old.plans.items()}
        plans = {(view.name, view.digest, view.outputs) for plan in self.factory.plans.values() for view in plan.views}
        for name, _, _ in sorted(old_plans ^ plans):
            obstacles.append(f"view {name} is being added, changed or removed; let `fluvial apply` finish that first")
        for name in old.plans:
            obstacles += (obstacle for part in old.list_parts(name) for obstacle in list_part_obstacles(part))
        return list(dict.fromkeys(obstacles))

    def list_split_tables(self) -> list[str]:
        """Return the tables in which a pass has found split keys."""
        return sorted(name for name, placement in self._placements.items() if placement.has_split_keys)

    def prepare(self, old_stages: Stages) -> Stages:
        """Copy stages in advance, which may be of different moments, and return the draft.

        Storing the states of the draft uploads its files. Its stages must not process records.

        Raises:
            MoveError: the state cannot move.
        """
        return self._run_pass(self._open(old_stages), is_settled=False).new.stages

    def move(self, settled: Stages, origin_offsets: Mapping[str, Sequence[int]]) -> Stages:
        """Run the last pass, and return new stages that continue at offset 0.

        ``origin_offsets`` says where the topic of each table continues.

        Raises:
            MoveError: the state cannot move.
        """
        old = self._open(settled)
        assert not any(view.progress.is_dirty for one in settled.values() for view in one.operators_of(ViewOperator))
        draft = self._run_pass(old, is_settled=True)
        self._draft = None  # its stages will change
        for name, move in draft.tables.items():
            ends = [settled[table.declared.task_topic, table.partition].live_offset for table in move.sources]
            move.finish(ends, origin_offsets[name])
        _copy_counts(old, draft.new, self.factory.partitions)
        return draft.new.stages

    def _open(self, stages: Stages) -> _Operators:
        if obstacles := self.list_obstacles(stages):
            raise MoveError(f"cannot move the state: {'. '.join(obstacles)}", hint="then repeat the resize")
        return _Operators(stages)

    def _run_pass(self, old: _Operators, *, is_settled: bool) -> _Draft:
        """Copy all tables and views into a new draft. It begins with the previous draft wherever that is still valid."""
        if any(branch.operator.erasures for stage in old.stages.values() for branch in stage.branches):
            self._draft = None
        while True:
            try:
                draft = self._copy_tables(old)
                partitioners = self._list_partitioners()
                self._copy_views(old, draft, is_settled=is_settled)
            except LostFileError as error:  # the workers may have removed a file of the previous pass
                if self._draft is None:
                    raise
                log.info("copying the whole state again: %s", error)
                self._draft = None
                continue
            self._draft = draft
            # The keys of expired events can rule out the partitioner that the logical partitions have got.
            if partitioners == self._list_partitioners():
                return draft

    def _list_partitioners(self) -> list[str]:
        return [placement.partitioner for placement in self._placements.values()]

    def _copy_tables(self, old: _Operators) -> _Draft:
        factory = self.factory
        topics = [topic for topic, plan in factory.plans.items() if plan.tables or plan.views]
        places = [(topic, task) for topic in topics for task in range(factory.partitions[topic])]
        draft = _Draft(_Operators({place: factory.new_stage(*place) for place in places}))
        for name, operators in draft.new.tables.items():
            sources = [operator.table for operator in old.tables[name]]
            targets = [operator.table for operator in operators]
            if name not in self._placements:
                declared = targets[0].declared
                placement = KeyPlacement(declared, factory.decoders[declared.task_topic].reader_schema, len(sources))
                if len(sources) > 1 and not sources[0].declared.division.is_routed:
                    parts = (part for view in old.plans.values() for part in view.parts)
                    placement.needs_partitioner = any(needs_partitioner(part, name) for part in parts)
                self._placements[name] = placement
            # Only a rebuild before the move can tell apart the frozen totals of a key in two partitions.
            has_expired = any(source.history.horizon_ms for source in sources)
            self._placements[name].allows_split_keys = name in self._rebuildable_tables and not has_expired
            draft.tables[name] = TableMove(sources, targets, self._placements[name])
        if self._draft and not all(move.can_follow(self._draft.tables[name]) for name, move in draft.tables.items()):
            self._draft = None
        for name, move in draft.tables.items():
            move.copy_rows(self._draft.tables[name] if self._draft else None)
            for operator, table in zip(draft.new.tables[name], move.targets, strict=True):
                operator.table = table
        return draft

    def _copy_views(self, old: _Operators, draft: _Draft, *, is_settled: bool) -> None:
        """Move each distinct state of a plan once. The views that have had equal ones share the result."""
        moved: dict[Hashable, Part] = {}
        lineages: dict[Part, int] = {}
        for name in sorted(old.plans, key=lambda name: len(old.plans[name].parts)):
            parts: dict[str, Part] = {}
            for source, target in zip(old.list_parts(name), draft.new.list_parts(name), strict=True):
                target.scanned = {scanned: parts[scanned] for scanned in target.scanned}
                versions = ((one.vertex, one.lineage) for runners in source.runners.values() for one in runners)
                identity = (*versions, *target.scanned.values())
                if identity not in moved:
                    self._copy_part(old, draft, name, (source, target), is_settled=is_settled)
                    moved[identity] = target
                    lineages[target] = zlib.crc32(name.encode())
                parts[target.view.name] = moved[identity]
            _restart_view(old, draft.new, name, parts)
        # Runners with equal lineages (checksums of their input) may be shared. But each separate copy of a plan has its own
        # partial results, so it gets another lineage.
        for part, lineage in lineages.items():
            for runner in (runner for runners in part.runners.values() for runner in runners):
                runner.lineage += lineage
        for stage in draft.new.stages.values():
            stage.join_views()

    def _copy_part(
        self, old: _Operators, draft: _Draft, view_name: str, parts: tuple[Part, Part], *, is_settled: bool
    ) -> None:
        """Move one part of a view. ``parts`` has the old part, and the new one that it fills."""
        source, target = parts
        for place, replaced in source.runners.items():
            logical_partitions = replaced[0].logical_partitions or LogicalPartitions(len(replaced))
            if replaced[0].logical_partitions is None and place in self._placements:
                logical_partitions = LogicalPartitions(len(replaced), self._placements[place].partitioner)
            slowest = min(replaced, key=lambda runner: runner.input.finished_epoch)
            for runner in target.runners[place]:
                runner.set_logical_partitions(logical_partitions)
                runner.input.continue_after([slowest.input])  # the frontiers need its clock
        settings = self.factory.settings
        workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
        key = (view_name, target.view.name, *self._list_partitioners())
        move = draft.parts[key] = PartMove(target, _list_horizons(old, view_name), self._placements, workspace)
        if self._draft is not None and key in self._draft.parts:
            move.begin_with(self._draft.parts[key])
        move.copy_nodes(source, is_settled=is_settled)
        if is_settled:
            readers = (name for name, view in old.plans.items() if source.view.name in {one.name for one in view.parts})
            move.finish(source, [old.list_parts(name)[-1] for name in readers])


def _list_horizons(operators: _Operators, name: str) -> Hashable:
    """Return the horizons that a view has applied anywhere."""
    plan = operators.plans[name]
    views = [view for place in plan.topics for view in operators.list_views(name, place)]
    tables = [view.table for view in views if view.table is not None]
    tables += [operator.table for table in plan.tables for operator in operators.tables[table]]
    of_tables = (table.history.horizon_ms for table in tables)
    of_nodes = (frozenset(runner.expiry.horizons.items()) for view in views for runner in view.runners)
    return (*of_tables, *of_nodes)


def _restart_view(old: _Operators, new: _Operators, name: str, parts: Mapping[str, Part]) -> None:
    for place in new.plans[name].topics:
        for task, view in enumerate(new.list_views(name, place)):
            if place in new.tables:
                view.share(new.tables[place][task])
            view.replace_runners([parts[runner.view.name].runners[place][task] for runner in view.runners])
            view.continue_after(old.list_views(name, place))


def _copy_counts(old: _Operators, new: _Operators, task_counts: Mapping[str, int]) -> None:
    """Add the ledger of each previous partition to that of one new task, its heir."""
    topics = {
        topic: new.plans[name].topics[place] for name, view in old.plans.items() for place, topic in view.topics.items()
    }
    for name, operators in new.tables.items():
        topics[old.tables[name][0].table.declared.task_topic] = operators[0].table.declared.task_topic
    for (topic, partition), source in old.stages.items():
        if new_topic := topics.get(topic):
            _add_counts(source, new.stages[new_topic, find_heir(partition, task_counts[new_topic])])


def _add_counts(source: PartitionStage, heir: PartitionStage) -> None:
    heir.records += source.records
    heir.ticks += source.ticks
    heir.dead_lettered += source.dead_lettered
    heir.skipped += source.skipped
    old_branches = {branch.step.name: branch for branch in source.branches}
    for branch in heir.branches:
        old = old_branches[branch.step.name]
        branch.records += old.records
        branch.moved += old.records
        branch.dead_lettered += old.dead_lettered
        branch.skipped += old.skipped
        if isinstance(branch.operator, ViewOperator) and isinstance(old.operator, ViewOperator):
            branch.operator.counts += old.operator.counts
