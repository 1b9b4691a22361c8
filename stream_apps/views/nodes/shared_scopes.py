"""Notices when two keys have the same hash, and so share a scope.

Statements compare the keys themselves. But "one row before" or "the first three rows" of such a scope may belong to the other
key, so a shared scope is always computed as a whole. As long as the changes of a scope and all rows read for them have one key,
no row of another key has been counted.

`RecomputeRunner` and its subclasses show a `SharedScopes` all rows that they write or read, and let it widen their regions.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import SCOPE
from fluvial.stream_apps.views.storage.changes import is_among, numbers_of, starts_of
from fluvial.stream_apps.views.storage.hashing import LAST, fingerprint_rows
from fluvial.stream_apps.views.storage.pairs import PairIndex
from fluvial.stream_apps.views.storage.regions import Regions


class SharedScopes:
    """The keys that one node has seen in its dirty and its shared scopes.

    Attributes:
        keys: int64[keys, 2], with the scope and a second hash of each.
        scopes: the scopes with several keys, ascending.
    """

    keys: I64
    scopes: I64

    def __init__(self, keys: I64 | None = None) -> None:
        self._set_keys(np.zeros((0, 2), np.int64) if keys is None else keys)

    def observe(self, rows: pa.Table, key: Sequence[str]) -> Regions:
        """Note the keys of some rows, and return the scopes that turn out to be shared."""
        scopes = numbers_of(rows, SCOPE)
        fingerprints = fingerprint_rows(rows, key)
        is_first = starts_of(scopes, fingerprints)
        scopes = np.concatenate([self.keys[:, 0], scopes[is_first]])
        fingerprints = np.concatenate([self.keys[:, 1], fingerprints[is_first]])
        distinct = PairIndex(scopes, fingerprints).first_rows
        known = self.scopes
        if len(distinct) > len(self.keys):
            self._set_keys(np.column_stack([scopes[distinct], fingerprints[distinct]]))
        return Regions.of_scopes(self.scopes[~is_among(self.scopes, known)])

    def widen(self, regions: Regions) -> Regions:
        """Return the regions, with each region of a shared scope widened to all positions."""
        if not len(self.scopes):
            return regions
        is_shared = is_among(regions.scopes, self.scopes)
        firsts = np.where(is_shared, -LAST, regions.firsts)
        return Regions(regions.scopes, firsts, np.where(is_shared, LAST, regions.lasts))

    def forget_clean(self, dirty: Regions) -> None:
        """Keep only the keys that are still needed."""
        if len(self.keys):
            self.keys = self.keys[is_among(self.keys[:, 0].copy(), np.concatenate([dirty.scopes, self.scopes]))]

    def _set_keys(self, keys: I64) -> None:
        self.keys = keys
        scopes = np.sort(keys[:, 0])
        repeated = scopes[1:][scopes[1:] == scopes[:-1]]
        self.scopes = repeated[starts_of(repeated)]
