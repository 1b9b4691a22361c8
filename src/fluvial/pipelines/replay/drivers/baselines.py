"""Which recomputed rows have their baseline: ordered aggregates continue from a key's reading before the window."""

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask, is_null
from fluvial.pipelines.engine.layout import FOREVER, grown
from fluvial.pipelines.engine.rows import Rows
from fluvial.pipelines.plan.planned import PlannedPipeline


class Baselines:
    """Finds the first values of each key. If the log has lost its beginning, their baseline may be lost too."""

    def __init__(self, pipeline: PlannedPipeline, first_offset: int) -> None:
        """``first_offset`` is that of the oldest record that the log still has."""
        names = pipeline.named_aggregates.ordered() if first_offset > 0 else []
        # For each aggregate and key, the least end of a window that has a value.
        self._first_ends = {name: _never(0) for name in names}

    def add(self, rows: Rows) -> None:
        """Take note of rows, also of those before the range."""
        for name, first_ends in self._first_ends.items():
            has_value = ~is_null(rows.aggregates[name])
            self._first_ends[name] = grown(first_ends, int(rows["key"].max(initial=0)) + 1, _never)
            np.minimum.at(self._first_ends[name], rows["key"][has_value], rows["end"][has_value])

    def are_known(self, rows: Rows) -> Mask:
        """Return which of the added rows do not depend on deleted records."""
        is_known = np.ones(len(rows), np.bool_)
        for name, first_ends in self._first_ends.items():
            is_known &= is_null(rows.aggregates[name]) | (first_ends[rows["key"]] <= rows["start"])
        return is_known


def _never(n: int) -> I64:
    return np.full(n, FOREVER, np.int64)
