"""Tells the frozen rows of a view, which a rebuild has left as they were, from the rows that it computes.

Computing frozen rows again would give incomplete values. Here, a "cutoff" (`FrozenRows`) is a column and a time: rows before it
are frozen. A view publishes no changes of its frozen rows. A reader begins with the stored frozen rows of the scanned view, and
ignores the changes that are computed for them.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple, dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.transport.deployment import DeploymentRecord, FrozenRows
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Access, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import take_rows
from fluvial.stream_apps.views.storage.hashing import positions_of
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.worker.operators.protocol import Arrays

_CUTOFFS = "scan_cutoffs"


def find_frozen(rows: pa.Table, frozen: FrozenRows) -> Mask:
    """Return which rows are frozen. Those without a time never are."""
    return positions_of(rows, Access(position=frozen.column)) < 1000 * frozen.before_ms


def find_any_frozen(rows: pa.Table, cutoffs: Iterable[FrozenRows]) -> Mask:
    """Return which rows are before any of the cutoffs."""
    is_frozen = np.zeros(len(rows), np.bool_)
    for cutoff in cutoffs:
        is_frozen |= find_frozen(rows, cutoff)
    return is_frozen


def drop_frozen(view: PlannedView, last_changes: pa.Table, deployment: DeploymentRecord) -> pa.Table:
    """Return the changes of a view's last node that it may publish. The others may lack expired events."""
    if (frozen := deployment.view_rebuild(view.name).frozen_rows) is None:
        return last_changes
    return _drop_before(view, last_changes, [frozen])


def _drop_before(view: PlannedView, last_changes: pa.Table, cutoffs: Iterable[FrozenRows]) -> pa.Table:
    of_outputs = (FrozenRows(view.output_by_name[cutoff.column], cutoff.before_ms) for cutoff in cutoffs)
    return take_rows(last_changes, ~find_any_frozen(last_changes, of_outputs))


@dataclass(frozen=True, slots=True)
class FrozenScan:
    """The frozen rows that a new reader takes from the stored rows of a scanned view, in one partition.

    Attributes:
        cutoffs: it takes the rows that are before one of these.
        segments: all rows of the partition, with `ID`, `SIGN` and the columns of that view.
    """

    cutoffs: tuple[FrozenRows, ...]
    segments: Sequence[Segment]

    def read(self, scan: ViewScan) -> Iterator[pa.Table]:
        """Yield the frozen rows with the columns of a scan."""
        for rows in (segment.open() for segment in self.segments):
            if len(frozen_rows := take_rows(rows, find_any_frozen(rows, self.cutoffs))):
                yield frozen_rows.select([ID, SIGN, *(scan.fields[column] for column in scan.columns)])


class ScanCutoffs:
    """The cutoffs before which a reader has got a scanned view's stored rows. Computed rows before them may lack events."""

    def __init__(self) -> None:
        # By the name of a view, and by its column.
        self._times: dict[str, dict[str, int]] = {}

    def add(self, view_name: str, cutoffs: Iterable[FrozenRows]) -> None:
        """Ignore the changes of a scanned view's rows before these cutoffs from now on."""
        for column, before_ms in map(astuple, cutoffs):
            times = self._times.setdefault(view_name, {})
            times[column] = max(times.get(column, before_ms), before_ms)

    def extend(self, other: "ScanCutoffs") -> None:
        """Add the cutoffs of another partition."""
        for name in other._times:
            self.add(name, other._list(name))

    def _list(self, view_name: str) -> list[FrozenRows]:
        return [FrozenRows(*item) for item in self._times[view_name].items()]

    def drop_frozen(self, scan: ViewScan, last_changes: pa.Table) -> pa.Table:
        """Return the changes of a scanned view without those of its frozen rows."""
        if scan.view_name not in self._times:
            return last_changes
        return _drop_before(scan.view, last_changes, self._list(scan.view_name))

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        text = json.dumps(self._times, sort_keys=True)
        return {_CUTOFFS: np.frombuffer(text.encode(), np.uint8)} if self._times else {}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._times = json.loads(arrays[_CUTOFFS].tobytes()) if _CUTOFFS in arrays else {}
