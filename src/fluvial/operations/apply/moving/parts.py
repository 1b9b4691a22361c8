"""Reads the rows of a plan's nodes in all partitions, from what these and earlier nodes store.

A resize needs these rows to compute nodes again in the new tasks. A node without stored output computes it from its inputs. A
"host" is the view's runner in one partition, and a "side" is the index of one input of a node.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import numpy as np
import pyarrow as pa

from fluvial.operations.apply.moving.differences import PlacedRows, divide_rows, read_difference
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    LOGICAL_PARTITION,
    SIGN,
    Exchange,
    Map,
    Node,
    OuterJoin,
    Recompute,
    RunningWindow,
    Scan,
    ViewScan,
    find_functions,
)
from fluvial.stream_apps.plan.views.placement import find_key, is_key_in_scope_hash
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.readable import list_unstored_sides
from fluvial.stream_apps.views.dataflow.dataflow import identify_sent, name_results
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.shuffle import choose_partitions
from fluvial.stream_apps.views.nodes.clock_filtering import ClockFilterRunner
from fluvial.stream_apps.views.nodes.expiring import expire_rows
from fluvial.stream_apps.views.nodes.factory import open_runner
from fluvial.stream_apps.views.nodes.logical_partitions import derive_logical_partitions
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows
from fluvial.stream_apps.views.nodes.stateless import select_scanned
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.views.storage.changes import Failure, with_columns
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.tables.changing import ChangingTable
from fluvial.stream_apps.views.tables.stored import StoredTable


@dataclass(eq=False)
class Part:
    """The plan of one view in all partitions of one division. Methods take the numbers of its nodes.

    Attributes:
        runners: the view's runners, by place and partition.
        tables: the stored tables, by name and partition.
        scanned: the parts that it reads, by name.
    """

    view: PlannedView
    runners: Mapping[str, Sequence[ViewRunner]]
    tables: Mapping[str, Sequence[StoredTable]]
    scanned: Mapping[str, "Part"]

    def list_hosts(self, number: int) -> Sequence[ViewRunner]:
        """Return the runners of the view in the place of a node."""
        return self.runners[self.view.nodes[number].traits.place]

    def list_runners(self, number: int) -> list[NodeRunner]:
        """Return the runners of a node, without wrappers."""
        return [host.dataflow.runners[number].unwrap() for host in self.list_hosts(number)]

    def list_frozen(self, number: int) -> list[FrozenState]:
        """Return the frozen states of a node; none unless each partition has one."""
        hosts = self.list_hosts(number)
        states = [host.expiry.frozen[number] for host in hosts if number in host.expiry.frozen]
        return states if len(states) == len(hosts) else []

    def find_input(self, number: int, side: int = 0) -> int:
        """Return the number of an input of a node."""
        return self.view.nodes.index(self.view.nodes[number].inputs[side])

    def fork_runner(self, number: int, partition: int) -> NodeRunner:
        """Return a copy of the runner of a node that has stores."""
        dataflow = self.list_hosts(number)[partition].dataflow
        original = dataflow.runners[number].unwrap()
        node = self.view.nodes[number]
        logical_partitions = derive_logical_partitions(self.view, node, partition, dataflow.logical_partitions)
        fork = open_runner(
            self.view, node, original.stores[0].workspace, logical_partitions, is_append_only=False
        ).unwrap()
        fork.set_memory(dataflow.memory_mb)
        fork.restore(arrays_of(original.state()))
        return fork

    @cached_property
    def horizons(self) -> dict[str, int]:
        """The horizons of the tables of which events have expired."""
        horizons = {name: max(table.history.horizon_ms for table in self.tables[name]) for name in self.view.tables}
        return {name: horizon_ms for name, horizon_ms in horizons.items() if horizon_ms}

    @cached_property
    def frontiers(self) -> Frontiers:
        """The bounds that each node's future changes will meet, as of the last epoch that all partitions have finished."""
        epoch = min(runner.input.finished_epoch for runners in self.runners.values() for runner in runners)
        return Frontiers(self.view, self.horizons, time_of(epoch))

    def forgets_keys(self, number: int) -> bool:
        """Return whether a node may have the last running totals of keys, and nothing but a hash of these keys."""
        node = self.view.nodes[number]
        if not isinstance(node, RunningWindow) or node not in self.frontiers.cutoffs or is_key_in_scope_hash(node):
            return False
        return not set(find_key(node) or ()) <= node.select.keys()

    def trace_sources(self, number: int) -> Iterator[tuple["Part", int]]:
        """Yield a node and those from which `read_rows` computes its rows."""
        yield self, number
        node = self.view.nodes[number]
        if isinstance(node, ViewScan):
            yield from self.scanned[node.view_name].trace_sources(len(node.view.nodes) - 1)
        for side in _list_read_sides(node):
            yield from self.trace_sources(self.find_input(number, side))

    def can_read_changes(self, number: int) -> bool:
        """Return whether the changes of a node follow from those of the nearest stores alone."""
        for part, source in self.trace_sources(number):
            node = part.view.nodes[source]
            if isinstance(node, OuterJoin):  # its ids depend on the order of its input
                return False
            if part.forgets_keys(source):
                return False
            has_oversized = any(runner.status.oversized for runner in part.list_runners(source))
            if isinstance(node, Map) and (has_oversized or find_functions(node)):
                return False
        return True

    def read_rows(self, number: int, since: "Part | None" = None) -> PlacedRows:
        """Yield the rows of a node that have not expired, or their changes since an earlier version of this part."""
        names = [ID, SIGN, *self.view.nodes[number].columns]
        return ((partition, rows.select(names)) for partition, rows in self._read_node(number, since) if len(rows))

    def read_table(self, name: str, since: "Part | None") -> PlacedRows:
        """Yield the rows of a table, or their changes since an earlier version of this part."""
        for partition, table in enumerate(self.tables[name]):
            if since is None:
                portions = cut_portions(table.scan())
            else:
                portions = read_difference(since.tables[name][partition].store, table.store)
                if isinstance(table, ChangingTable):
                    portions = map(table.select_visible, portions)
            yield from ((partition, rows) for rows in portions if len(rows))

    def _read_node(self, number: int, since: "Part | None") -> PlacedRows:
        node = self.view.nodes[number]
        if isinstance(node, Scan):
            yield from _rename_fields(self.read_table(node.table, since), node)
        elif isinstance(node, ViewScan):
            scanned = self.scanned[node.view_name]
            portions = scanned.read_rows(len(node.view.nodes) - 1, since.scanned[node.view_name] if since else None)
            results = ((partition, name_results(scanned.view, rows)) for partition, rows in portions)
            yield from _rename_fields(results, node)
        elif isinstance(node, Exchange):
            for _, rows in self.read_rows(self.find_input(number), since):
                yield from self.route_rows(number, rows)
        elif isinstance(node, Recompute):
            for partition in range(len(self.list_hosts(number))):
                stored = self._read_changes(number, partition, since) if since else self._read_output(number, partition)
                yield from ((partition, rows) for rows in stored)
        else:
            yield from self._compute_rows(number, since)

    def route_rows(self, number: int, rows: pa.Table) -> PlacedRows:
        """Divide the input of an exchange among its receivers."""
        exchange = self.view.exchanges[number]
        sent = identify_sent(exchange, rows)
        receivers = choose_partitions(exchange, sent, len(self.list_hosts(number)))
        return divide_rows(sent.select([ID, SIGN, *exchange.columns]), receivers)

    def _compute_rows(self, number: int, since: "Part | None") -> PlacedRows:
        """Run a map or a union."""
        runners = self.list_runners(number)
        sides = range(len(self.view.nodes[number].inputs))
        for side in sides:
            for partition, rows in self.read_rows(self.find_input(number, side), since):
                runner = runners[partition]
                any_logical_partitions = dict.fromkeys(runner.logical_partition_columns, np.zeros(len(rows), np.int64))
                inputs = [
                    iter([with_columns(rows, any_logical_partitions)] if other == side else []) for other in sides
                ]
                yield from ((partition, output) for output in runner.read_output(inputs))

    def _read_output(self, number: int, partition: int) -> Rows:
        def read_input(side: int) -> Rows:
            yield from (rows for place, rows in self.read_rows(self.find_input(number, side)) if place == partition)

        inputs = list(map(read_input, range(len(self.view.nodes[number].inputs))))
        if not self.forgets_keys(number):
            return self.list_runners(number)[partition].read_output(inputs)
        # Several tasks may have copies of its expired rows.
        node = self.view.nodes[number]
        cutoffs = self.frontiers.cutoffs[node]
        fork = self.fork_runner(number, partition)
        expire_rows(
            node, fork.stores, replace(cutoffs, output=cutoffs.output and replace(cutoffs.output, kept_rows=()))
        )
        return fork.read_output(inputs)

    def _read_changes(self, number: int, partition: int, since: "Part") -> Rows:
        """Yield a node's changes since an earlier version. Without stored output, a copy of its earlier state computes them."""
        node = self.view.nodes[number]
        before = since.list_runners(number)[partition]
        after = self.list_runners(number)[partition]
        if not node.stores_only_input:
            yield from read_difference(before.stores[-1], after.stores[-1])
            return
        fork = since.fork_runner(number, partition)
        for side, stores in enumerate(zip(before.stores, after.stores, strict=True)):
            for changes in map(partial(after.unpack, side), read_difference(*stores)):
                names = [
                    name
                    for name in (ID, SIGN, *node.inputs[side].columns, LOGICAL_PARTITION)
                    if name in changes.schema.names
                ]
                inputs = [changes.select(names) if other == side else None for other in range(len(node.inputs))]
                yield from run_node(fork, inputs, [])
        if isinstance(after, ClockFilterRunner):
            fork.set_clock(after.time_ms)
            yield from run_node(fork, [None], [])


def run_node(runner: NodeRunner, inputs: Inputs, failures: list[Failure]) -> Rows:
    """Refresh a node until it has done all work, and yield its changes. It must not need to read its input again."""
    context = RefreshContext(
        is_backlog=False,
        splits_failed_subqueries=False,
        table=None,
        failures=failures,
        can_wait=lambda _: False,
        read_input=lambda _: None,
    )
    while any(changes is not None for changes in inputs) or runner.status.is_dirty:
        assert not runner.status.needs_table
        if (output := runner.refresh(inputs, context)) is not None:
            yield output
        inputs = [None] * len(inputs)


def _list_read_sides(node: Node) -> Iterable[int]:
    if isinstance(node, OuterJoin):
        return list_unstored_sides(node)
    return () if isinstance(node, Recompute) else range(len(node.inputs))


def _rename_fields(portions: PlacedRows, scan: Scan | ViewScan) -> PlacedRows:
    for partition, rows in portions:
        yield partition, select_scanned(scan, rows)
