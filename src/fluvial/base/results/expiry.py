"""When the rows of a view with a ``retention`` leave its table.

Sinks write each row with a time to live. A row's time is in the primary key, so all its versions expire together, and a version
that arrives after that is skipped. Workers know nothing of this: the views that read such a view keep all its rows.
"""

from collections.abc import Mapping

import numpy as np

from fluvial.base.formats.columnar.records import I64, Column, Longs
from fluvial.base.formats.durations import DAY_MS, NEVER_MS
from fluvial.base.results.layout import CATALOGUED_MS, ViewLayout


def compute_expiries(layout: ViewLayout, fields: Mapping[str, Column]) -> I64:
    """Return the epoch ms at which decoded records expire. A row whose time is null or infinite has no age, and stays."""
    assert layout.time is not None
    times = fields[layout.fields[layout.time]]
    assert isinstance(times, Longs)
    times_ms = times.values * (DAY_MS if layout.cql_types[layout.time] == "date" else 1)
    has_age = (times_ms >= CATALOGUED_MS.start) & (times_ms < CATALOGUED_MS.stop)
    return np.where(has_age, times_ms + layout.retention_ms, NEVER_MS)


def write_expired_condition(layout: ViewLayout, time_sql: str, now_ms: int) -> str:
    """Return a SQL condition that says whether a row with the time ``time_sql`` has expired by now. It is never null."""
    if not layout.retention_ms:
        return "false"
    time_ms = f"try(epoch_ms({time_sql}))"
    return f"coalesce({time_ms} BETWEEN {CATALOGUED_MS.start} AND {now_ms - layout.retention_ms}, false)"
