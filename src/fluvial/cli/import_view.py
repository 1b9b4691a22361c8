"""Formats the preview of ``fluvial import --dry-run``: the first events as a table, and a line for each series.

Here, a "series" is all events with the same names, such as one metric of one sensor.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.avro.sql_arrow import sql_array
from fluvial.base.formats.columnar.records import Column, DoubleLists, Doubles, Longs, Spans, StringLists
from fluvial.base.output.text_tables import aligned_lines
from fluvial.producers.convert.times import format_time
from fluvial.producers.event_topics import EventField, event_fields
from fluvial.producers.files.events import EventRows
from fluvial.producers.files.importing import ImportedSeries

MAX_WIDTH = 40
MAX_SERIES = 20


def series_lines(series: Sequence[ImportedSeries], per_second: int) -> Iterator[str]:
    """Yield aligned lines with the number of events, the first and last time and the range of values of each series.

    ``per_second`` is the unit of the times: 1,000 for milliseconds.
    """
    if not series:
        return
    shown = [
        (
            _printable(" ".join(filter(None, s.names))),
            count_of(s.events, "event") + " " * (s.events == 1),
            format_time(s.first, per_second),
            format_time(s.last, per_second),
            "" if s.low is None else f", values {s.low:.6g} to {s.high:.6g}",
        )
        for s in series[:MAX_SERIES]
    ]
    name, count = (max(len(row[i]) for row in shown) for i in (0, 1))
    yield f"{len(series):,} series:"
    for row in shown:
        yield f"  {row[0].ljust(name)}  {row[1].rjust(count)} from {row[2]} to {row[3]}{row[4]}"
    if len(series) > MAX_SERIES:
        yield f"  and {len(series) - MAX_SERIES:,} more"


def format_events(built: EventRows, schema: Mapping[str, Any], events: int) -> list[str]:
    """Return a header and the first ``events`` rows of ``built`` as aligned lines. ``schema`` is their Avro schema."""
    n = min(events, len(built))
    fields = event_fields(schema)
    table = [[f.name for f in fields], *([_cell(built.columns[f.name], f, i) for f in fields] for i in range(n))]
    return aligned_lines(table)


def _cell(column: Column, field: EventField, row: int) -> str:
    text: str
    match column:
        case _ if field.kind == "typed" and field.sql_type is not None:
            typed = sql_array(column, field.sql_type)[row].as_py(maps_as_pydicts="lossy")
            is_json = typed is None or field.sql_type.members
            text = json.dumps(typed, ensure_ascii=False, default=str) if is_json else str(typed)
        case Spans():
            value = column.bytes_at(row)
            text = "null" if value is None else value.decode(errors="replace")
        case Longs():
            text = "null" if not column.valid[row] else str(column.values[row])
            if field.kind == "time" and column.valid[row]:
                text = format_time(int(column.values[row]), field.per_second)
        case Doubles():
            text = "null" if not column.valid[row] else f"{column.values[row]:.15g}"
        case StringLists() | DoubleLists():
            a, b = int(column.offsets[row]), int(column.offsets[row + 1])
            text = f"[{', '.join(_item(column, i) for i in range(a, b))}]"
    text = _printable(text)
    return text if len(text) <= MAX_WIDTH else text[: MAX_WIDTH - 1] + "…"


def _printable(text: str) -> str:
    """Return a text in one line, without control characters."""
    return re.sub(r"[\x00-\x1f\x7f-\x9f]", "�", text.replace("\n", "⏎"))


def _item(column: StringLists | DoubleLists, place: int) -> str:
    if isinstance(column, DoubleLists):
        return f"{column.items[place]:.15g}"
    return (column.items.bytes_at(place) or b"").decode(errors="replace")
