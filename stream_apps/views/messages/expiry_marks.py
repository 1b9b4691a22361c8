"""An "expiry mark" moves the horizon of a partition to its own broker time minus the retention that it names.

So the horizon follows from the log alone. Neither event times, nor the clock or the declarations of the reader have a say.
"""

import numpy as np

from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.record_batches import null_value_longs

# Its value is the retention in ms.
RETENTION_HEADER = "fluvial-retention"
# On a mark that a router has forwarded: its broker time in the table's own topic.
TIME_HEADER = "fluvial-time"
# On a mark that a router has forwarded: the generation of that router.
ROUTER_HEADER = "fluvial-router"
# Each step of the horizon rewrites the files that it divides. The horizon takes this many steps in one retention, but at least
# one a day.
STEPS_PER_RETENTION = 24


def compute_horizon(time_ms: int, retention_ms: int) -> int:
    """Return the horizon of a mark with this broker time. 0 is none."""
    step_ms = min(max(retention_ms // STEPS_PER_RETENTION, 1), DAY_MS)
    return max((time_ms - retention_ms) // step_ms * step_ms, 0)


def read_horizons(records: RecordColumns) -> dict[int, int]:
    """Return the horizons of the expiry marks among some records, by their offsets."""
    retentions = null_value_longs(records, RETENTION_HEADER)
    [rows] = (retentions.valid & (retentions.values > 0)).nonzero()
    if not len(rows):
        return {}
    times = _read_times(records)
    return {int(records.offset[row]): compute_horizon(int(times[row]), int(retentions.values[row])) for row in rows}


def read_mark_time(records: RecordColumns, row: int) -> int | None:
    """Return the broker time of an expiry mark; None if a command has made it up in order to set an exact horizon."""
    is_made_up = null_value_longs(records, RETENTION_HEADER).values[row] == 1
    return None if is_made_up else int(_read_times(records)[row])


def _read_times(records: RecordColumns) -> I64:
    origin_times = null_value_longs(records, TIME_HEADER)
    return np.where(origin_times.valid, origin_times.values, records.timestamp)


def list_fenced_marks(records: RecordColumns, router_generation: int) -> list[int]:
    """Return the offsets of the marks that routers of another generation have forwarded.

    They move no horizon: the table has ignored the packs before them, and their retention may have been undone.
    """
    generations = null_value_longs(records, ROUTER_HEADER)
    offsets: list[int] = records.offset[generations.valid & (generations.values != router_generation)].tolist()
    return offsets


def trace_horizon(records: RecordColumns, horizon_ms: int) -> I64:
    """Return the horizon at each record, given the horizon before the first."""
    horizons = np.full(len(records), horizon_ms, np.int64)
    for offset, of_mark in read_horizons(records).items():
        horizons[records.offset.searchsorted(offset)] = max(of_mark, horizon_ms)
    return np.maximum.accumulate(horizons)
