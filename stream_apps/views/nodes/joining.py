"""Runs a `DeltaJoin`: joins each batch of changes with the stored rows of the other side.

A pair is added with the later of its rows, and removed with the first that is removed, so the output need not be stored. That
requires one batch at a time: the other side must not change until all matches are passed on, which can take several refreshes.
Equal keys are matched by their hashes. For further conditions, DuckDB finds the indexes of the matching rows. The "partners" of a
change are the stored rows of the other side that it may match.

Changes wait in `_waiting`. `_start_batch` writes the waiting changes of one side to its store, and moves them to `_started`.
`_join_portion` then joins that batch step by step, and `JoinProgress` says where the next step begins.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.memory_meter import LimitExceededError, StatementLimits
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    POSITION,
    SCOPE,
    SIGN,
    DeltaJoin,
    columns_in,
    is_unique_in,
)
from fluvial.stream_apps.plan.views.rules.key_joins import compares_only_keys
from fluvial.stream_apps.views.nodes.isolation import FailureIsolator
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.packing import NarrowPacking, RowPacking
from fluvial.stream_apps.views.nodes.reach import find_affected, find_needed, is_near_in_time
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerStatus, RunnerTraits
from fluvial.stream_apps.views.storage.changes import (
    Failure,
    chain_changes,
    drop_unchanged,
    ends_of,
    has_removals,
    keys_of,
    measure_each_row,
    measure_rows,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import hash_rows, mix, positions_of, scopes_of
from fluvial.stream_apps.views.storage.kernels import expand_ranges
from fluvial.stream_apps.views.storage.portions import count_portion_rows
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, WIDE_ROWS, Store
from fluvial.stream_apps.views.storage.workspace import ExpressionError, Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

# Each step reads up to a portion, even if few of these rows match.
STEPS_PER_REFRESH = 8
# In a backlog, updates wait for this many batches: a row that changes in each of them then revisits its matches only once.
COALESCED_BATCHES = 32
# Portions follow from the mean size of rows. This limit bounds the copies of a row that is far larger than the mean.
MAX_JOINED_BYTES = 64 << 20


class JoinProgress(NamedTuple):
    """How far a batch is joined. The int64 array ``progress`` has these fields, with the items of the key at its end."""

    side: int = 0  # the side of the current batch, or of the last batch
    row: int = 0  # the index of the first change that has matches left
    partner: Key = ()  # the key of that change's next partner, if its partners exceed a portion


class DeltaJoinRunner(NodeRunner):
    """Joins on equal keys, with a store for each side. The batch that is being joined is already in its store."""

    # The columns that `_store_batch` adds to the stored columns.
    _batch_columns: tuple[str, ...] = ()
    _node: DeltaJoin
    traits = RunnerTraits(consolidates=True)

    def __init__(
        self, node: DeltaJoin, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        numbers = {f"{IDENTITY}{side}": f"__input{side}.{ID}" for side in (0, 1)}
        compared = columns_in(node.clauses)
        inputs = [replace(one, columns=tuple(name for name in one.columns if name in compared)) for one in node.inputs]
        self._isolator = FailureIsolator(replace(node, inputs=tuple(inputs), select=numbers), types, workspace)
        self._compared = [[*KEY_COLUMNS, *one.columns] for one in inputs]
        self._only_compares_keys = compares_only_keys(node, types)
        # For each side: whether a change has at most one partner. Such partners need not be counted first.
        self._has_one_partner = [
            node.uses_fast_paths and is_unique_in(node.inputs[other], node.accesses[other]) for other in (1, 0)
        ]
        self._empty = workspace.find_empty_table(workspace.schema_of(self._output_columns, types))
        is_by_time = all(is_near_in_time(access, types) for access in node.accesses)
        schemas = [workspace.schema_of([*KEY_COLUMNS, *one.columns], types) for one in node.inputs]
        policy = WIDE_ROWS.adapt_to(node.accesses[0])
        self._packings = [
            NarrowPacking(schema, access) if node.packs_rows else RowPacking(schema)
            for schema, access in zip(schemas, node.accesses, strict=True)
        ]
        self.stores = [
            Store(workspace, packing.stored_schema, is_by_time=is_by_time, policy=policy) for packing in self._packings
        ]
        self._waiting = [ChangeQueue(workspace, [ID, SIGN, *one.columns]) for one in node.inputs]
        self._started = [ChangeQueue(workspace, [*schema.names, *self._batch_columns]) for schema in schemas]
        self.queues = [*self._waiting, *self._started]
        self._progress = JoinProgress()

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        for queue, changes in zip(self._waiting, inputs, strict=True):
            queue.append(changes)
        outputs: list[pa.Table] = []
        while len(outputs) < STEPS_PER_REFRESH and 2 * sum(map(len, outputs)) <= self._portion_rows:
            if 2 * sum(map(measure_rows, outputs)) > MAX_JOINED_BYTES:
                break
            if self._started[self._progress.side]:
                outputs.append(self._continue_batch(context.failures))
                continue
            # The sides take turns.
            last = self._progress.side
            sides = [side for side in (1 - last, last) if self._is_due(side, is_backlog=context.is_backlog)]
            if not sides:
                break
            self._start_batch(sides[0])
        for queue in self.queues:
            queue.spill()
        return drop_unchanged(chain_changes([self._empty, *outputs]))

    @property
    def status(self) -> RunnerStatus:
        is_behind = any(self._started) or any(self._is_due(side, is_backlog=True) for side in (0, 1))
        return RunnerStatus(is_dirty=any(self.queues), is_behind=is_behind)

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        """Return all joined rows, by joining the stores again. Their order depends only on the stored rows."""
        del inputs
        return self._join_again(map(self._packings[0].unpack, self.stores[0].scan()))

    def unpack(self, side: int, stored: pa.Table) -> pa.Table:
        return self._packings[side].unpack(stored)

    def _join_again(self, left_rows: Rows) -> Rows:
        for rows in left_rows:
            progress = JoinProgress()
            while progress.row < len(rows):
                joined, progress = self._join_portion(rows, progress, [])
                yield joined

    @property
    def _portion_rows(self) -> int:
        return count_portion_rows(sum(store.row_bytes for store in self.stores))

    def _is_due(self, side: int, *, is_backlog: bool) -> bool:
        """Return whether the waiting changes of a side should be joined now, instead of waiting for `COALESCED_BATCHES`."""
        queue = self._waiting[side]
        return bool(queue) and not (is_backlog and len(queue) < COALESCED_BATCHES and has_removals(queue.peek()))

    def _start_batch(self, side: int) -> None:
        self._started[side].append(self._store_batch(side, self._waiting[side].take()))
        self._progress = JoinProgress(side)

    def _store_batch(self, side: int, changes: pa.Table) -> pa.Table:
        """Apply changes to their store, and return the sorted ones that must be joined."""
        access = self._node.accesses[side]
        for column in access.scope:
            if changes[column].null_count:  # null equals nothing
                changes = changes.filter(changes[column].is_valid())
        keys = {SCOPE: scopes_of(changes, access), POSITION: positions_of(changes, access)}
        packed = self._packings[side].pack(with_columns(changes, keys))
        return self.unpack(side, drop_unchanged(self.stores[side].write(packed)))

    def _continue_batch(self, failures: list[Failure]) -> pa.Table:
        batch = self._started[self._progress.side].peek()
        joined, self._progress = self._join_portion(batch, self._progress, failures)
        if self._progress.row == len(batch):
            self._started[self._progress.side].take()
            self._progress = JoinProgress(self._progress.side)
        return joined

    def _join_portion(
        self, batch: pa.Table, progress: JoinProgress, failures: list[Failure]
    ) -> tuple[pa.Table, JoinProgress]:
        """Return the next matches of sorted changes, and where to continue.

        It takes as many changes as have a portion of partners together. If the first change alone has more, its partners are read
        in several steps.
        """
        side = progress.side
        max_rows = self._portion_rows
        other = self.stores[1 - side]
        changes = batch[progress.row :]
        # The two changes of an update stay together, so that its rows are replaced and not deleted in between.
        ends = 1 + np.flatnonzero(ends_of(starts_of(*keys_of(changes))))
        regions, region_of_change = self._find_partners(side, changes)
        counts = np.ones(len(regions), np.int64) if self._has_one_partner[side] else other.count(regions)
        candidates = counts[region_of_change]
        page_rows = min(max_rows, 1 + MAX_JOINED_BYTES // measure_rows(changes[: ends[0]]))
        if progress.partner or candidates[0] > page_rows:
            partners, next_partner = other.read_page(regions[:1], progress.partner, page_rows)
            joined = self._join(progress, changes[: ends[0]], self.unpack(1 - side, partners), failures)
            return joined, JoinProgress(side, progress.row + (0 if next_partner else int(ends[0])), next_partner)
        costs = np.cumsum(candidates)
        if self._node.fallible_condition != "true" and costs[-1] > max_rows:
            # Further conditions may leave few of the candidates, so expect one match for each change.
            rows_read = np.cumsum(other.count(regions.without_overlaps()))[region_of_change]
            costs = np.maximum(rows_read, np.cumsum(candidates > 0))
        count = max(int(costs[ends - 1].searchsorted(max_rows, "right")), 1)
        while True:
            end = int(ends[count - 1])
            partners = self.unpack(1 - side, other.read(regions[: region_of_change[end - 1] + 1].merged()))
            try:
                joined = self._join(progress, changes[:end], partners, failures, max_rows if count > 1 else None)
            except LimitExceededError:
                count //= 2
            else:
                return joined, JoinProgress(side, progress.row + end)

    def _find_partners(self, side: int, changes: pa.Table) -> tuple[Regions, I64]:
        """Return the distinct regions of the other side that sorted changes can match, and the index of each change's region."""
        accesses = self._node.accesses
        scopes, positions, _ = keys_of(changes)
        affected = find_affected(self.stores[side], accesses[side], Regions(scopes, positions, positions))
        regions = find_needed(self.stores[1 - side], accesses[1 - side], affected)
        is_first = starts_of(regions.scopes, regions.firsts, regions.lasts)
        return regions[is_first], np.cumsum(is_first) - 1

    def _join(
        self,
        progress: JoinProgress,
        changes: pa.Table,
        partners: pa.Table,
        failures: list[Failure],
        max_rows: int | None = None,
    ) -> pa.Table:
        """Return the changes of the output for the matching pairs. With ``max_rows``, raise `LimitExceededError` for too many."""
        if not len(partners):
            return self._empty
        side = progress.side
        inputs = [partners, changes] if side else [changes, partners]
        pair_failures: list[Failure] = []
        if self._only_compares_keys:
            pairs = self._match_keys(side, changes, partners, max_rows)
        else:
            pairs = self._match_in_sql(side, inputs, pair_failures, max_rows)
        if max_rows is not None:
            check_joined_bytes(inputs, pairs)
        failures += pair_failures
        # With the scope in it, an id is only ever changed by one task, whose offsets order its versions.
        ids = logical_partitions = self._find_logical_partitions(side, changes, pairs[side])
        columns = {
            SIGN: numbers_of(changes, SIGN)[pairs[side]],
            **dict.fromkeys(self._logical_partitions.columns, logical_partitions),
        }
        for rows, numbers in zip(inputs, pairs, strict=True):
            ids = mix(ids, hash_rows(rows, (SCOPE, POSITION, ID))[numbers])
            names = [name for name in rows.schema.names if name in self._node.columns]
            columns |= zip(names, take_rows(rows.select(names), numbers).columns, strict=True)
        return pa.table({ID: ids, **columns}).select(self._empty.schema.names)

    def _find_logical_partitions(self, side: int, changes: pa.Table, numbers: I64) -> I64:
        """Return the logical partitions of the changes at some indexes."""
        logical_partitions = self._logical_partitions.find(changes, side)
        return (
            logical_partitions[numbers]
            if isinstance(logical_partitions, np.ndarray)
            else np.full(len(numbers), logical_partitions, np.int64)
        )

    def _match_keys(self, side: int, changes: pa.Table, partners: pa.Table, max_rows: int | None) -> list[I64]:
        """Return the indexes of the matching pairs, as one array for each input, if equal keys are the only condition.

        The partners must be sorted, and at most one side may have null keys.
        """
        scopes = numbers_of(changes, SCOPE)
        partner_scopes = numbers_of(partners, SCOPE)
        begins = partner_scopes.searchsorted(scopes)
        ends = partner_scopes.searchsorted(scopes, "right")
        StatementLimits(result_rows=max_rows).check_result_rows(int((ends - begins).sum()))
        own_rows = np.repeat(np.arange(len(changes)), ends - begins)
        partner_rows = expand_ranges(begins, ends)
        # Each key is compared once. A copy for each pair could exceed the memory.
        own_keys = changes.select(self._node.accesses[side].scope)
        partner_keys = partners.select(self._node.accesses[1 - side].scope).rename_columns(own_keys.schema.names)
        hashes = np.concatenate([scopes, partner_scopes])
        groups = group_equal_rows(pa.concat_tables([own_keys, partner_keys]), hashes, np.zeros_like(hashes)).numbers
        is_match = groups[own_rows] == groups[len(changes) + partner_rows]
        pairs = [own_rows[is_match], partner_rows[is_match]]
        return pairs[::-1] if side else pairs

    def _match_in_sql(
        self, side: int, inputs: Sequence[pa.Table], failures: list[Failure], max_rows: int | None
    ) -> list[I64]:
        """Let DuckDB find the matching pairs, and return their indexes as one array for each input.

        The pairs follow the order of the changes, so a removal precedes its replacement.
        """
        numbered = [
            with_columns(rows.select(names), {ID: np.arange(len(rows))})
            for rows, names in zip(inputs, self._compared, strict=True)
        ]
        unsorted = self._find_pairs(numbered, failures, max_rows)
        codes = np.sort(unsorted[side] << 32 | unsorted[1 - side])
        pairs = [codes >> 32, codes & 0xFFFFFFFF]
        return pairs[::-1] if side else pairs

    def _find_pairs(self, inputs: Sequence[pa.Table], failures: list[Failure], max_rows: int | None) -> I64:
        """Return the ids of matching rows as int64[2, pairs]. A failure costs only its own pair, whatever the batch is."""
        left, right = inputs
        try:
            pairs = self._isolator.run(inputs, failures, StatementLimits(result_rows=max_rows))
        except (ExpressionError, LimitExceededError) as error:  # TRY does not cover everything
            if isinstance(error, LimitExceededError) and max_rows is not None:
                raise  # the caller continues with fewer changes
            if len(left) == len(right) == 1:
                failures.append(self._isolator.describe(Regions.of_sorted(keys_of(left)), inputs, error))
                return np.zeros((2, 0), np.int64)
        else:
            return np.stack([numbers_of(pairs, name) for name in pairs.schema.names])
        if len(left) > len(right):
            halves = [(left[: len(left) // 2], right), (left[len(left) // 2 :], right)]
        else:
            halves = [(left, right[: len(right) // 2]), (left, right[len(right) // 2 :])]
        return np.hstack([self._find_pairs(half, failures, max_rows) for half in halves])

    def state(self) -> State:
        progress = np.array([self._progress.side, self._progress.row, *self._progress.partner], np.int64)
        return super().state() | {"progress": progress}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        side, row, *partner = arrays["progress"].tolist()
        self._progress = JoinProgress(side, row, tuple(partner))


def check_joined_bytes(inputs: Sequence[pa.Table], pairs: Sequence[I64]) -> None:
    """Raise a `LimitExceededError` if the copies of some rows of each input would be too large."""
    sizes = (int(measure_each_row(rows)[numbers].sum()) for rows, numbers in zip(inputs, pairs, strict=True))
    StatementLimits(result_bytes=MAX_JOINED_BYTES).check_result_bytes(sum(sizes))
