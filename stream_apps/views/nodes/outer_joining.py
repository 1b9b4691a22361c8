"""Runs an `OuterJoin` as an inner join, in which a key without rows on an optional side has a missing row of nulls there.

A side is "optional" if the result depends on whether it has any row for a key, like the right side of a left join. Missing rows
are not stored. One is removed when its key gets a first match (see `first_matches`), and added when that match goes. Both give
their pairs the same ids, so the first like of a post updates the post's row, and leaves no tombstone:

    +like       becomes     −missing +like      and yields      −(post, null) +(post, like)

A semi join yields only the pairs with first matches, and an anti join those with missing rows. `DeltaJoinRunner` supplies the
queues, the stores and the loop over portions. This subclass changes how a batch is stored (`_store_batch`) and how its pairs
become rows (`_join`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, OPTIONAL_SIDES, POSITION, SCOPE, SIGN, OuterJoin
from fluvial.stream_apps.plan.views.readable import list_unstored_sides
from fluvial.stream_apps.views.nodes.first_matches import FIRST, write_matches
from fluvial.stream_apps.views.nodes.joining import DeltaJoinRunner, JoinProgress, check_joined_bytes
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import Rows
from fluvial.stream_apps.views.storage.changes import (
    Failure,
    consolidate,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import as_array, find_valid, fingerprint_rows, hash_rows, mix, scopes_of
from fluvial.stream_apps.views.storage.pairs import PairIndex
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.workspace import Workspace

# A column of batches that is 1 for a missing row. Such a row has the values of its first match, of which only the key counts.
_IS_MISSING = "__is_missing"
# Stands for a missing row in an array of row indexes.
_MISSING = -1


class OuterJoinRunner(DeltaJoinRunner):
    """Runs an outer, semi or anti join. Rows with a null key match nothing, and are only stored for `read_output`."""

    _node: OuterJoin
    _batch_columns = (_IS_MISSING,)

    def __init__(
        self, node: OuterJoin, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        inputs = tuple(
            replace(source, columns=tuple(name for name in source.columns if name in (*access.scope, *node.columns)))
            for source, access in zip(node.inputs, node.accesses, strict=True)
        )
        super().__init__(replace(node, inputs=inputs), types, workspace, logical_partitions)
        self._node = node  # the copy only leaves unused columns out of the stores
        self._optional_sides = OPTIONAL_SIDES[node.join_type]
        self._is_filter = node.is_filter
        self._has_one_partner[0] |= node.is_filter

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        yield from self._join_again(map(_as_present, self.stores[0].scan()))
        if 0 in self._optional_sides:
            for rows in filter(len, self.stores[1].scan()):
                scopes = numbers_of(rows, SCOPE)
                firsts = self.stores[0].read(Regions.of_rows(scopes, np.full(len(rows), FIRST)))
                _, matched = self._match_keys(1, rows, firsts, None)
                yield self._join_unmatched(1, take_rows(rows, ~np.isin(np.arange(len(rows)), matched)))
        for side in list_unstored_sides(self._node):
            for portion in inputs[side]:
                rows, has_key = self._add_sort_keys(side, portion)
                yield self._join_unmatched(side, take_rows(rows, ~has_key))

    def _join_unmatched(self, side: int, rows: pa.Table) -> pa.Table:
        return self._join(JoinProgress(side), _as_present(rows), self.stores[1 - side].empty, [])

    def _add_sort_keys(self, side: int, changes: pa.Table) -> tuple[pa.Table, Mask]:
        """Return changes with the columns of their store, and which of them have no null in their key."""
        access = self._node.accesses[side]
        keys = {SCOPE: scopes_of(changes, access), POSITION: np.zeros(len(changes), np.int64)}
        has_key = np.logical_and.reduce([find_valid(as_array(changes[column])) for column in access.scope])
        return with_columns(changes, keys).select(self.stores[side].schema.names), has_key

    def _store_batch(self, side: int, changes: pa.Table) -> pa.Table:
        access = self._node.accesses[side]
        store = self.stores[side]
        changes, has_key = self._add_sort_keys(side, changes)
        if side not in self._optional_sides:
            rows = take_rows(changes, has_key) if self._node.join_type == "SEMI" else changes
            return _as_present(drop_unchanged(store.write(rows)))
        batch = self._add_missing_rows(side, write_matches(store, access.scope, take_rows(changes, has_key)))
        if 1 - side in self._optional_sides and not has_key.all():
            batch = consolidate(pa.concat_tables([batch, _as_present(take_rows(changes, ~has_key))]))
        return batch

    def _add_missing_rows(self, side: int, changes: pa.Table) -> pa.Table:
        """Return a sorted batch, in which each change of a first match is an update.

        A first match that is only added or only removed gets a missing row with the opposite sign.
        """
        if self._is_filter:
            changes = take_rows(changes, numbers_of(changes, POSITION) == FIRST)
        is_first = numbers_of(changes, POSITION) == FIRST
        ids = np.where(is_first, fingerprint_rows(changes, self._node.accesses[side].scope), numbers_of(changes, ID))
        identities = PairIndex(numbers_of(changes, SCOPE)[is_first], ids[is_first]).numbers
        unpaired = np.flatnonzero(is_first)[np.bincount(identities)[identities] == 1]
        numbers = np.concatenate([np.arange(len(changes)), unpaired])
        signs = numbers_of(changes, SIGN)
        signs = np.concatenate([signs, -signs[unpaired]])
        order = np.argsort(signs, kind="stable")  # removals first
        columns = {ID: ids[numbers[order]], SIGN: signs[order], _IS_MISSING: (order >= len(changes)).astype(np.int8)}
        batch = consolidate(with_columns(take_rows(changes, numbers[order]), columns))
        return drop_unchanged(batch) if self._is_filter else batch

    def _find_partners(self, side: int, changes: pa.Table) -> tuple[Regions, I64]:
        regions, region_of_change = super()._find_partners(side, changes)
        if self._is_filter and side == 0:
            regions = replace(regions, lasts=np.full(len(regions), FIRST))
        return regions, region_of_change

    def _join(
        self,
        progress: JoinProgress,
        changes: pa.Table,
        partners: pa.Table,
        failures: list[Failure],
        max_rows: int | None = None,
    ) -> pa.Table:
        del failures  # keys cannot fail
        side = progress.side
        inputs = [partners, changes] if side else [changes, partners]
        pairs = [np.zeros(0, np.int64)] * 2
        if len(partners):
            pairs = self._match_keys(side, changes, partners, max_rows)
            if max_rows is not None:
                check_joined_bytes(inputs, pairs)
        is_missing = numbers_of(changes, _IS_MISSING) == 1
        own_rows, partner_rows = self._add_unmatched(progress, pairs[side], pairs[1 - side], is_missing)
        if self._is_filter:
            has_match = ~is_missing[own_rows] & (partner_rows != _MISSING)
            is_passing = has_match == (self._node.join_type == "SEMI")
            own_rows = own_rows[is_passing]
            partner_rows = partner_rows[is_passing]
        if not len(own_rows):
            return self._empty
        pairs[side] = np.where(is_missing[own_rows], _MISSING, own_rows)
        pairs[1 - side] = partner_rows
        key_hashes = mix(fingerprint_rows(changes, self._node.accesses[side].scope), numbers_of(changes, SCOPE))
        logical_partitions = self._find_logical_partitions(side, changes, own_rows)
        ids = mix(key_hashes[own_rows], logical_partitions)
        columns = {
            SIGN: numbers_of(changes, SIGN)[own_rows],
            **dict.fromkeys(self._logical_partitions.columns, logical_partitions),
        }
        for rows, numbers in zip(inputs, pairs, strict=True):
            ids = mix(ids, _identify_within_key(rows, numbers))
            names = [name for name in rows.schema.names if name in self._node.columns]
            columns |= zip(names, _take_or_null(rows.select(names), numbers).columns, strict=True)
        return pa.table({ID: ids, **columns}).select(self._empty.schema.names)

    def _add_unmatched(
        self, progress: JoinProgress, own_rows: I64, partner_rows: I64, is_missing: Mask
    ) -> tuple[I64, I64]:
        """Pair each change that has no match with a missing row. First matches are on the first page of partners."""
        if 1 - progress.side not in self._optional_sides or progress.partner:
            return own_rows, partner_rows
        is_unmatched = ~is_missing
        is_unmatched[own_rows] = False
        unmatched = np.flatnonzero(is_unmatched)
        return np.concatenate([own_rows, unmatched]), np.concatenate([partner_rows, np.full(len(unmatched), _MISSING)])


def _as_present(changes: pa.Table) -> pa.Table:
    return with_columns(changes, {_IS_MISSING: np.zeros(len(changes), np.int8)})


def _identify_within_key(rows: pa.Table, numbers: I64) -> I64:
    """Return 0 for first matches and missing rows, and a hash for others."""
    hashes = np.where(numbers_of(rows, POSITION) == FIRST, 0, hash_rows(rows, (POSITION, ID), seed=1))
    return np.append(hashes, 0)[numbers]


def _take_or_null(rows: pa.Table, numbers: I64) -> pa.Table:
    is_missing = numbers == _MISSING
    return rows.take(pa.array(numbers, mask=is_missing)) if is_missing.any() else take_rows(rows, numbers)
