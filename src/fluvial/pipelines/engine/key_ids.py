"""Translates the key ids of one pipeline into those of another."""

from collections.abc import Sequence

import numpy as np

from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.pipelines.engine.layout import grown, no_places


class IdTranslation:
    """Finds the ids of keys from those that another pipeline has given them. That is much faster than comparing their bytes."""

    def __init__(self, source: Interner, target: Interner) -> None:
        self.source = source
        self._target = target
        self._target_ids = no_places(1)

    def ids(self, source_ids: I64) -> I64:
        """Return what ``target.ids`` returns for the keys with these ids; −1 stays −1."""
        # The last place is never used, so that it translates −1.
        self._target_ids = grown(self._target_ids, self.source.count + 1, no_places)
        ids: I64 = self._target_ids.take(source_ids)
        if len(new := np.flatnonzero((ids < 0) & (source_ids >= 0))):
            keys = [self.source.column(field, source_ids[new]) for field in range(self.source.fields)]
            ids[new] = self._target_ids[source_ids[new]] = self._target.ids(keys)
        return ids

    def extended_ids(self, source_ids: I64, columns: Sequence[Spans], further_fields: Sequence[int]) -> I64:
        """Return ``target.ids(columns)``, where the source's keys lack the fields with the numbers ``further_fields``.

        These rarely change, like the site of a sensor. So they are first compared with those that the source's key had last.
        """
        self._target_ids = grown(self._target_ids, self.source.count + 1, no_places)
        ids: I64 = self._target_ids.take(source_ids)
        is_right = np.logical_and.reduce([self._target.matches(field, ids, columns[field]) for field in further_fields])
        if len(new := np.flatnonzero(~is_right & (source_ids >= 0))):
            ids[new] = self._target_ids[source_ids[new]] = self._target.ids([column.take(new) for column in columns])
        return ids
