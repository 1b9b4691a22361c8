"""Computes the rows of a routed table before and after a change, in local files, for `fluvial plan` and `fluvial apply`.

A task consists of its stored rows, its "tail" (the unread rest of its partition), and its further records in the origin.
`RoutedInputs` decides which of these to use, and this module reads them.

A rebuild routes the rest of the origin in memory, so that all tasks end at the same origin offsets. Routers of a new generation
begin there, and the tasks ignore what previous routers still write. This handles edits, other record keys, and lost topics alike.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property

import pyarrow as pa

from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.formats.columnar.records import I64
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.deployment.changes.views import rewriting
from fluvial.deployment.changes.views.deployed_tables import DeployedPartition
from fluvial.deployment.changes.views.edits.replay import EditReplay
from fluvial.deployment.changes.views.routed_inputs import RoutedInputs
from fluvial.deployment.changes.views.table_inputs import PartitionInput
from fluvial.deployment.changes.views.table_rows import LogListener, TableRows, erase_events
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.tables.history import combine_histories
from fluvial.stream_apps.views.tables.origin_offsets import count_between, find_greatest_offsets, find_least_offsets
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.stage import PartitionStage

# Packs that are routed in memory get offsets this far beyond the end of the task topic. Their events must not get the numbers of
# events that workers store meanwhile, because a DELETE may name those by number.
_SKIPPED_OFFSETS = 1 << 20


def choose_rows_class(table: SqlTable) -> type[TableRows]:
    """Return the class for the division of a table."""
    return RoutedRows if table.division.is_routed else TableRows


class RoutedRows(TableRows):
    """Computes the rows of a routed table. During a rebuild, its partitions have artificial offsets until `hand_over`.

    The base class `TableRows` converts the stored rows (`_keep_rows`), opens the stages that decode records (``_open_…``), and
    passes records of the task topic through them (`_process`). This class adds the records of the origin.
    """

    _inputs: RoutedInputs

    @cached_property
    def unedited(self) -> list[StoredTable]:
        deployed = self._deployed
        tables = list(map(deployed.open_unedited, deployed.partitions))
        if SQL_TABLE not in self._inputs.schema:
            return tables
        for table, partition in zip(tables, deployed.partitions, strict=True):
            if self._inputs.has_tail(partition):
                stage = self._open_unedited_stage(TablePartition(table, partition.next_offset))
                end = deployed.log.end_offsets[partition.number]
                asyncio.run(self._process(stage, end, LogListener()))
        partitions = self._leave_task_log(tables)
        stages = list(map(self._open_unedited_stage, partitions))
        self._read_origin(stages, deployed.origin_log.end_offsets, [LogListener()] * len(stages))
        return [partition.table for partition in partitions]

    def fill_all(self, listen: Callable[[DeployedPartition], LogListener]) -> list[TablePartition]:
        """Return all tasks after the change. A rebuild reads their tails, and then the origin from one edit to the next."""
        if not self._recipe.is_rebuilt:
            return super().fill_all(listen)
        sources = self._inputs.partitions
        listeners = [listen(source.deployed) for source in sources]
        replays = [EditReplay(self._step.table, self.edits, self._deployed.workspace) for _ in sources]
        invalid_ids: list[list[I64]] = [[] for _ in sources]
        partitions = self._leave_task_log(
            list(map(self._read_tail, sources, listeners, replays, invalid_ids, strict=False))
        )
        all_ends = [*(edit.end_offsets for edit in self.edits), self._deployed.origin_log.end_offsets]
        for number, end_offsets in enumerate(all_ends):
            stages = [self._open_before_edit(one, replays[one.table.partition], number) for one in partitions]
            self._read_origin(stages, end_offsets, listeners)
            partitions = [replace(one, next_offset=stages[one.table.partition].next_offset) for one in partitions]
            for partition in partitions if number < len(self.edits) else ():
                replays[partition.table.partition].remove_invalid_events(number, partition.table)
        for partition, ids in zip(partitions, invalid_ids, strict=True):
            erase_events(partition.table, ids)
        return partitions

    def read_log(self, partition: TablePartition, end: int, listener: LogListener) -> TablePartition:
        """Apply the packs before offset ``end`` as declared now, because a task accepts no packs from before an edit."""
        asyncio.run(self._process(self._open_stage(partition), end, listener))
        return TablePartition(partition.table, end)

    def redistribute(
        self, sources: Sequence[StoredTable], count: int
    ) -> tuple[list[StoredTable], rewriting.ChoosePartitions]:
        self._report(ProgressUpdate(self._step.name, "distributing its rows"))
        return self._divide(sources, self._step.table, count)

    def hand_over(
        self, sources: Sequence[TablePartition], tables: Sequence[StoredTable], origin_offsets: Sequence[int]
    ) -> list[TablePartition]:
        """Return the rebuilt tasks, set to continue at the ends of the task topic with routers of the new generation.

        Args:
            sources: the result of `fill_all`.
            tables: the tasks that were made from ``sources``, possibly by redistributing their rows.
            origin_offsets: where the new routers begin in the origin.
        """
        next_number = max(source.table.number_at(source.next_offset) for source in sources)
        deletions = tuple(span for source in sources for span in source.table.history.deletions)
        if self._recipe.log == "recreated":
            tables[0].history = tables[0].history.with_missing(self._inputs.skipped_records)
        partitions = []
        for table, end in zip(tables, self._deployed.log.end_offsets, strict=True):
            event_base = max(next_number - (end << table.declared.division.slot_bits), 0)
            table.history = replace(
                replace(table.history, deletions=deletions).on_new_log(event_base, origin_offsets),
                origin_id="" if self._recipe.log == "copied" else self._deployed.origin_log.topic_id,
                router_generation=self._generation,
                router_start=tuple(origin_offsets),
            )
            partitions.append(TablePartition(table, end))
        return partitions

    def _divide(
        self, sources: Sequence[StoredTable], keyed: SqlTable, count: int
    ) -> tuple[list[StoredTable], rewriting.ChoosePartitions]:
        """Return ``count`` new tasks with the rows of ``sources``, assigned by the key of ``keyed``, and that assignment."""
        chooser = TaskChooser(keyed, self._inputs.schema, count)
        targets = [open_table(sources[0].declared, self._deployed.workspace, task) for task in range(count)]
        histories = combine_histories([source.history for source in sources], count)
        for target, history in zip(targets, histories, strict=True):
            target.reset(replace(history, origin_offsets=sources[0].history.origin_offsets))

        def choose(rows: pa.Table, partition: int) -> I64:
            return chooser.for_rows(rows)

        rewriting.redistribute(sources, targets, choose)
        return targets, choose

    # --- the task topic

    def _read_tail(
        self, source: PartitionInput, listener: LogListener, replay: EditReplay, invalid_ids: list[I64]
    ) -> StoredTable:
        """Return a task with its stored rows and its tail."""
        deployed = source.deployed
        partition = self._keep_rows(source, invalid_ids)
        table = partition.table
        if self._inputs.rereads_origin or not self._inputs.has_tail(deployed):
            return table
        origin_offsets = deployed.history.origin_offsets
        # Each edit has raised the generation of the routers, so a tail lies between two of them.
        edits = self._inputs.last_rebuild.edits
        edit_number = sum(not count_between(origin_offsets, edit.end_offsets) for edit in edits)
        stage = self._open_before_edit(partition, replay, edit_number)
        missing_records = table.history.missing_records
        if partition.next_offset < deployed.next_offset:
            table.history = replace(table.history, origin_offsets=())
            asyncio.run(self._process(stage, deployed.next_offset, listener))
        table.history = replace(table.history, origin_offsets=origin_offsets, missing_records=missing_records)
        asyncio.run(self._process(stage, self._deployed.log.end_offsets[deployed.number], listener))
        return table

    def _leave_task_log(self, tables: Sequence[StoredTable]) -> list[TablePartition]:
        """Prepare tasks for the packs that `_route` makes in memory, instead of those in the task topic."""
        deployed = self._deployed
        if self._regroups_keys:
            tables, _ = self._divide(tables, tables[0].declared, len(tables))
        for table in tables:
            origin_offsets = table.history.origin_offsets or (0,)  # without any, it would not notice a gap
            table.history = replace(table.history, origin_offsets=origin_offsets, router_generation=0)
        offset = max([0, *deployed.log.end_offsets, *(partition.next_offset for partition in deployed.partitions)])
        return [TablePartition(table, offset + _SKIPPED_OFFSETS) for table in tables]

    # --- the origin

    @property
    def _regroups_keys(self) -> bool:
        """Whether a changing table's rows must first move to their keys' tasks, as producers may have used another hash."""
        return (self._deployed.was_unrouted or self._deployed.has_split_keys) and bool(self._step.table.primary_key)

    def _read_origin(
        self, stages: Sequence[PartitionStage], end_offsets: Sequence[int], listeners: Sequence[LogListener]
    ) -> None:
        """Give all tasks their records before some offsets of the origin, and repeat the deletions and erasures among them."""
        undone_statements = {one for stage in stages for one in stage.operators_of(TableOperator)[0].undone_statements}
        for correction in self._inputs.corrections:
            if correction.statement in undone_statements or count_between(end_offsets, correction.offsets):
                continue
            asyncio.run(self._route(stages, correction.offsets, listeners))
            for mark in correction.marks:
                records = [
                    mark.as_record(stage.plan, stage.partition)
                    for stage in stages
                    if not count_between(correction.done_offsets, _find_table(stage).history.origin_offsets)
                ]
                asyncio.run(_deliver(records, stages, listeners, self._inputs.settings.clients.now_ms()))
        asyncio.run(self._route(stages, end_offsets, listeners))

    async def _route(
        self, stages: Sequence[PartitionStage], end_offsets: Sequence[int], listeners: Sequence[LogListener]
    ) -> None:
        """Give all tasks their records before some offsets of the origin."""
        inputs = self._inputs
        if not inputs.has_same_origin or not stages:
            return
        tables = list(map(_find_table, stages))
        log_ends = self._deployed.origin_log.end_offsets
        ends = find_least_offsets([end_offsets, log_ends])[: len(log_ends)]
        stored_offsets = find_least_offsets(table.history.origin_offsets for table in tables)
        if not count_between(stored_offsets, ends):
            return
        readable_offsets = find_greatest_offsets([stored_offsets, inputs.available_origin_offsets])
        firsts = list(map(min, readable_offsets, ends, strict=False))
        is_keyed_as_declared = inputs.rereads_origin or self._regroups_keys
        keyed = tables[0].declared if is_keyed_as_declared else self._deployed.keyed_table
        division = replace(keyed.division, tasks=len(stages))
        packer = Packer(replace(keyed, division=division), inputs.schema, inputs.registry, firsts)
        await _deliver(packer.pack([]), stages, listeners, self._inputs.settings.clients.now_ms())  # shows any gap
        if not (total := count_between(firsts, ends)):
            return
        async for merged in inputs.read_origin(firsts, ends):
            await _deliver(
                await asyncio.to_thread(packer.pack_merged, merged),
                stages,
                listeners,
                self._inputs.settings.clients.now_ms(),
            )
            done = count_between(firsts, merged.next_offsets.tolist())
            self._report(ProgressUpdate(self._step.name, f"records of {keyed.topic}", done, total))


def _find_table(stage: PartitionStage) -> StoredTable:
    return stage.operators_of(TableOperator)[0].table


async def _deliver(
    records: Sequence[ProducerRecord], stages: Sequence[PartitionStage], listeners: Sequence[LogListener], now_ms: int
) -> None:
    """Give each stage the records for its task, as if they were the next ones in its partition of the task topic."""
    by_task = defaultdict(list)
    for record in records:
        by_task[record.partition].append(record)
    for stage, listener in zip(stages, listeners, strict=True):
        numbered = enumerate(by_task[stage.partition], stage.next_offset)
        plain = [PlainRecord(offset, now_ms, one.key, one.value, one.headers) for offset, one in numbered]
        batch = columns_of(stage.plan.topic, stage.partition, plain, stage.next_offset + len(plain))
        await listener.process(stage, batch, batch.next_offset)
