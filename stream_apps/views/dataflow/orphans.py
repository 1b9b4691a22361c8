"""Removes what later nodes still store of an erased id's expired events. See `plan.expiry.orphans`."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import U8
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, RunnerWrapper, Status
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.expiry.orphans import OrphanSearch, plan_orphan_search
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, Access
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import REMOVED, chain_changes, numbers_of, take_rows, with_sign
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of


@dataclass(frozen=True, slots=True)
class PendingErasure:
    """A mark that a node has yet to apply, with the horizons and the clock of the last epoch before it."""

    mark: ErasureMark
    horizons: Mapping[str, int]
    clock_ms: int

    @classmethod
    def from_array(cls, array: U8) -> Self:
        """Undo `as_array`."""
        fields = json.loads(array.tobytes())
        return cls(ErasureMark(**fields["mark"]), fields["horizons"], fields["clock_ms"])

    def as_array(self) -> U8:
        """Return the stored form."""
        return np.frombuffer(json.dumps(asdict(self), sort_keys=True).encode(), np.uint8)


class OrphanRemover(RunnerWrapper):
    """Gives a node the removals of erased orphans. Events that follow a mark are no orphans, so they may arrive meanwhile."""

    def __init__(self, inner: NodeRunner, view: PlannedView) -> None:
        super().__init__(inner)
        self._view = view
        self.pending: list[PendingErasure] = []

    @property
    def status(self) -> Status:
        status = self._inner.status
        return status._replace(is_dirty=True) if self.pending else status

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table | None:
        outputs = [super().refresh(inputs, context)]
        # A dirty node may have removals that it has not applied to its store.
        while self.pending and not self._inner.status.is_dirty:
            erasure = self.pending[0]
            frontiers = Frontiers(self._view, erasure.horizons, erasure.clock_ms)
            # Later nodes rely on getting no change from before the frontier. To them, these rows are orphans.
            self.unwrap().expire(frontiers)
            search = plan_orphan_search(self._node, erasure.mark.column, frontiers)
            assert search is not None
            orphans = self._find_orphans(erasure.mark, search, context)
            if orphans is None:
                break
            del self.pending[0]
            if len(orphans):
                removals = with_sign(orphans.drop_columns([SCOPE, POSITION]), REMOVED)
                outputs.append(self._inner.refresh([removals], context))
        batches = [changes for changes in outputs if changes is not None]
        return chain_changes(batches) if batches else None

    def _find_orphans(self, mark: ErasureMark, search: OrphanSearch, context: RefreshContext) -> pa.Table | None:
        """Return None while changes are on their way to the node."""
        if search.frontier is not None:
            erased = self._read_erased(mark, search.id_column)
            is_orphan = np.zeros(len(erased), np.bool_)
            for column, time in search.frontier.items():
                is_orphan |= positions_of(erased, Access(position=column)) < time
            return take_rows(erased, is_orphan)
        present_rows = context.read_input(self._node)
        if present_rows is None:
            return None
        orphans = self._read_erased(mark, search.id_column)
        for rows in present_rows if len(orphans) else ():
            orphans = take_rows(orphans, ~np.isin(numbers_of(orphans, ID), numbers_of(rows, ID)))
        return orphans

    def _read_erased(self, mark: ErasureMark, id_column: str) -> pa.Table:
        store = self.stores[0]
        parts = (take_rows(rows, mark.matches(rows[id_column].combine_chunks())) for rows in store.scan())
        erased = pa.concat_tables([store.empty, *parts]).combine_chunks()
        # A top N keeps copies of its first rows beyond the last position.
        return take_rows(erased, numbers_of(erased, POSITION) <= LAST)
