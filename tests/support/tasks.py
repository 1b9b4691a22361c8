"""Runs the nodes of a view in any number of tasks, on the changes of tables that have their own partitions."""

from collections import defaultdict

import numpy as np

from fluvial.base.formats.division import Division
from fluvial.stream_apps.plan.views.nodes import ID, LOGICAL_PARTITION, SHUFFLE, SIGN, ViewScan
from fluvial.stream_apps.plan.views.table_schemas import list_record_key_columns
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow, RefreshRequest, name_results, serialize_for_scan
from fluvial.stream_apps.views.messages.shuffle import partition_changes
from fluvial.stream_apps.views.storage.hashing import hash_rows
from support.dataflows import admit, shared_workspace


class Tasks:
    """Without ``logical_partitions``, they are the partitions of division 0. It checks that no two of them change one id.

    Attributes:
        rows: by logical partition and id.
    """

    def __init__(self, view, count, logical_partitions=None):
        self.view = view.with_division(Division(1, count)) if logical_partitions else view
        self.rows = {}
        self._count = count
        self._logical_partitions = logical_partitions
        self._writers = defaultdict(dict)
        scans = {number: node for number, node in enumerate(view.nodes) if isinstance(node, ViewScan)}
        self._scanned = {number: Tasks(node.view, count, logical_partitions) for number, node in scans.items()}
        self.flows = {(place, task): self._open(place, task) for place in view.topics for task in range(count)}

    def _open(self, place, task):
        return Dataflow(self.view, place, task, shared_workspace(), None, self._logical_partitions)

    def restart(self):
        for place, flow in self.flows.items():
            self.flows[place] = self._open(*place)
            self.flows[place].restore(flow.state())

    def send(self, name, partition, changes):
        """Pass on the changes of a partition of a table."""
        for scanned in self._scanned.values():
            scanned.send(name, partition, changes)
        if name not in self.view.tables or not self.flows[name, 0].reads_table:
            return
        tasks = np.full(len(changes), partition)
        if self._logical_partitions:
            tasks = hash_rows(changes, list_record_key_columns(self.view.tables[name]), seed=7) % self._count
        for task in np.unique(tasks).tolist():
            self.flows[name, task].inbox.receive_rows(changes.filter(tasks == task))

    @property
    def is_dirty(self):
        return any(one.is_dirty for one in (*self.flows.values(), *self._scanned.values()))

    def settle(self):
        while self.is_dirty:
            self.refresh()

    def refresh(self):
        """Return the changes of the view, by place and task. Exchanged rows wait for the next call."""
        for number, scanned in self._scanned.items():
            for place, changes in scanned.refresh().items():
                flow = self.flows[place]
                admit(
                    flow,
                    number,
                    serialize_for_scan(self.view.nodes[number], changes, flow.list_logical_partition_columns(number)),
                )
        request = RefreshRequest(is_backlog=False)
        outcomes = {place: flow.refresh(request) for place, flow in self.flows.items() if flow.is_dirty}
        for (_, task), outcome in outcomes.items():
            for number, changes in outcome.exchanged.items():
                self._exchange(number, task, changes)
            if outcome.last_changes is not None:
                self._publish(task, outcome.last_changes)
        return {place: one.last_changes for place, one in outcomes.items() if one.last_changes is not None}

    def take_work(self):
        """Return for each task how many changes its own nodes have passed on since the last call."""
        work = np.zeros(self._count, np.int64)
        for (_, task), flow in self.flows.items():
            work[task] += sum(usage.changed_rows for usage in flow.take_usage().values())
        return work

    def _exchange(self, number, sender, changes):
        assert all(self._writers[number].setdefault(row_id, sender) == sender for row_id in changes[ID].to_pylist())
        for task, message in partition_changes(self.view.exchanges[number], changes, self._count):
            admit(self.flows[SHUFFLE, task], number, message.stream)

    def _publish(self, task, changes):
        logical_partitions = [0 if self._logical_partitions else task] * len(changes)
        if self._logical_partitions and self._logical_partitions.count > 1:
            logical_partitions = changes[LOGICAL_PARTITION].to_pylist()
        for logical_partition, change in zip(
            logical_partitions, name_results(self.view, changes).to_pylist(), strict=True
        ):
            identity = (logical_partition, change.pop(ID))
            # With a single writer, the order of the changes is that of their versions.
            assert self._writers["result"].setdefault(identity, task) == task
            if change.pop(SIGN) > 0:
                assert identity not in self.rows
                self.rows[identity] = tuple(change.values())
            else:
                del self.rows[identity]
