"""What a new or shorter ``retention`` of a view removes from its table."""

import time
from collections.abc import Iterator

from fluvial.declare.durations import format_duration
from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.operations.rebuild.stored_rows import StoredRows
from fluvial.stream_apps.views.results.layout import ViewLayout


def describe_expiring_rows(layout: ViewLayout, stored: StoredRows) -> Iterator[str]:
    """Yield the loss that a new layout causes, if there is one. Blocking: it reads the whole table then."""
    former = stored.layout_of(layout.name)
    if former is None or not layout.retention_ms or layout.time is None:
        return
    if former.time == layout.time and 0 < former.retention_ms <= layout.retention_ms:
        return
    from fluvial.stream_apps.views.results.rows import find_expired  # loads DuckDB

    now_ms = int(1000 * time.time())
    rows = f"the rows with {layout.time} before {iso_from_ms(now_ms - layout.retention_ms)}"
    if former.cql_types.get(layout.time) == layout.cql_types[layout.time]:
        count = sum(find_expired(layout, cells, now_ms).sum() for cells in stored.scan_view(layout.name, [layout.time]))
        rows += f" ({count:,} now)"
    yield f"{rows}, and then each row at the age of {format_duration(layout.retention_ms)}"
