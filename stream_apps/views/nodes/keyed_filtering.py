"""Runs a `KeyedFilter`. When the bounds of a key move, it only computes the rows between their old and new values again.

A `KeyedFilter` is a semi join that compares a value of each row with bounds: columns of the one row that has the same key in the
second input. `RecomputeRunner` does all the work, and this subclass only narrows the regions that a change of the bounds makes
dirty.
"""

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import SCOPE, SIGN, Access, KeyedFilter
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of
from fluvial.stream_apps.views.storage.regions import NO_REGIONS, Regions
from fluvial.stream_apps.views.storage.store import Store


class KeyedFilterRunner(RecomputeRunner):
    """Filters rows by the bounds of their key. If the bounds appear, disappear or are null, all rows of the key are affected."""

    _node: KeyedFilter

    def _find_affected(self, store: Store, access: Access, changes: pa.Table) -> Regions:
        if store is self.stores[0]:
            return super()._find_affected(store, access, changes)
        scopes = numbers_of(changes, SCOPE)
        keys = group_equal_rows(changes.select(list(dict.fromkeys(access.scope))), scopes, scopes)
        # The signs of a key cancel out if its bounds were updated, and did not appear or disappear.
        is_replaced = np.bincount(keys.numbers, numbers_of(changes, SIGN)) == 0
        affected = NO_REGIONS
        for bound in self._node.bounds:
            positions = positions_of(changes, Access(position=bound))
            firsts = np.full(len(is_replaced), LAST)
            lasts = np.full(len(is_replaced), -LAST)
            np.minimum.at(firsts, keys.numbers, positions)
            np.maximum.at(lasts, keys.numbers, positions)
            has_moved = is_replaced & (lasts < LAST)
            firsts = np.where(has_moved, firsts, -LAST)
            lasts = np.where(has_moved, np.minimum(lasts + self._node.accesses[0].spread, LAST), LAST)
            affected |= Regions(scopes[keys.first_rows], firsts, lasts)
        return affected
