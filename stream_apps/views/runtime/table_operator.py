"""The operator of a table: stores the rows of one partition, and hands their changes to the views that are at its offset."""

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any, Self

from fluvial.diagnostics import metrics
from fluvial.formats.avro.change_fields import describe_doubt
from fluvial.plan.digests import Fingerprint
from fluvial.stream_apps.checkpoints.frozen_states import FROZEN, summarize_frozen
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays, Flow, Operator, OperatorContext
from fluvial.stream_apps.views.plan.nodes import ID, SIGN
from fluvial.stream_apps.views.plan.step import TableStep
from fluvial.stream_apps.views.runtime.schedule import cut_batch
from fluvial.stream_apps.views.runtime.table_updates import (
    ReadEvents,
    TableUpdate,
    apply_parts,
    open_table,
    read_as_declared,
    reject_expired,
)
from fluvial.stream_apps.views.runtime.view_runner import ViewPart
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.storage.lost_files import naming_lost_files
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.stored import RECORD_OFFSET, RECORD_TIME

log = logging.getLogger(__name__)

# From so many changes on, all views keep the same segment until their refreshes. They collect fewer ones themselves.
SHARED_ROWS = 1_000

# Takes an update, and the offset of its last record.
ObserveUpdate = Callable[[TableUpdate, int], None]


class TableOperator(Operator):
    """It publishes nothing. ``readers`` has the parts of each view that shares it."""

    @classmethod
    def from_step(cls, step: TableStep, context: OperatorContext) -> Self:
        return cls(step, context)

    def __init__(self, step: TableStep, context: OperatorContext) -> None:
        settings = context.settings
        workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
        self.name = step.name
        self.fingerprint = Fingerprint(step.digest)
        self.generation = context.generation
        self._workspace = workspace
        self.table = open_table(step.table, workspace, context.partition)
        self.readers: dict[str, list[ViewPart]] = {}
        self._logged_doubts: set[str] = set()
        self.read_events: ReadEvents = read_as_declared
        self.observe: ObserveUpdate | None = None
        #: The frozen states of its list, after a loss of the checkpoints. It passes them on until it has views again.
        self.rescued_states: Arrays = {}

    def process(self, flow: Flow) -> None:
        """Store a batch, and leave a `TableUpdate` for each of its parts in ``flow.shared``.

        Raises:
            ViewResourceError: the disk cannot be used.
        """
        schedules = [part.schedule for parts in self.readers.values() for part in parts]
        updates = flow.shared[self.name] = []
        try:
            with naming_lost_files(self.name, self.table.declared.topic, self.table.partition):
                for update in apply_parts(self.table, flow, cut_batch(flow, schedules), self.read_events):
                    updates.append(self._share_changes(update))
                    reject_expired(flow, update, self.name)
                    if self.observe is not None:
                        self.observe(update, int(flow.records.offset[update.part.last_record]))
                    if update.before_expiry is not None:
                        self.rescued_states = {}
                    self.erasures += update.erased is not None
                    flow.report_progress()
        except ViewResourceError as error:
            table = self.table.declared
            place = f"{table.topic}[{self.table.partition}]"
            raise ViewResourceError(
                f"cannot store table {table.name} in {place}: {error.message}", hint=error.hint
            ) from None
        for doubt in sorted(self.table.doubts.keys() - self._logged_doubts):
            self._logged_doubts.add(doubt)
            log.warning("%s", describe_doubt(self.table.declared.name, doubt, self.table.doubts[doubt]))

    def _share_changes(self, update: TableUpdate) -> TableUpdate:
        """In a backlog, a copy for each view would flood the cache and the checkpoints."""
        if update.changes is None or len(update.changes) < SHARED_ROWS or len(self.readers) < 2:
            return update
        views = [part.view for parts in self.readers.values() for part in parts if part.dataflow.reads_table]
        fields = {field for view in views for field in view.fields_of(self.table.declared.name)}
        changes = update.changes.select([ID, SIGN, RECORD_OFFSET, RECORD_TIME, *sorted(fields)])

        @cache
        def store_changes() -> Segment:
            return Segment(self._workspace, serialize_rows(changes), is_brief=True)

        return replace(update, store_changes=store_changes)

    def skip(self, offsets: int) -> None:
        self.table.history = self.table.history.with_missing(offsets)

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return the state. Its files never change, so they are not copied."""
        return self.table.state() | with_prefix(FROZEN, self.rescued_states)

    def summarize(self) -> dict[str, Any]:
        summary: dict[str, Any] = {"history": self.table.history.to_json(), "rows": self.table.count_rows()}
        if self.table.doubts:
            summary["doubts"] = self.table.doubts
        if digests := sorted({name.partition(".")[0] for name in self.rescued_states}):
            states = {digest: part_of(digest, self.rescued_states) for digest in digests}
            summary |= summarize_frozen(self.table.history.horizon_ms, states)
        return summary

    def restore(self, arrays: Arrays) -> None:
        self.table.restore(arrays)
        self.rescued_states = part_of(FROZEN, arrays)

    def gauges(self) -> dict[metrics.MetricSpec, float]:
        return {metrics.TABLE_BYTES: sum(store.size_bytes for store in self.table.stores.values())}

    def state_bytes(self) -> int:
        return sum(store.inline_bytes for store in self.table.stores.values())
