"""Narrows the time ranges of a view's series to the buckets that have rows.

A SQL scan would read every bucket between the first and last row of a series. The view's index of buckets lets it skip the empty
ones.
"""

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.base.query.views.bucket_index import FEW_BUCKETS
from fluvial.base.results.layout import BUCKET_DTYPES, CATALOGUED_MS, ViewLayout
from fluvial.serving.sql.series import DistinctSeries
from fluvial.serving.sql.store import FindBuckets

# Narrowing a series costs a request before the statement can begin, so only this many of the widest series are narrowed.
MAX_NARROWED_SERIES = 200


def skip_empty_buckets(layout: ViewLayout, series: DistinctSeries, find_buckets: FindBuckets) -> DistinctSeries:
    """Return the series, with each that spans many buckets split into one entry per run of occupied buckets."""
    assert layout.bucket
    unit = BUCKET_DTYPES[layout.bucket]
    firsts = np.maximum(series.begin, series.first).astype("datetime64[ms]").astype(unit)
    lasts = (np.minimum(series.end, series.after) - 1).astype("datetime64[ms]").astype(unit)
    # A series that reaches the last possible bucket has not been looked up in the catalogue yet, which is cheaper.
    is_bounded = series.after.astype("datetime64[ms]").astype(unit) < np.datetime64(CATALOGUED_MS.stop, "ms").astype(
        unit
    )
    widths = np.where(is_bounded, (lasts - firsts).astype(np.int64), 0)
    is_unchanged = np.ones(len(series), np.bool_)
    parts: list[tuple[I64, I64, I64]] = []
    for row in np.argsort(-widths)[: min(np.count_nonzero(widths > FEW_BUCKETS), MAX_NARROWED_SERIES)].tolist():
        key = [series.keys[name][row].as_py() for name in layout.key]
        buckets = find_buckets(key, firsts[row].item(), lasts[row].item())
        if buckets is None:
            return series
        is_unchanged[row] = False
        starts, ends = _find_runs(np.unique(np.array(buckets, "datetime64[D]").astype(unit)))
        parts.append((np.full(len(starts), row), starts, ends))
    if not parts:
        return series
    parts.append((np.flatnonzero(is_unchanged), series.first[is_unchanged], series.after[is_unchanged]))
    rows, first, after = map(np.concatenate, zip(*parts, strict=True))
    keys = series.keys.take(rows) if series.keys.num_columns else series.keys
    return DistinctSeries(keys, first, after, series.begin[rows], series.end[rows])


def _find_runs(buckets: np.ndarray) -> tuple[I64, I64]:
    """Return the start and the end of each run of consecutive buckets, in epoch ms."""
    starts = buckets[~np.isin(buckets - 1, buckets)]
    ends = buckets[~np.isin(buckets + 1, buckets)] + 1
    return starts.astype("datetime64[ms]").view(np.int64), ends.astype("datetime64[ms]").view(np.int64)
