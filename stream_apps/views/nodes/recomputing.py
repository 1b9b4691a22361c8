"""Runs a `Recompute`: stores changes, marks the output that reads them as dirty, and computes that again.

A late event, an update and a deletion are all just changes. The stored output says what has to be removed.

A refresh has three steps. It writes the changes to the stores of the inputs, and adds the regions of output that they affect to
``dirty``. `_recompute_dirty` then chooses a portion of the dirty regions, and finds the input that these need (see `reach`).
Finally, `_compute` runs the node's SQL statement over that input, and `_replace` stores and returns the difference.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.memory_meter import (
    MAX_ITERATIONS,
    MAX_RESULT_BYTES,
    MAX_RESULT_ROWS,
    MAX_VALUE_BYTES,
    LimitExceededError,
    StatementLimits,
)
from fluvial.stream_apps.plan.views.nodes import ID, IDENTITY, POSITION, SCOPE, SIGN, UNLIMITED, Access, Join, Recompute
from fluvial.stream_apps.plan.views.placement import find_key
from fluvial.stream_apps.views.nodes.isolation import FailureIsolator
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.reach import find_affected, find_needed, is_near_in_time, list_changed
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, RunnerStatus, RunnerTraits
from fluvial.stream_apps.views.nodes.shared_scopes import SharedScopes
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    Failure,
    are_distinct,
    concat_rows,
    is_among,
    measure_rows,
    number_repetitions,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import hash_contents, hash_rows, mix, positions_of
from fluvial.stream_apps.views.storage.portions import (
    INITIAL_MEMORY_MB,
    MAX_DIRTY_REGIONS,
    STATEMENTS_PER_REFRESH,
    count_changes,
    count_portion_rows,
    limit_regions,
    split_region,
)
from fluvial.stream_apps.views.storage.regions import NO_REGIONS, Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, WIDE_ROWS, MergePolicy, Store
from fluvial.stream_apps.views.storage.workspace import MEMORY_HINT, ExpressionError, Workspace, select_list
from fluvial.stream_apps.worker.operators.protocol import Arrays

# In a backlog, each change earns credit for reading this many rows. Long scopes wait until there is enough credit, so that the
# total work stays linear.
READS_PER_CHANGE = 4


class _Progress(NamedTuple):
    """The int64 array ``progress``."""

    credit: int  # how many rows the changes of a backlog have paid for
    last_scope: int  # where the last refresh has stopped, so that busy scopes do not keep the others waiting


class RecomputeRunner(NodeRunner):
    """Runs any statement again over the regions that have changed. Subclasses know ways to read less.

    Attributes:
        stores: one for each input, and the last one for the output.
        dirty: the regions whose output may be outdated.
        oversized: the regions whose output is left out, or lacks rows, because they exceed a limit.
        rows_read: how many stored rows the last refresh has read.
    """

    _node: Recompute
    traits = RunnerTraits(tracks_oversized=True)

    def __init__(
        self, node: Recompute, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        # Whether its output can have many times the rows of its inputs.
        self._multiplies = isinstance(node, Join)
        self._identity = [column for column in node.select if column.startswith(IDENTITY)]
        self._identity += node.identifying_columns
        self._values = [column for column in node.select if column in types and column not in KEY_COLUMNS]
        self._query = f"SELECT {select_list(node.select, types)} {node.clauses}"
        self._isolator = FailureIsolator(node, types, workspace)
        is_by_time = all(is_near_in_time(access, types) for access in node.accesses)
        policy = replace(WIDE_ROWS, spares_newest=node.batches_backlogs) if node.merges_rarely else MergePolicy()
        self._awaits_complete_groups = node.batches_backlogs and node.kind == "aggregate"
        has_key = len(node.inputs) == 1 and set(find_key(node) or ()) <= set(self._values)
        self._takes_logical_partitions_from_input = bool(logical_partitions.finders) and not has_key
        # The input of a removed row is gone, so its logical partition must be stored.
        stored_values = [
            *self._values,
            *(logical_partitions.columns if self._takes_logical_partitions_from_input else ()),
        ]
        self.stores = [
            Store(workspace, workspace.schema_of([*KEY_COLUMNS, *columns], types), is_by_time=is_by_time, policy=policy)
            for columns in (*(one.columns for one in node.inputs), stored_values)
        ]
        self._output = self.stores[-1]
        # The stores from which a shorter region reads fewer rows, so that dividing a region helps.
        self._divisible = [
            store
            for store, access in zip(self.stores, node.accesses, strict=False)
            if access.position is not None and UNLIMITED not in (access.before.distance, access.after.distance)
        ]
        if self._divisible and self._multiplies:
            self._divisible.append(self._output)
        self.dirty = (
            Regions(*np.zeros((3, 1), np.int64))
            if node.has_rows_without_input and logical_partitions.task == 0
            else NO_REGIONS
        )
        # The totals whose statement has failed. They have no row to update, so their next change recomputes them.
        self._failed = NO_REGIONS
        self.oversized = NO_REGIONS
        # The scopes in which two keys have the same hash. `widen` extends a region of such a scope to the whole scope.
        self._shared = SharedScopes()
        # Whether a reach is a number of rows, which the rows of another key in the scope would falsify.
        self._counts_rows = any(access.head or access.before.rows or access.after.rows for access in node.accesses)
        self._memory_mb = INITIAL_MEMORY_MB
        self._credit = 0
        self._last_scope = 0
        self.rows_read = 0

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        outputs = [self._output.empty]
        changed_rows = 0
        changed_bytes = 0
        affected = NO_REGIONS
        for changes, access, store in zip(inputs, self._node.accesses, self.stores, strict=False):
            if changes is None:
                continue
            changed_rows += len(changes)
            changes = self._write_input(store, access, changes)
            changed_bytes += len(changes) * store.row_bytes
            self._retry_failed(numbers_of(changes, SCOPE))
            if (updates := self._update_directly(changes)) is not None:
                outputs.append(updates)
            else:
                self._observe_keys(changes, access)
                affected = self._shared.widen(self._find_affected(store, access, changes))
                self.dirty |= affected
        self._credit += READS_PER_CHANGE * changed_rows
        self.rows_read = 0
        growing = self._take_growing(affected) if context.is_backlog else NO_REGIONS
        if len(self.dirty):
            # At least twice the changes, in order to keep up with them.
            max_rows = max(count_portion_rows(self._row_bytes), 2 * changed_bytes // self._row_bytes)
            max_rows = min(max_rows, self._fitting_rows // 2)
            outputs.append(self._recompute_dirty(max_rows, context))
            self.dirty = limit_regions(self.dirty)
        if len(growing):
            self.dirty |= growing
        self._shared.forget_clean(self.dirty)
        self._credit = max(self._credit - self.rows_read, 0) if len(self.dirty) else 0
        return self._select_output(concat_rows(outputs))

    def _write_input(self, store: Store, access: Access, changes: pa.Table) -> pa.Table:
        keys = {SCOPE: hash_rows(changes, access.scope), POSITION: positions_of(changes, access)}
        return store.write(with_columns(changes, keys))

    def _find_affected(self, store: Store, access: Access, changes: pa.Table) -> Regions:
        """Return the positions of the output that depends on some changes, which an input's store already has."""
        return find_affected(store, access, list_changed(store, access, changes))

    def _take_growing(self, affected: Regions) -> Regions:
        """Remove and return the dirty groups that have just got rows. The next records of a backlog will add more."""
        if not self._awaits_complete_groups or not len(affected) or len(self.dirty) > MAX_DIRTY_REGIONS:
            return NO_REGIONS
        is_growing = affected.merged().contain(self.dirty.scopes, self.dirty.firsts)
        growing = self.dirty[is_growing]
        self.dirty = self.dirty[~is_growing]
        return growing

    def set_memory(self, memory_mb: int) -> None:
        """Apply a memory limit that the log has set. With a higher one, compute again what was too large."""
        if memory_mb > self._memory_mb:
            self.dirty |= self.oversized
            self.oversized = NO_REGIONS
        self._memory_mb = memory_mb

    def adopt_failures(self, other: Self, scopes: I64) -> None:
        self._failed |= other._failed[np.isin(other._failed.scopes, scopes)]
        self.oversized |= other.oversized[np.isin(other.oversized.scopes, scopes)]

    @property
    def _scope_bytes(self) -> int:
        """The most bytes that a refresh may read for a region that it cannot divide. Rows are copied while they are sorted."""
        return (self._memory_mb << 20) // 8

    @property
    def _row_bytes(self) -> int:
        """The sum of the mean row sizes of all inputs, which is the size of a row in the result of a join."""
        return max(sum(store.row_bytes for store in self.stores[:-1]), 1)

    def _observe_keys(self, rows: pa.Table, access: Access) -> None:
        """Note the keys of rows that were written or read. A scope that turns out to have two keys becomes dirty as a whole."""
        if self._counts_rows and access.scope and len(shared := self._shared.observe(rows, access.scope)):
            self.dirty |= shared

    def _retry_failed(self, changed_scopes: I64) -> None:
        """Make the failed and oversized regions of the changed scopes dirty, because a change may have removed the cause."""
        if len(self._failed):
            has_changed = is_among(self._failed.scopes, changed_scopes)
            self.dirty |= self._failed[has_changed]
            self._failed = self._failed[~has_changed]
        if len(self.oversized):
            has_changed = is_among(self.oversized.scopes, changed_scopes)
            self.dirty |= self.oversized[has_changed]
            self.oversized = self.oversized[~has_changed]

    def _update_directly(self, _changes: pa.Table) -> pa.Table | None:
        """Return the changes of the output, if they follow from stored changes without reading other input."""
        return None

    def _plan_reads(self) -> tuple[list[Regions], I64]:
        """Return what the dirty regions need of each input, and how many stored changes each of them reads."""
        needed = self._find_needed(self.dirty)
        costs = np.zeros(len(self.dirty), np.int64)
        for store, regions in zip(self.stores, needed, strict=False):
            costs += store.count(regions.without_overlaps())
        return needed, costs

    def _recompute_dirty(self, max_rows: int, context: RefreshContext) -> pa.Table:
        """Compute the dirty regions that read about ``max_rows`` rows, beginning after the scope of the last refresh."""
        needed, costs = self._plan_reads()
        if context.is_backlog and costs.sum() > self._credit and len(self.dirty) <= MAX_DIRTY_REGIONS:
            return self._output.empty
        if self._multiplies:  # the rows to replace may be many times those that it reads
            costs = np.maximum(costs, self._output.count(self.dirty))
        turn = (np.arange(len(costs)) + self.dirty.scopes.searchsorted(self._last_scope, "right")) % len(costs)
        self.rows_read = int(costs.sum())
        if self.rows_read <= max_rows:
            return self._compute(self._take_dirty(turn), needed, max_rows, context)
        # The first region also pays for the rows that it shares with the following ones.
        turn = turn[np.cumsum(costs[turn]) - costs[turn] <= max_rows + costs[turn[0]]]
        return self._compute_portion(turn, needed, costs, max_rows, context)

    def _compute_portion(
        self, turn: I64, needed: list[Regions], costs: I64, max_rows: int, context: RefreshContext
    ) -> pa.Table:
        """Compute the dirty regions whose indexes come first in ``turn``, or only the start of the first if it is too large."""
        is_large = costs[turn] > max_rows
        if is_large[0] and count_changes(self._divisible, self.dirty[turn[:1]])[0] > max_rows:
            chosen, rest = split_region(self._divisible, self._take_dirty(turn[:1]), max_rows)
            self.dirty |= rest
            needed = self._find_needed(chosen)
            costs = np.sum([store.count(some) for store, some in zip(self.stores, needed, strict=False)], axis=0)
        else:
            # A large region waits until it is the first.
            turn = turn[np.cumsum(is_large) == is_large[0]]
            chosen = self._take_dirty(turn)
            needed = [regions[np.sort(turn)] for regions in needed]
            costs = costs[turn]
        self.rows_read = int(costs.sum())
        if costs.max() > self._fitting_rows:
            is_largest = np.arange(len(costs)) == costs.argmax()
            self.dirty |= chosen[~is_largest]
            return self._compute_if_fitting(chosen[is_largest], max_rows, context)
        return self._compute(chosen, needed, max_rows, context)

    def _compute_if_fitting(self, region: Regions, max_rows: int, context: RefreshContext) -> pa.Table:
        """Leave out a region with too many stored changes, unless enough of them cancel each other."""
        needed = self._find_needed(region)
        rows = sum(
            int(numbers_of(changes, SIGN).sum())
            for store, regions in zip(self.stores, needed, strict=False)
            for changes in store.read_changes(regions.merged(), [SIGN])
        )
        if rows <= self._fitting_rows:
            for store in self.stores:
                store.purge()
            return self._compute(region, needed, max_rows, context)
        error = LimitExceededError(f"its step '{self._node.description}' reads {rows:,} rows at once ({MEMORY_HINT})")
        examples = [store.read_page(region, (), 1)[0] for store in self.stores[:-1]]
        context.failures.append(self._isolator.describe(region, examples, error))
        return self._leave_out(region)

    def _leave_out(self, region: Regions) -> pa.Table:
        """Note a region as oversized, and return the removals of its output."""
        self.oversized |= region
        return self._replace(self._output.read(region), [])

    def _take_dirty(self, turn: I64) -> Regions:
        is_chosen = np.zeros(len(self.dirty), np.bool_)
        is_chosen[turn] = True
        chosen = self.dirty[is_chosen]
        self._last_scope = int(self.dirty.scopes[turn[-1]])
        self.dirty = self.dirty[~is_chosen]
        return chosen

    @property
    def _fitting_rows(self) -> int:
        """The most rows that it reads for one region. A region that needs more and cannot be divided is left out."""
        return max(2 * count_portion_rows(self._row_bytes), self._scope_bytes // self._row_bytes)

    def _find_needed(self, regions: Regions) -> list[Regions]:
        return [
            self._shared.widen(find_needed(store, access, regions))
            for store, access in zip(self.stores, self._node.accesses, strict=False)
        ]

    def _compute(self, regions: Regions, needed: Sequence[Regions], max_rows: int, context: RefreshContext) -> pa.Table:
        """Replace the output in some regions. If the statement fails, or yields too many rows, halve them."""
        pending = [(regions, needed)]
        old = [self._output.empty]
        results: list[pa.Table] = []
        statements = 0
        result_bytes = 0
        while pending and statements < STATEMENTS_PER_REFRESH and 2 * sum(map(len, results)) <= max_rows:
            if 2 * result_bytes > MAX_RESULT_BYTES:
                break
            statements += 1
            regions, needed = pending.pop()
            inputs = [store.read(some.merged()) for store, some in zip(self.stores, needed, strict=False)]
            for rows, access in zip(inputs, self._node.accesses, strict=True):
                self._observe_keys(rows, access)
            limits = self._choose_limits(regions, inputs, max_rows)
            earlier_failures = len(context.failures)
            try:
                rows = self._run_statement([*inputs, *self._read_other_inputs(regions)], limits, context)
                result_bytes += measure_rows(rows) if pending else 0
                # Rows at the edges were only read as the neighbours of other rows. Their own neighbours are missing.
                rows = take_rows(rows, regions.contain(numbers_of(rows, SCOPE), numbers_of(rows, POSITION)))
                results.append(self._add_logical_partitions(rows, inputs))
            except (ExpressionError, LimitExceededError) as error:
                halves_are_smaller = len(regions) > 1 or bool(self._divisible) or self._multiplies
                can_halving_help = halves_are_smaller or isinstance(error, ExpressionError)
                if can_halving_help and (halves := self._isolator.halve(regions, inputs)):
                    pending += [(half, self._find_needed(half)) for half in halves]
                    continue
                context.failures.append(self._note_failure(regions, inputs, error))
            if any(failure.is_oversized for failure in context.failures[earlier_failures:]):
                self.oversized |= regions
            old.append(self._output.read(regions))
        for postponed, _ in pending:
            self.dirty |= postponed
        return self._replace(concat_rows(old), results)

    def _read_other_inputs(self, _regions: Regions) -> list[pa.Table]:
        """Return the tables that the statement reads in addition to the inputs of the node."""
        return []

    def _add_logical_partitions(self, rows: pa.Table, inputs: Sequence[pa.Table]) -> pa.Table:
        """Return a result of the statement in a form from which its logical partitions follow."""
        return (
            self._logical_partitions.attach_by_scope(rows, inputs)
            if self._takes_logical_partitions_from_input
            else rows
        )

    def _run_statement(self, inputs: Sequence[pa.Table], limits: StatementLimits, context: RefreshContext) -> pa.Table:
        return self._isolator.run(
            inputs, context.failures, limits, splits_failed_subqueries=context.splits_failed_subqueries
        )

    def _note_failure(self, region: Regions, inputs: Sequence[pa.Table], error: Exception) -> Failure:
        return self._isolator.describe(region, inputs, error)

    def _choose_limits(self, regions: Regions, inputs: Sequence[pa.Table], max_rows: int) -> StatementLimits:
        return StatementLimits(
            value_bytes=max(self._scope_bytes, MAX_VALUE_BYTES),
            result_bytes=max(self._scope_bytes, MAX_RESULT_BYTES),
            result_rows=self._limit_result_rows(regions, inputs, max_rows),
            database_bytes=3 * self._scope_bytes,
            iterations=MAX_ITERATIONS + sum(map(len, inputs)) if inputs else MAX_RESULT_ROWS,
            is_per_vector=True,
        )

    def _limit_result_rows(self, regions: Regions, inputs: Sequence[pa.Table], max_rows: int) -> int | None:
        """Return how many rows a statement may yield, if these can be more than it reads."""
        if self._node.fallback or not self._node.inputs:
            return max(MAX_RESULT_ROWS, self._scope_bytes // (8 * len(self._output.schema)))
        if not self._multiplies:
            return None
        if self._isolator.halve(regions, inputs):
            return max(max_rows, sum(map(len, inputs)))
        return self._fitting_rows

    def _replace(self, old: pa.Table, results: Sequence[pa.Table]) -> pa.Table:
        """Store the results of the statement instead of some old rows, and return the difference."""
        new = self._output.empty
        if results:
            new = concat_rows(results)
            # With the scope in it, an id is only ever changed by one task, whose offsets order its versions.
            ids = self._logical_partitions.hash_rows(new, (SCOPE, POSITION, *self._identity))
            repetitions = 0 if are_distinct(ids) else number_repetitions(ids, hash_contents(new, self._values))
            new = with_columns(new, {ID: mix(ids, repetitions)})
            new = with_sign(new, ADDED).select(self._output.schema.names)
        return self._output.write_difference(old, new, self._values)

    @property
    def status(self) -> RunnerStatus:
        oversized = len(self.oversized)
        dirty_bytes = 3 * self.dirty.scopes.nbytes
        return RunnerStatus(
            is_dirty=dirty_bytes > 0, needs_memory=oversized > 0, oversized=oversized, dirty_bytes=dirty_bytes
        )

    def state(self) -> State:
        return super().state() | {
            "dirty": self.dirty.as_array().T.copy(),
            "failed": self._failed.as_array().T.copy(),
            **({"oversized": self.oversized.as_array().T.copy()} if len(self.oversized) else {}),
            **({"scope_keys": self._shared.keys} if len(self._shared.keys) else {}),
            "progress": np.array(_Progress(self._credit, self._last_scope), np.int64),
        }

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self.dirty = Regions(*arrays["dirty"].T.copy())
        self._failed = Regions(*arrays["failed"].T.copy())
        if "oversized" in arrays:
            self.oversized = Regions(*arrays["oversized"].T.copy())
        self._shared = SharedScopes(arrays["scope_keys"].copy() if "scope_keys" in arrays else None)
        progress = _Progress(*arrays["progress"].tolist())
        self._credit = progress.credit
        self._last_scope = progress.last_scope
