"""Repeats the erasures that have followed a snapshot in the views that continue it, before these publish any row.

Otherwise a restore or an undo would bring back erased ids. The erasure marks come from the records of `kept_erasures`, or else
from the topics of the tables. When a mark passes a view, its nodes remove what they still store of the id. Frozen rows are no
longer in any node, only among the published rows, so they are dropped from those, as `fluvial erase` has done.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.results.rows import restore_rows
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import FrozenRows
from fluvial.deployment.changes.views.corrections import read_erasures
from fluvial.operations.apply.loading.rows import ContinuedRows
from fluvial.operations.apply.moving.settling import Settler
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.id_columns import id_columns_of_view
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.frozen_rows import find_frozen
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.origin_offsets import find_least_offsets
from fluvial.stream_apps.worker.stage import PartitionStage


def find_origin_offsets(partitions: Sequence[ListedTable], log: Log) -> Sequence[int] | None:
    """Return the offsets from which a table's own topic has the records that its stored ``partitions`` lack.

    Return None if the topic was replaced, or if Kafka has deleted some of these records.
    """
    histories = [TableHistory.from_json(one.component["history"]) for one in partitions]
    if any(history.origin_offsets for history in histories):
        topic_ids = {history.origin_id for history in histories}
        offsets = dict(enumerate(find_least_offsets(history.origin_offsets for history in histories)))
    else:
        topic_ids = {one.topic_id for one, history in zip(partitions, histories, strict=True) if history.periods}
        offsets = {one.partition: one.component["next_offset"] for one in partitions if one.topic_id == log.topic_id}
    first_offsets = [offsets.get(number, 0) for number in range(len(log.end_offsets))]
    return first_offsets if topic_ids <= {"", log.topic_id} and not log.has_deleted(first_offsets) else None


def read_later_marks(
    settings: Settings, topic: str, partitions: Sequence[ListedTable], erasure_number: int
) -> list[ErasureMark] | None:
    """Return the marks of a table that its snapshot may lack; None if Kafka has lost any. Blocking."""
    log = read_logs(settings, [topic]).get(topic, Log())
    if (first_offsets := find_origin_offsets(partitions, log)) is None:
        return None
    if erasure_number:  # if that erasure was still running, the tables are past its marks, but frozen rows have the id
        times = {(topic, number): erasure_number for number in range(len(first_offsets))}
        records = KafkaAdmin.connect(settings.kafka).first_since(times)
        later_offsets = [records[place][0] if place in records else log.end_offsets[place[1]] for place in times]
        first_offsets = find_least_offsets([first_offsets, later_offsets])
    corrections = asyncio.run(read_erasures(settings, topic, log, first_offsets))
    return [mark for correction in corrections for mark in correction.marks if isinstance(mark, ErasureMark)]


class RepeatedErasures:
    """Applies erasure marks, which are listed by table, to loaded views. Blocking.

    Create it before the views get later records. The ``settler`` runs the views, and ``rows`` has their published rows.
    """

    def __init__(
        self,
        marks: Mapping[str, Sequence[ErasureMark]],
        views: Iterable[PlannedView],
        settler: Settler,
        rows: ContinuedRows,
        now_ms: int,
    ) -> None:
        self._marks = marks
        self._settler = settler
        self._rows = rows
        self._now_ms = now_ms
        self._pairs = [(view, mark) for view in views for mark in self._list_marks(view.tables)]
        # The horizon of each table when a mark has passed it.
        self._horizons = defaultdict[ErasureMark, dict[str, int]](dict)
        for operator in (one for stage in settler.stages.values() for one in stage.operators_of(TableOperator)):
            name = operator.table.declared.name
            for mark in self._list_marks(marks):
                self._note_horizon(mark, name, operator.table.history.horizon_ms)
            operator.observe = self._observe
        # Some views have no time column that separates their frozen rows from later ones. Their rows with the id are dropped now,
        # before any later event arrives.
        for view, mark in self._pairs:
            if self._has_expired_events(view, mark) and self._find_frozen_rows(view, mark) is None:
                rows.drop(view, partial(_find_erased, view, mark, None))

    def append_marks(self, stage: PartitionStage) -> None:
        """Erase a partition of a table that will not meet the marks in its log."""
        marks = self._list_marks(step.table.name for step in stage.plan.tables)
        if records := [mark.as_record(stage.plan, stage.partition) for mark in marks]:
            self._settler.append(stage.plan.topic, stage.partition, records, self._settler.newest_record_ms)

    def drop_frozen_rows(self) -> None:
        """Drop the rows that were frozen at each erasure, once the views have processed all input."""
        for view, mark in self._pairs:
            if self._has_expired_events(view, mark) and (frozen := self._find_frozen_rows(view, mark)):
                self._rows.drop(view, partial(_find_erased, view, mark, frozen))

    def _list_marks(self, tables: Iterable[str]) -> list[ErasureMark]:
        return list(dict.fromkeys(mark for name in tables for mark in self._marks.get(name, ())))

    def _observe(self, update: TableUpdate, _offset: int) -> None:
        if isinstance(mark := update.records.erasure, ErasureMark):
            for known in (one for one in self._horizons if one.salt == mark.salt):  # its column may be renamed
                self._note_horizon(known, update.table.declared.name, update.table.history.horizon_ms)

    def _note_horizon(self, mark: ErasureMark, table: str, horizon_ms: int) -> None:
        self._horizons[mark][table] = max(self._horizons[mark].get(table, 0), horizon_ms)

    def _select_horizons(self, view: PlannedView, mark: ErasureMark) -> dict[str, int]:
        return {name: time_ms for name, time_ms in self._horizons[mark].items() if time_ms and name in view.tables}

    def _has_expired_events(self, view: PlannedView, mark: ErasureMark) -> bool:
        return bool(self._select_horizons(view, mark) and id_columns_of_view(view, mark.column))

    def _find_frozen_rows(self, view: PlannedView, mark: ErasureMark) -> FrozenRows | None:
        return Completeness(view, self._select_horizons(view, mark), {}, self._now_ms).find_incomplete_rows()


def drop_erased_rows(view: PlannedView, marks: Iterable[ErasureMark], entries: pa.Table) -> pa.Table:
    """Return some saved rows of a view without those that have an id of a later erasure."""
    for mark in marks:
        entries = entries.filter(~_find_erased(view, mark, None, entries))
    return entries


def _find_erased(view: PlannedView, mark: ErasureMark, frozen: FrozenRows | None, entries: pa.Table) -> Mask:
    rows = restore_rows(view.layout, entries)
    has_id = mark.find_rows(rows, id_columns_of_view(view, mark.column))
    return has_id if frozen is None else has_id & find_frozen(rows, frozen)
