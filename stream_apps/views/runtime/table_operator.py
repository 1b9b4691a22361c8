"""The operator of a table: stores the rows of one partition, and hands their changes to the views that are at its offset.

A batch arrives cut into slices (see `schedule`), and each slice yields an "update": the changes that it has caused. Each kind of
doubt is logged once. The table list also has the frozen states of views, which nothing could compute again.
"""

import json
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.base.formats.avro.change_fields import describe_doubt
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.frozen_states import FROZEN, summarize_frozen
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.plan.views.table_schemas import describe_routing
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.schedule import BatchSlice
from fluvial.stream_apps.views.runtime.table_updates import (
    ReadEvents,
    TableUpdate,
    apply_slices,
    open_table,
    read_as_declared,
    report_outcomes,
)
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.storage.lost_files import naming_lost_files
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow, Operator, OperatorContext

log = logging.getLogger(__name__)

# The array with the JSON of `describe_routing`.
ROUTING = "routing"

# Takes an update, and the offset of its last record.
ObserveUpdate = Callable[[TableUpdate, int], None]


class TableOperator(Operator):
    """Stores one partition of a table. The `ViewGraph` runs it before the views. It publishes nothing."""

    def __init__(self, step: TableStep, context: OperatorContext) -> None:
        settings = context.settings
        workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
        self.name = step.name
        self.digest = step.digest
        self.generation = context.generation
        self.table = open_table(step.table, workspace, context.partition)
        self._logged_doubts: set[str] = set()
        self.read_events: ReadEvents = read_as_declared
        #: The undone SQL writes, whose records it leaves out. Workers have none: they begin after these, with seeds.
        self.undone_statements: Collection[str] = ()
        self.observe: ObserveUpdate | None = None
        #: The frozen states of its list, after a loss of the checkpoints. It passes them on until it has views again.
        self.rescued_states: Arrays = {}

    def store_rows(self, flow: Flow, slices: Sequence[BatchSlice]) -> list[TableUpdate]:
        """Apply a batch to the table.

        Raises:
            ViewResourceError: the disk cannot be used.
        """
        try:
            with naming_lost_files(self.name, self.table.declared.task_topic, self.table.partition):
                updates = apply_slices(self.table, flow, slices, self.read_events, self.undone_statements)
                return [self._note(flow, update) for update in updates]
        except ViewResourceError as error:
            table = self.table.declared
            place = f"{table.task_topic}[{self.table.partition}]"
            raise ViewResourceError(
                f"cannot store table {table.name} in {place}: {error.message}", hint=error.hint
            ) from None

    def _note(self, flow: Flow, update: TableUpdate) -> TableUpdate:
        report_outcomes(flow, update, self.name)
        if self.observe is not None:
            self.observe(update, int(flow.records.offset[update.records.last_record]))
        if update.before_expiry is not None:
            self.rescued_states = {}
        self.erasures += update.erased is not None and isinstance(update.records.erasure, ErasureMark)
        return update

    def process(self, flow: Flow) -> None:
        """Report new doubts. The graph has called `store_rows` already."""
        for doubt in sorted(self.table.doubts.keys() - self._logged_doubts):
            self._logged_doubts.add(doubt)
            log.warning("%s", describe_doubt(self.table.declared.name, doubt, self.table.doubts[doubt]))

    def skip(self, offsets: int) -> None:
        self.table.history = self.table.history.with_missing(offsets)

    def state(self) -> State:
        """Return the state. Its files never change, so they are not copied."""
        state = self.table.state() | with_prefix(FROZEN, self.rescued_states)
        if self.table.declared.division.is_routed:
            state[ROUTING] = np.frombuffer(json.dumps(describe_routing(self.table.declared)).encode(), np.uint8)
        return state

    def summarize(self) -> dict[str, Any]:
        summary: dict[str, Any] = {"history": self.table.history.to_json(), "rows": self.table.count_rows()}
        if self.table.doubts:
            summary["doubts"] = self.table.doubts
        if digests := sorted({name.partition(".")[0] for name in self.rescued_states}):
            states = {digest: part_of(digest, self.rescued_states) for digest in digests}
            summary |= summarize_frozen(self.table.history.horizon_ms, states)
        return summary

    def restore(self, arrays: Arrays) -> None:
        if ROUTING in arrays:
            self._require_routing(json.loads(arrays[ROUTING].tobytes()))
        self.table.restore(arrays)
        self.rescued_states = part_of(FROZEN, arrays)

    def _require_routing(self, stored: dict[str, str]) -> None:
        """Refuse a state that was stored with another record key. Routers with different keys would lose and double records."""
        table = self.table.declared
        renamed = {table.new_names.get(name, name): sql_type for name, sql_type in stored.items()}
        if describe_routing(table) not in (stored, renamed):
            raise CheckpointError(
                f"the record key of table {table.name} has changed since the last checkpoint",
                hint=f"use the current declarations, or {APPLY_HINT}",
            )

    def gauges(self) -> dict[metrics.MetricSpec, float]:
        return {metrics.TABLE_BYTES: sum(store.size_bytes for store in self.table.stores.values())}

    def state_bytes(self) -> int:
        return sum(store.inline_bytes for store in self.table.stores.values())
