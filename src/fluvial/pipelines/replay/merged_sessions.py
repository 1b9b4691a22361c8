"""Finds the rows of sessions that a replay has merged into an earlier one.

Late events, or those of another partition, connect sessions. The combined session replaces the row with the same start; the other
parts have other primary keys.
"""

from collections import defaultdict
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.query import QueryTable


def is_merged(table: QueryTable, rows: pa.Table, sessions: pa.Table) -> Mask:
    """Return for each row whether it starts inside one of the sessions of its key. Times are epoch ms."""
    if not len(rows):
        return np.zeros(0, np.bool_)
    key = [*(name for name, _ in table.key), *table.then]
    bounds: dict[tuple[Any, ...], list[tuple[int, int]]] = defaultdict(list)
    for session in sessions.select([*key, "window_start", "window_end"]).to_pylist():
        bounds[tuple(session[name] for name in key)].append((session["window_start"], session["window_end"]))
    return np.array(
        [
            any(start < row["window_start"] < end for start, end in bounds[tuple(row[name] for name in key)])
            for row in rows.select([*key, "window_start"]).to_pylist()
        ]
    )
