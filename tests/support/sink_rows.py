"""Rows of a small table for the sink's tests, and a parser for the packed batches that the sink sends."""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace

from fluvial.base.formats.columnar.columns import doubles, longs, spans_from_strings
from fluvial.base.formats.columnar.records import Column
from fluvial.base.formats.durations import DAY_MS
from fluvial.sinks.rows import InsertPlan, RowBatches, RowTimestamps, result_timestamps
from fluvial.sinks.tables import Columns, add_day

SMALL = InsertPlan(
    "tests",
    "small",
    b"0123456789abcdef",
    (
        ("sensor_id", "text"),
        ("day", "date"),
        ("window_start", "timestamp"),
        ("window_end", "timestamp"),
        ("mean", "double"),
        ("generation", "int"),
        ("source_offset", "bigint"),
    ),
    ("sensor_id", "day"),
    ("window_start",),
    True,
)

# Sensor, window start, mean, generation, source offset.
Row = tuple[str, int, float, int, int]
MINUTE_MS = 60_000


def columns_of(rows: Sequence[Row]) -> dict[str, Column]:
    """Return result rows of one-minute windows as columns, without the time bucket."""
    sensor, start, mean, generation, offset = zip(*rows, strict=True) if rows else ((),) * 5
    return {
        "sensor_id": spans_from_strings(list(sensor)),
        "window_start": longs(list(start)),
        "window_end": longs([t + MINUTE_MS for t in start]),
        "mean": doubles(list(mean)),
        "generation": longs(list(generation)),
        "source_offset": longs(list(offset)),
    }


def expiring_rows(rows: Sequence[Row], retention_days: int) -> tuple[Columns, RowTimestamps]:
    """Return all columns of `SMALL`, and stamps with which the rows expire so long after the ends of their windows."""
    columns = add_day(columns_of(rows))
    stamps = result_timestamps(columns)
    return columns, replace(stamps, expires_ms=columns["window_end"].values + retention_days * DAY_MS)


def read_batches(batches: RowBatches) -> Iterator[list[list[bytes | None]]]:
    """Yield the rows of each batch as lists of cells, and check the framing. Null and unset cells are None."""
    for i in range(len(batches)):
        body, rows, at = bytes(batches.body[batches.bounds[i] : batches.bounds[i + 1]]), [], 0
        while at < len(body):
            kind, n = struct.unpack_from(">BH", body, at)
            at += 3
            assert (kind, body[at : at + n]) == (1, batches.plan.query_id)
            at += n
            (values,) = struct.unpack_from(">H", body, at)
            at += 2
            cells: list[bytes | None] = []
            for _ in range(values):
                (n,) = struct.unpack_from(">i", body, at)
                at += 4
                assert n >= -2
                cells.append(body[at : at + n] if n >= 0 else None)
                at += max(n, 0)
            rows.append(cells)
        assert len(rows) == batches.counts[i]
        yield rows
