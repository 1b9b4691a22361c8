"""Decides which stored rows and which records make up a table after a change, and what the table lacks then.

`fluvial plan` and `fluvial apply` both use this. Each partition keeps its stored rows up to some offset, and reads the records
from there on from Kafka or the archive. The table's "recipe" has the plan's decisions, such as whether to read the log again. A
partition's history says which columns it has stored in which "periods", how many records it has missed, and where deletions are.
This module is for division 0, and `RoutedInputs` handles routed tables.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.transport.deployment import TableRebuild
from fluvial.base.transport.erased import AnnouncedDeletion
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.views.deployed_tables import DeployedPartition, DeployedTable
from fluvial.deployment.changes.views.table_changes import TableRecipe
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.log.sources import ArchiveSource, TopicSource, archived_ranges
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.tables.completeness import TableLacks, find_lacks
from fluvial.stream_apps.views.tables.history import BEFORE_LOG, TableHistory


@dataclass(frozen=True, slots=True)
class PartitionInput:
    """The input of one partition: its stored rows before ``first_offset``, which have this ``history``, and all later records."""

    deployed: DeployedPartition
    first_offset: int
    history: TableHistory


@dataclass(frozen=True)
class TableInputs:
    """The inputs of a table without a router. Blocking.

    Attributes:
        schema: the Avro schema of the table's records.
        deployed: the table's stored state, and the offsets of its topics.
        last_rebuild: the table's last recorded rebuild. Its ``keeps_below`` is set if the table has rows of a lost log, and its
            ``combines_partitions`` if rows have moved between partitions.
    """

    settings: Settings
    registry: Registry
    schema: Mapping[str, Any]
    deployed: DeployedTable
    last_rebuild: TableRebuild
    recipe: TableRecipe

    @property
    def table(self) -> SqlTable:
        """The table as it is declared now."""
        return self.recipe.step.table

    @property
    def has_same_log(self) -> bool:
        """Whether the offsets of the stored rows are those of the present log."""
        return self.recipe.log in ("same", "copied") and not self.deployed.has_other_topic

    @property
    def has_same_origin(self) -> bool:
        """Whether the origin is still the topic that the stored rows came from. Without a router, this equals `has_same_log`."""
        return self.has_same_log

    @property
    def skips_expiry(self) -> bool:
        """Whether expiry marks are ignored while restored rows get the later records. Workers write new marks afterwards.

        An undo must ignore them, because the undone mistake may be a retention, or a view that has frozen wrong rows. So must a
        restore with an edit, because views that continue a snapshot could not read the records after the edit themselves.
        """
        return self.deployed.is_undone or (self.deployed.restored is not None and self.recipe.converts)

    @cached_property
    def available_offsets(self) -> list[int]:
        """The first offset of each partition that the log or the archive has."""
        return self._find_available_offsets(self.deployed.log)

    @cached_property
    def available_origin_offsets(self) -> list[int]:
        """The first offset of each partition that the origin or its archive has."""
        return self._find_available_offsets(self.deployed.origin_log)

    def _find_available_offsets(self, log: Log) -> list[int]:
        archive = self.settings.worker.archive
        uses_archive = archive and self.recipe.is_rebuilt and self.has_same_origin and any(log.first_offsets)
        archived = archived_ranges(str(archive), self.table.topic, log) if uses_archive else {}
        return [archived[number][0] if number in archived else first for number, first in enumerate(log.first_offsets)]

    @cached_property
    def partitions(self) -> list[PartitionInput]:
        """The input of each previous partition."""
        if not self.has_same_log:
            return [
                PartitionInput(one, one.next_offset, self._convert_history(one)) for one in self.deployed.partitions
            ]
        return list(map(self._choose_input, self.deployed.partitions))

    @property
    def skipped_records(self) -> int:
        """An upper bound for the number of records that Kafka has deleted before the table stored them."""
        if self.has_same_log:
            return sum(max(one.first_offset - one.deployed.next_offset, 0) for one in self.partitions)
        return sum(self.deployed.log.first_offsets) if self.recipe.log == "recreated" else 0

    def find_lacks(self, view: PlannedView | None = None) -> TableLacks:
        """Return the records and values that the table lacks afterwards; with a ``view``, those that its first input lacks."""
        of_new_log = TableHistory(missing_records=0 if self.has_same_log else self.skipped_records)
        return self._find_lacks([*self._list_histories(view), of_new_log])

    def _list_histories(self, view: PlannedView | None) -> list[TableHistory]:
        histories = {one.deployed.number: one.history for one in self.partitions}
        histories |= {number: fork.history for number, fork in self.choose_forks(view).items()} if view else {}
        return list(histories.values())

    def choose_forks(self, view: PlannedView) -> dict[int, DeployedPartition]:
        """Return a view's own copies (forks) of the table's rows, for the partitions in which these lack less than the table."""
        fields = view.fields_of(self.table.name)

        def count_lacks(history: TableHistory) -> tuple[int, int]:
            return len(self._find_lacks([history]).describe(fields)), history.missing_records

        of_table = [count_lacks(one.history) for one in self.partitions]
        if (
            self.recipe.log != "same"
            or self.recipe.redistributes
            or self.recipe.converts
            or not any(map(any, of_table))
        ):
            return {}
        if any(one.history.horizon_ms for one in self.deployed.partitions):  # frozen states complement the table's rows
            return {}
        forks = self.deployed.list_forks(view.name)
        return {fork.number: fork for fork in forks if count_lacks(fork.history) < of_table[fork.number]}

    def find_obstacle(self) -> str:
        """Return why workers cannot continue the table, if they cannot."""
        topic = self.table.topic
        return f"Kafka has deleted records of {topic} that it has not stored" if self.skipped_records else ""

    def list_missed_deletions(self) -> list[AnnouncedDeletion]:
        """Return the ``DELETE`` statements that the rows may lack and that cannot be repeated. Only routed tables have any."""
        return []

    def list_origin_starts(self) -> list[int] | None:
        """Return from which offsets the table's own topic is read, if it continues the stored rows."""
        return [one.first_offset for one in self.partitions] if self.has_same_log else None

    def read(self, number: int, first: int, end: int) -> AsyncGenerator[RecordColumns]:
        """Yield the records of partition ``number`` from ``first`` to ``end``, from Kafka or the archive."""
        return read_with_archive(self.settings, self.table.task_topic, self.deployed.log, number, (first, end))

    def skip_deletions(self, deployed: DeployedPartition, first: int) -> int:
        """Return the least offset from ``first`` on at which reading can begin without bringing a deleted event back."""
        for span in self._convert_history(deployed).deletions:
            may_revive = span.first_offset < 0 or bool(self.table.identity)
            if may_revive and span.first_offset < first <= span.mark_offset < deployed.next_offset:
                return span.mark_offset + 1
        return first

    def _find_lacks(self, histories: Iterable[TableHistory]) -> TableLacks:
        return find_lacks(self.table, self.schema, histories, self.registry)

    def _convert_history(self, deployed: DeployedPartition) -> TableHistory:
        history = replace(deployed.history, missing_records=0) if self.recipe.forgets_gaps else deployed.history
        if not self.recipe.converts:
            return history
        history = self.deployed.edit.convert_history(history, self.registry)
        if history.deletions and self.deployed.edit.changes_keys:  # the repetitions of deleted events might count now
            return history.with_deletion(BEFORE_LOG, history.deletions[-1].mark_offset)
        return history

    def _choose_input(self, deployed: DeployedPartition) -> PartitionInput:
        """Decide from which offset a partition's records are read, and what the history of the earlier rows is."""
        available = self.available_offsets[deployed.number]
        history = self._convert_history(deployed)
        first = self.skip_deletions(deployed, max(available, self._find_least_offset(deployed)))
        if first >= deployed.next_offset:
            return PartitionInput(deployed, first, history.with_missing(first - deployed.next_offset))
        has_rows_of_lost_log = bool(self.last_rebuild.keeps_below)
        if not first and not has_rows_of_lost_log:
            return PartitionInput(
                deployed, 0, TableHistory(horizon_ms=history.horizon_ms, event_base=history.event_base)
            )
        history = self._drop_later_periods(history, deployed, first)
        if not has_rows_of_lost_log and not self.last_rebuild.combines_partitions:
            history = replace(history, missing_records=min(history.missing_records, first))
        return PartitionInput(deployed, first, history)

    def _drop_later_periods(self, history: TableHistory, deployed: DeployedPartition, first: int) -> TableHistory:
        first_ms = asyncio.run(self._read_first_timestamp(deployed.number, first, deployed.next_offset))
        later_periods = [period for period in history.periods[1:] if (period.first_ms or 0) < first_ms]
        return replace(history, periods=(*history.periods[:1], *later_periods))

    def _find_least_offset(self, deployed: DeployedPartition) -> int:
        """Return from where the records of a partition can replace stored rows."""
        table = self.table
        last = self.last_rebuild
        is_whole = not any(self.available_offsets) and not last.keeps_below
        was_changing = "primary key" in self.deployed.description
        if not self.recipe.rereads or (was_changing and not table.primary_key and not is_whole):
            return deployed.next_offset
        # Rows that have moved are read again in all partitions or in none.
        if is_whole and last.combines_partitions:
            is_whole = not any(self._convert_history(one).has_unrepeatable_deletion for one in self.deployed.partitions)
        # The log does not say which of two partitions has the newer version of a key.
        if is_whole and not (last.combines_partitions and table.primary_key):
            return 0
        if (last.combines_partitions or last.keeps_below) and last.inputs:  # earlier rows have lost their offsets
            return min(dict(enumerate(last.inputs[0].first_offsets)).get(deployed.number, 0), deployed.next_offset)
        return 0

    async def _read_first_timestamp(self, number: int, first: int, end: int) -> float:
        async with aclosing(self.read(number, first, end)) as batches:
            async for records in batches:
                if len(timestamps := records.timestamp[records.offset >= first]):
                    return int(timestamps[0])
        return float("inf")


async def read_with_archive(
    settings: Settings, topic: str, log: Log, number: int, bounds: tuple[int, int]
) -> AsyncGenerator[RecordColumns]:
    """Yield the records of partition ``number`` within ``bounds``, the first offset and the end.

    Records that Kafka has deleted come from the archive. The first batch may begin before the first offset.
    """
    first, end = bounds
    log_start = min(max(log.first_offsets[number], first), end)
    if first < log_start:
        archive = ArchiveSource(str(settings.worker.archive), topic)
        async for batch in archive.read({number: (first, log_start)}):
            yield before_offset(batch.columns(), log_start)
    if log_start < end:
        async with TopicSource(settings.kafka, topic) as source:
            async for batch in source.read({number: (log_start, end)}):
                yield before_offset(batch.columns(), end)
