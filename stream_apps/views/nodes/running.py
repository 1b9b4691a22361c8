"""Runs a `RunningWindow`: computes the rows from the earliest change on, and takes the rest from the output before it."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.views.nodes.reach import find_needed
from fluvial.stream_apps.views.nodes.recomputing import Recomputer
from fluvial.stream_apps.views.plan.nodes import Access, Reach, RunningWindow
from fluvial.stream_apps.views.storage.changes import Failure
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.workspace import Workspace

_PRECEDING_ROW = Access(before=Reach(rows=1))


class RunningRecomputer(Recomputer):
    """A change makes the rest of its scope dirty, and portions begin at its start. So all earlier output is up to date."""

    def __init__(self, node: RunningWindow, types: Mapping[str, str], workspace: Workspace, partition: int) -> None:
        super().__init__(node, types, workspace, partition)
        self._input = self.stores[0]
        self._divisible = [self._input]

    def _find_needed(self, regions: Regions) -> list[Regions]:
        return [regions]

    def _compute(
        self, regions: Regions, needed: Sequence[Regions], most_rows: int, failures: list[Failure]
    ) -> pa.Table:
        del needed, most_rows, failures  # the statement cannot fail, and only adds numbers to each row
        firsts = find_needed(self._output, _PRECEDING_ROW, regions).firsts
        preceding = self._output.read(Regions(regions.scopes, firsts, regions.firsts - 1))
        rows = self._workspace.run(self._query, [self._input.read(regions), preceding], self._types)
        return self._replace(self._output.read(regions), [rows])

    def _leave_out(self, region: Regions) -> pa.Table:
        """Leave out the rest of the scope too: its values would lack these rows."""
        self.dirty = self.dirty[self.dirty.scopes != region.scopes[0]]
        return super()._leave_out(replace(region, lasts=np.array([LAST])))
