"""Runs a `TopN` by recomputing its changed scopes. It keeps a shortlist for each scope whose first rows are expensive to find.

Positions follow only the first column of the order, and only if that is a number or a time. So finding the first rows reads all
rows that tie in this column, and the stored removals before them. A "shortlist" is a copy of the first rows in the complete
order, with some rows to spare. A new row joins the shortlist if it precedes the last listed row. The scope is only read again
when the spare rows have been removed.

The base class, `RecomputeRunner`, computes the dirty scopes from the rows that `_find_needed` names, which are the shortlist if a
scope has one. `_plan_reads` creates shortlists, and `_write_input` keeps them up to date. Calls of `_observe_keys` and `_shared`
handle two keys with the same hash, as `shared_scopes` explains.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.plan.views.memory_meter import StatementLimits
from fluvial.stream_apps.plan.views.nodes import ID, IDENTITY, POSITION, SCOPE, SIGN, Access, TopN, columns_in
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.reach import find_needed
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.nodes.runner import RefreshContext
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    is_among,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of
from fluvial.stream_apps.views.storage.kernels import sort_keys
from fluvial.stream_apps.views.storage.pairs import ABSENT, PairIndex
from fluvial.stream_apps.views.storage.portions import count_portion_rows, cut_portions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

# A shortlist has at most twice the N rows, plus this many.
SPARE_ROWS = 500
# A scope gets a shortlist if finding its first rows reads more than this multiple of a shortlist's maximum length.
MIN_SAVING = 4
# The position of shortlists in the store of the input, beyond all others. So they expire and are erased with their rows.
_SHORTLIST = LAST + 1
_NUMBER = "__number"
_RANK = "__rank"


class TopNRunner(RecomputeRunner):
    """Maintains a top N of changing rows.

    A shortlist has all rows of its scope up to the last listed row, which ranks after the top N.
    """

    def __init__(
        self, node: TopN, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        self._counts_rows = True
        self._input = self.stores[0]
        [self._access] = node.accesses
        self._max_length = 2 * node.top_rows + SPARE_ROWS
        self._rank_query = f"SELECT {_NUMBER}, {node.top_rank} AS {_RANK} FROM __input0"
        self._rank_types = {**types, _NUMBER: "BIGINT", _RANK: "BIGINT"}
        self._ranked_columns = [ID, *sorted(columns_in(node.top_rank))]
        self._listed_scopes: I64 = np.zeros(0, np.int64)
        copied = {column: column for column in (SCOPE, *node.inputs[0].columns)} | {POSITION: "0", IDENTITY: ID}
        self._only_filters = node.uses_fast_paths and node.rank_limit > 0 and node.select == copied

    def _run_statement(self, inputs: Sequence[pa.Table], limits: StatementLimits, context: RefreshContext) -> pa.Table:
        [rows] = inputs
        scopes = numbers_of(rows, SCOPE)
        limit = self._node.rank_limit
        # Without ties, it has read no more than the top N of each scope.
        if self._only_filters and not np.count_nonzero(scopes[limit:] == scopes[:-limit]):
            return with_columns(rows, {POSITION: np.zeros_like(scopes), IDENTITY: rows[ID]})
        return super()._run_statement(inputs, limits, context)

    def _write_input(self, store: Store, access: Access, changes: pa.Table) -> pa.Table:
        changes = super()._write_input(store, access, changes)
        is_listed = is_among(numbers_of(changes, SCOPE), self._listed_scopes)
        if is_listed.any():
            self._update_shortlists(take_rows(changes, is_listed))
        return changes

    def _find_needed(self, regions: Regions) -> list[Regions]:
        is_listed = is_among(regions.scopes, self._listed_scopes)
        if not is_listed.any():
            return super()._find_needed(regions)
        needed = Regions.of_scopes(regions.scopes, _SHORTLIST, _SHORTLIST)
        [unlisted] = super()._find_needed(regions[~is_listed])
        needed.firsts[~is_listed] = unlisted.firsts
        needed.lasts[~is_listed] = unlisted.lasts
        return [self._shared.widen(needed)]

    def _plan_reads(self) -> tuple[list[Regions], I64]:
        needed, costs = super()._plan_reads()
        is_expensive = costs > MIN_SAVING * self._max_length
        is_expensive &= ~is_among(self.dirty.scopes, np.concatenate([self._listed_scopes, self._shared.scopes]))
        if not is_expensive.any():
            return needed, costs
        # Only a portion of rows is read now. Further scopes get a shortlist with a later change, unless they are too large to do
        # without one.
        portion_rows = count_portion_rows(self._input.row_bytes)
        is_due = (np.cumsum(costs * is_expensive) <= portion_rows) | (costs > portion_rows)
        regions = self.dirty[is_expensive & is_due]
        if self._access.head:
            regions = find_needed(self._input, replace(self._access, head=self._max_length), regions)
        shortlists = [
            self._read_shortlist(regions[number : number + 1], portion_rows) for number in range(len(regions))
        ]
        self._replace_shortlists(self._input.empty, pa.concat_tables(shortlists))
        return super()._plan_reads()

    def _read_shortlist(self, region: Regions, portion_rows: int) -> pa.Table:
        """Return the ranked first rows of a single region."""
        shortlist = self._input.empty
        for rows in self._input.read_in_parts(region, portion_rows):
            self._observe_keys(rows, self._access)
            shortlist = self._rank(pa.concat_tables([shortlist.select(rows.schema.names), rows]), self._max_length)
        return shortlist

    def _update_shortlists(self, changes: pa.Table) -> None:
        """Apply changes to the shortlists of their scopes. A list that no longer reaches beyond the top N is dropped."""
        scopes = np.unique(numbers_of(changes, SCOPE))
        old = self._input.read(Regions.of_scopes(scopes, _SHORTLIST, _SHORTLIST))
        self._observe_keys(old, self._access)
        is_added = numbers_of(changes, SIGN) == ADDED
        is_near = numbers_of(changes, POSITION) <= positions_of(old, self._access).max(initial=-LAST)
        rows = self._rank(pa.concat_tables([take_rows(changes, is_added & is_near), old]))
        is_old = numbers_of(rows, POSITION) == _SHORTLIST
        scope_numbers = scopes.searchsorted(numbers_of(rows, SCOPE))
        # Unlisted rows may precede any row after the old end of the shortlist.
        old_ends = np.zeros(len(scopes), np.int64)
        np.maximum.at(old_ends, scope_numbers[is_old], 1 + np.flatnonzero(is_old))
        is_inside = np.arange(len(rows)) < old_ends[scope_numbers]
        removals = PairIndex(numbers_of(changes, SCOPE)[~is_added], numbers_of(changes, ID)[~is_added])
        is_removed = is_old & (removals.find(numbers_of(rows, SCOPE), numbers_of(rows, ID)) != ABSENT)
        self._listed_scopes = np.setdiff1d(self._listed_scopes, scopes)
        self._replace_shortlists(old, take_rows(rows, is_inside & ~is_removed))

    def _replace_shortlists(self, old: pa.Table, ranked: pa.Table) -> None:
        """Store the first rows of each scope, if they reach beyond the top N and its ties."""
        scopes = numbers_of(ranked, SCOPE)
        scope_starts = scopes.searchsorted(scopes)
        places = np.arange(len(scopes)) - scope_starts
        is_fitting = places < self._max_length
        starts_rank = starts_of(scopes, numbers_of(ranked, _RANK))
        if self._node.has_dense_ranks:
            rank_numbers = np.cumsum(starts_rank)
            places = rank_numbers - rank_numbers[scope_starts]
        is_beyond_top = (places >= self._node.top_rows) & starts_rank
        listed_scopes = np.unique(scopes[is_fitting & is_beyond_top])
        new = take_rows(ranked.select(old.schema.names), is_fitting & is_among(scopes, listed_scopes))
        new = with_columns(new, {POSITION: np.full(len(new), _SHORTLIST)})
        self._input.write_difference(old, new, self._node.inputs[0].columns)
        self._listed_scopes = np.union1d(self._listed_scopes, listed_scopes)

    def _rank(self, rows: pa.Table, max_rows: int | None = None) -> pa.Table:
        """Return the first rows by scope, rank and id, with their ranks."""
        ranks = np.zeros(len(rows), np.int64)
        if len(rows):
            numbered = with_columns(rows.select(self._ranked_columns), {_NUMBER: np.arange(len(rows))})
            ranked = self._workspace.run(self._rank_query, [numbered], self._rank_types)
            ranks[numbers_of(ranked, _NUMBER)] = numbers_of(ranked, _RANK)
        order = sort_keys((numbers_of(rows, SCOPE), ranks, numbers_of(rows, ID)))
        return take_rows(with_columns(rows, {_RANK: ranks}), order[:max_rows])

    def apply_cutoffs(self, cutoffs: NodeCutoffs) -> None:
        """Drop expired rows. If the scope has no time bucket, keep the top N of the expired rows.

        Nothing removes an expired row, so no other expired row can ever move up into the top N.
        """
        [cutoff] = cutoffs.inputs
        if cutoff is None or cutoff.column not in self._node.event_times or cutoff.column in self._access.scope:
            super().apply_cutoffs(cutoffs)
            return

        def select_expired(rows: pa.Table) -> pa.Table:
            is_expired = positions_of(rows, Access(position=cutoff.column)) < cutoff.time
            return take_rows(rows, is_expired & (numbers_of(rows, POSITION) != _SHORTLIST))

        first_rows = self._input.empty
        for rows in filter(len, cut_portions(map(select_expired, self._input.fork().scan()))):
            ranked = self._rank(pa.concat_tables([first_rows, rows]))
            is_first = numbers_of(ranked, _RANK) <= self._node.top_rows
            ranked = ranked.drop_columns(_RANK)
            self._write_input(self._input, self._access, with_sign(take_rows(ranked, ~is_first), REMOVED))
            scopes = numbers_of(ranked, SCOPE)
            first_rows = take_rows(ranked, is_first & (scopes == scopes[-1]))

    def state(self) -> State:
        return super().state() | {"listed_scopes": self._listed_scopes}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self._listed_scopes = arrays["listed_scopes"].copy()
