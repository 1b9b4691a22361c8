"""Computes the rows of a table before and after a change, in local files, for `fluvial plan` and `fluvial apply`.

`TableInputs` has decided which stored rows to keep and which records to read again. This module converts the kept rows to the
edited declaration, and passes the records through the same stage that a worker uses. Each record is decoded as the table was
declared when the record was written. A plan only counts the differences, and `fluvial apply` stores the result as seeds. The
"previous" partitions are those that the rows are stored in; `TableRows.redistribute` moves them into new ones.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.base.transport.deployment import DeploymentRecord, RecordedEdit
from fluvial.base.transport.erased import ErasedOffsets, read_skipped_by_views, select_records
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views import rewriting
from fluvial.deployment.changes.views.dead_letters import WatchedRecords, find_redriven_offsets
from fluvial.deployment.changes.views.deployed_tables import DeployedPartition
from fluvial.deployment.changes.views.edits.conversion import RowConversion
from fluvial.deployment.changes.views.edits.counts import EditCounts, count_conversion, count_differences
from fluvial.deployment.changes.views.edits.replay import EditReplay, record_edit
from fluvial.deployment.changes.views.table_inputs import PartitionInput, TableInputs
from fluvial.errors import LostFileError
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.messages.deletion_marks import list_undone_marks, read_deletion_marks
from fluvial.stream_apps.views.messages.expiry_marks import read_horizons
from fluvial.stream_apps.views.runtime.table_operator import ObserveUpdate, TableOperator
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.tables.history import TableHistory, combine_histories
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory


@dataclass(frozen=True, slots=True)
class LogListener:
    """The receivers of what happens while records are read. A plan needs none.

    Attributes:
        observe: gets each update of the table.
        publish_letters: publishes the dead letters of refused records.
        watched: notes which dead-lettered records the table accepts now.
    """

    observe: ObserveUpdate | None = None
    publish_letters: Callable[[Sequence[DeadLetter]], Awaitable[None]] | None = None
    watched: WatchedRecords | None = None

    async def process(self, stage: PartitionStage, records: RecordColumns, log_end: int) -> None:
        """Pass a batch through a stage that has only the table."""
        [operator] = stage.operators_of(TableOperator)
        operator.observe = self.observe
        process = partial(self.watched.process, stage) if self.watched else stage.process
        output = await asyncio.to_thread(process, records, log_end)
        if output.dead and self.publish_letters:
            await self.publish_letters(output.dead)


class TableRows:
    """Computes the rows of a table without a router. Blocking; it changes nothing on any server.

    ``generation`` is the table's generation after the change.
    """

    def __init__(
        self, inputs: TableInputs, plan: TopicPlan, generation: int, report: ReportProgress = no_report
    ) -> None:
        self._inputs = inputs
        self._recipe = inputs.recipe
        self._deployed = inputs.deployed
        self._step = inputs.recipe.step
        self._plan = replace(plan, steps=(self._step,))
        self._generation = generation
        self._report = report
        #: Whether it has passed over expiry marks, so that its rows no longer follow from the log.
        self.has_skipped_expiry = False

    # --- before

    @cached_property
    def unedited(self) -> list[StoredTable]:
        """The partitions under the previous declaration, with all acknowledged records."""
        tables = list(map(self._deployed.open_unedited, self._deployed.partitions))
        # The previous schema of a topic that is declared in Python is not known.
        if not self._inputs.has_same_log or SQL_TABLE not in self._inputs.schema:
            return tables
        for table, deployed, end in zip(
            tables, self._deployed.partitions, self._deployed.log.end_offsets, strict=False
        ):
            first = max(deployed.next_offset, self._inputs.available_offsets[deployed.number])
            if first < end:
                stage = self._open_unedited_stage(TablePartition(table, first))
                asyncio.run(self._process(stage, end, LogListener()))
        return tables

    def count_conversion(self) -> EditCounts:
        """Count the rows and values that converting each row to the edited declaration removes or alters."""
        if not self._deployed.edit.may_lose_values:
            return EditCounts()
        return count_conversion(self._deployed.edit, self.unedited, self._new_table(0, TableHistory()))

    @property
    def may_displace_rows(self) -> bool:
        """Whether the result may differ from the converted rows, because other records count after this or an earlier edit."""
        rereads_edited_log = self._recipe.rereads and self._is_edited
        undoes_deletions = bool(self._deployed.undone_statements)
        return rereads_edited_log or undoes_deletions or (self._recipe.converts and self._deployed.edit.changes_keys)

    def add_differences(self, counts: EditCounts, tables: Sequence[StoredTable]) -> EditCounts:
        """Return ``counts`` plus the rows that the rebuilt partitions ``tables`` have lost or gained for other reasons."""
        displaced_rows, new_rows = count_differences(self._deployed.edit, self.unedited, tables)
        rows = sum(table.count_rows() for table in self.unedited)
        return replace(counts, rows=rows, displaced_rows=displaced_rows, new_rows=new_rows)

    # --- after

    @property
    def _is_edited(self) -> bool:
        return self._recipe.converts or bool(self._inputs.last_rebuild.edits)

    @cached_property
    def edits(self) -> tuple[RecordedEdit, ...]:
        """The recorded edits of the table, and then the present one."""
        edits = self._inputs.last_rebuild.edits
        if self._recipe.converts and SQL_TABLE in self._inputs.schema:
            return *edits, record_edit(self._deployed.edit, self._deployed.origin_log.end_offsets, self._generation)
        return edits

    def preview(self) -> list[StoredTable]:
        """Return the partitions after the change."""
        tables = [partition.table for partition in self.fill_all(lambda _: LogListener())]
        return self.redistribute(tables, len(tables))[0] if self._recipe.redistributes else tables

    def fill_all(self, listen: Callable[[DeployedPartition], LogListener]) -> list[TablePartition]:
        """Return the result of `fill` for each previous partition. ``listen`` returns the listener for a partition."""
        return [self.fill(source, listen(source.deployed)) for source in self._inputs.partitions]

    def fill(self, source: PartitionInput, listener: LogListener) -> TablePartition:
        """Return a previous partition under the new declaration, with the records that workers will not read themselves."""
        invalid_ids: list[I64] = []
        partition = self._keep_rows(source, invalid_ids)
        if self._recipe.is_rebuilt and self._inputs.has_same_log:
            partition = self.read_log(partition, self._choose_end(source, listener), listener)
        erase_events(partition.table, invalid_ids)
        return partition

    def _choose_end(self, source: PartitionInput, listener: LogListener) -> int:
        """Return the offset up to which the rebuild reads a partition. Workers continue from there."""
        deployed = source.deployed
        log = self._deployed.log
        end = log.end_offsets[deployed.number]
        # Workers only know the present declaration and the present partitions.
        is_read_otherwise = self._is_edited or self._deployed.is_undone or self._inputs.last_rebuild.undone_deletions
        # They also know nothing of earlier dead letters.
        has_letters = listener.watched is not None and listener.watched.records
        if not (is_read_otherwise or has_letters or self._recipe.redistributes) and self._recipe.log == "same":
            read_offset = max(deployed.next_offset, self._deployed.find_read_offset(deployed.number))
            end = min(max(read_offset, log.first_offsets[deployed.number]), end)
        return end

    def read_log(self, partition: TablePartition, end: int, listener: LogListener) -> TablePartition:
        """Apply the records before an offset, each as the table was declared when it was written."""
        table = partition.table
        replay = EditReplay(self._step.table, self.edits, self._deployed.workspace)
        for number, edit in enumerate(self.edits):
            edit_offset = min(dict(enumerate(edit.end_offsets)).get(table.partition, 0), end)
            if partition.next_offset < edit_offset:
                stage = self._open_before_edit(partition, replay, number)
                asyncio.run(self._process(stage, edit_offset, listener))
                partition = TablePartition(table, edit_offset)
            replay.remove_invalid_events(number, table)
        if partition.next_offset >= end:
            return partition
        asyncio.run(self._process(self._open_stage(partition), end, listener))
        return TablePartition(table, end)

    def redistribute(
        self, sources: Sequence[StoredTable], count: int
    ) -> tuple[list[StoredTable], rewriting.ChoosePartitions]:
        """Return the partitions of the present or future log, and how their rows were chosen."""
        self._report(ProgressUpdate(self._step.name, "distributing its rows"))
        histories = [table.history for table in sources]
        if self._recipe.log == "recreated":
            histories.append(TableHistory(missing_records=self._inputs.skipped_records))
        targets = list(map(self._new_table, range(count), combine_histories(histories, count), strict=False))
        for source, target in zip(sources, targets, strict=False) if self._recipe.log == "same" else ():
            target.history = replace(target.history, deletions=source.history.deletions)
        choose: rewriting.ChoosePartitions = rewriting.keep_partition
        if self._recipe.redistributes or count != len(sources):
            choose = rewriting.partition_like_producers(self._step.table, self._inputs.schema, count)
        rewriting.redistribute(sources, targets, choose)
        return targets, choose

    def _keep_rows(self, source: PartitionInput, invalid_ids: list[I64]) -> TablePartition:
        """Return a partition with the stored rows that stay, converted if necessary, and the offset at which to read on.

        Invalid events with an identity stay for now, so that their repetitions in the log are still recognized. Their ids are
        added to ``invalid_ids``, for the caller to remove them later.
        """
        deployed = source.deployed
        table = self._new_table(deployed.number, source.history)
        if deployed.number >= self._deployed.partition_count:  # it must refuse the repetitions of expired events too
            horizon_ms = max(partition.history.horizon_ms for partition in self._deployed.partitions)
            table.history = replace(table.history, horizon_ms=horizon_ms)
        if not source.history.periods:
            return TablePartition(table, source.first_offset)
        stored = self._deployed.open_unedited(deployed) if self._recipe.converts else self._deployed.open(deployed)
        if not self._recipe.rereads and not self._recipe.converts:
            stored.history = table.history
            return TablePartition(stored, source.first_offset)
        self._report(ProgressUpdate(self._step.name, f"copying the rows of partition {deployed.number}"))
        if stored.declared.primary_key:
            rewriting.copy_versions(stored, table, self._deployed.edit.cleared_names)
            return TablePartition(table, source.first_offset)
        conversion = RowConversion.between(stored, table, self._deployed.edit.cleared_names)

        def convert(rows: pa.Table) -> pa.Table:
            if not table.declared.identity:
                return conversion.select_valid(rows)
            converted = conversion.convert(rows)
            if converted.is_invalid.any():
                invalid_ids.append(numbers_of(rows, ID)[converted.is_invalid])
            return converted.rows

        events = map(convert, self._read_events(stored, table))
        next_offset = rewriting.copy_events_before(events, table, source.first_offset, deployed.next_offset)
        if (safe_offset := self._inputs.skip_deletions(deployed, next_offset)) > next_offset:
            return self._keep_rows(replace(source, first_offset=safe_offset), invalid_ids)
        return TablePartition(table, next_offset)

    def _read_events(self, stored: StoredTable, target: StoredTable) -> Iterator[pa.Table]:
        for number, run in enumerate(stored.store.runs):
            try:
                yield stored.read_part(number)
            except LostFileError as error:
                if not self._recipe.accepts_losses:
                    hint = "restore it from a backup, or give --archive. --incomplete drops its rows"
                    raise ChangeError(f"cannot rebuild {self._step.name}: {error.message}", hint=hint) from None
                target.history = target.history.with_missing(run.rows)

    def _new_table(self, number: int, history: TableHistory) -> StoredTable:
        table = open_table(self._step.table, self._deployed.workspace, number)
        table.reset(history)
        return table

    # --- the log

    @cached_property
    def erased_offsets(self) -> Mapping[str, ErasedOffsets]:
        """The offsets of the records that the table must skip, such as erased and redriven ones, under the name of its step."""
        name = self._step.name
        kafka = self._inputs.settings.kafka
        skipped = dict(read_skipped_by_views(kafka, [self._plan.origin_topic], {name: self._generation})[name])
        if self._recipe.is_rebuilt and self._inputs.has_same_origin:
            for place, offsets in find_redriven_offsets(self._inputs).items():
                skipped[place] = np.union1d(skipped.get(place, offsets), offsets)
        return {name: skipped}

    def _open_before_edit(self, partition: TablePartition, replay: EditReplay, number: int) -> PartitionStage:
        """Return a stage for the records just before one of `edits`, or for those after the last."""
        if number == len(self.edits):
            return self._open_stage(partition)
        stage = self._open_stage(partition, replay.declare_for_decoding(number))
        [operator] = stage.operators_of(TableOperator)
        operator.read_events = partial(replay.read_events, number)
        return stage

    def _open_unedited_stage(self, partition: TablePartition) -> PartitionStage:
        """Return a stage that reads records as workers do before the change."""
        stage = self._open_stage(partition, partition.table.declared)
        [operator] = stage.operators_of(TableOperator)
        operator.undone_statements = set(operator.undone_statements).difference(self._deployed.undone_statements)
        return stage

    def _open_stage(self, partition: TablePartition, deployed: SqlTable | None = None) -> PartitionStage:
        """Return a stage that continues a partition. It decodes records with the present declaration, or a previous one."""
        plan = self._plan
        settings = self._inputs.settings.worker
        schema: Mapping[str, Any] = self._inputs.schema
        if deployed is not None:
            schema = table_schema(deployed)
            plan = replace(plan, event_time=table_topic(deployed).event_time)
        if deployed is not None or self._deployed.is_undone:
            # Too many dead letters may be the very reason for the edit.
            settings = settings.model_copy(update={"dead_letter_ratio": float("inf"), "dead_letter_run": sys.maxsize})
        factory = StageFactory(
            settings,
            {plan.topic: plan},
            {plan.topic: Decoder(schema, self._inputs.registry)},
            {plan.topic: len(self._deployed.log.end_offsets)},
            DeploymentRecord(settings.generation),
            skipped_by_views=self.erased_offsets,
            passed=PassedRanges(self._inputs.settings.kafka),
        )
        stage = continue_partition(factory, partition)
        [operator] = stage.operators_of(TableOperator)
        operator.undone_statements = self._inputs.last_rebuild.undone_deletions
        return stage

    def _skip_expiry(self, records: RecordColumns) -> RecordColumns:
        if not self._inputs.skips_expiry or not (mark_offsets := list(read_horizons(records))):
            return records
        self.has_skipped_expiry = True
        return _drop_records(records, mark_offsets)

    async def _process(self, stage: PartitionStage, end: int, listener: LogListener) -> None:
        """Pass the records from the offset of a stage to ``end`` through it, without the marks that the change ignores."""
        [operator] = stage.operators_of(TableOperator)
        first = stage.next_offset
        async for fetched in self._inputs.read(stage.partition, first, end):
            records = _drop_records(fetched, list_undone_marks(fetched, operator.undone_statements))
            if not self._recipe.accepts_losses:
                _require_fitting_deletions(operator.table.declared, records, first)
            await listener.process(stage, self._skip_expiry(records), end)
            activity = f"records of partition {stage.partition}"
            self._report(ProgressUpdate(self._step.name, activity, records.next_offset - first, end - first))


def _drop_records(records: RecordColumns, offsets: Sequence[int]) -> RecordColumns:
    return select_records(records, np.flatnonzero(~np.isin(records.offset, offsets))) if offsets else records


def erase_events(table: StoredTable, id_parts: Sequence[I64]) -> None:
    """Remove the events with some ids."""
    if id_parts:
        ids = np.concatenate(id_parts)
        table.erase(lambda events: np.isin(numbers_of(events, ID), ids))


def continue_partition(factory: StageFactory, partition: TablePartition) -> PartitionStage:
    """Return a stage whose steps all begin at the offset of a partition, and whose table is that partition."""
    stage = factory.new_stage(partition.table.declared.task_topic, partition.table.partition)
    [operator] = stage.operators_of(TableOperator)
    operator.table = partition.table
    for branch in stage.branches:
        branch.next_offset = partition.next_offset
    return stage


def _require_fitting_deletions(table: SqlTable, records: RecordColumns, first_offset: int) -> None:
    """Raise a `ChangeError` if a batch has a deletion mark from ``first_offset`` on that does not fit the declared table.

    A rebuild must apply each ``DELETE`` again. After some edits, its mark no longer identifies the events that it has deleted.
    """
    for offset, mark in read_deletion_marks(records).items():
        if offset >= first_offset and not mark.fits(table):
            raise ChangeError(
                f"no checkpoint of table {table.name} has the DELETE at {records.topic}[{records.partition}]@{offset}, "
                "which cannot be repeated after this edit",
                hint="let workers with the previous declaration write a checkpoint, and try again. "
                "With --incomplete, deleted events may come back",
            )
