"""Passes the output of other views to a view that reads (scans) them, in memory and within one partition."""

from collections.abc import Mapping

import pyarrow as pa

from fluvial.stream_apps.views.dataflow.dataflow import (
    Dataflow,
    serialize_for_scan,
)
from fluvial.stream_apps.views.epochs.input import EpochInput
from fluvial.stream_apps.views.messages.shuffle import (
    Changes,
    Purge,
    Sender,
)
from fluvial.stream_apps.views.runtime.frozen_rows import ScanCutoffs
from fluvial.stream_apps.views.runtime.refreshes import RunnerOutput


class ViewScans:
    """The input that a view gets from the views that it reads.

    Attributes:
        names: the names of these views.
        cutoffs: the times before which it has begun with their frozen rows, and so ignores their changes.
    """

    def __init__(self, epoch_input: EpochInput, dataflow: Dataflow) -> None:
        self._input = epoch_input
        self._dataflow = dataflow
        self.names = {scan.view_name for scan in epoch_input.view_scans.values()}
        self.cutoffs = ScanCutoffs()

    def receive(self, scanned: Mapping[str, RunnerOutput], row: int) -> bool:
        """Take what the views that it reads have published at a record. Return whether that makes a refresh due."""
        is_triggered = False
        for number, scan in self._input.view_scans.items():
            if (refresh := scanned[scan.view_name].refreshes.get(row)) is None:
                continue
            sender = Sender(number)
            if refresh.changes is not None:
                self._input.receive(sender, Changes(self.serialize(number, refresh.changes)))
            for mark, rows in refresh.remaining_rows.items():
                self._input.receive(sender, Purge(mark, None if rows is None else self.serialize(number, rows)))
            if refresh.ends_purge:
                self._input.receive(sender, Purge())
            if refresh.ended_epoch and refresh.finished_before is not None:
                self._input.horizons.add_horizons(sender, refresh.ended_epoch, refresh.horizons)
                is_triggered |= self._input.receive_barrier(sender, refresh.ended_epoch, refresh.finished_before - 1)
        return is_triggered

    def serialize(self, number: int, changes: pa.Table) -> pa.Buffer:
        """Return the changes of another view as input for the scan with a number."""
        scan = self._input.view_scans[number]
        changes = self.cutoffs.drop_frozen(scan, changes)
        return serialize_for_scan(scan, changes, self._dataflow.list_logical_partition_columns(number))
