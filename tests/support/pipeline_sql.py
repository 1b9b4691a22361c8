"""The rows of a pipeline as a query in DuckDB."""

from fluvial import Calendar, Hopping, Pipeline, Session, Tumbling

AGGREGATES = {
    "count": "count(*)",
    "sum": "sum({value}::DOUBLE)",
    "mean": "avg({value})",
    "min": "min({value})",
    "max": "max({value})",
    "stddev": "stddev_pop({value})",
    "distinct": "count(DISTINCT {distinct})",
}


def table_sql(pipeline: Pipeline, events: str, time: str = "event_time") -> str:
    """Return the statement of a pipeline's table; ``events`` selects its distinct events, with ``time`` in epoch ms."""
    key = [f'"{name}"' for name in pipeline.key]
    present = " AND ".join(f"{name} IS NOT NULL" for name in (*key, f'"{pipeline.value}"' if pipeline.value else time))
    rows = f"(SELECT * EXCLUDE ({time}), {time} AS t FROM ({events}) WHERE {present})"
    window = pipeline.window
    if isinstance(window, Session):
        by = f"PARTITION BY {', '.join(key)}" if key else ""
        marked = f"SELECT *, coalesce(t - lag(t) OVER ({by} ORDER BY t) > {window.gap_ms}, true) AS opens FROM {rows}"
        start = f"max(CASE WHEN opens THEN t END) OVER ({by} ORDER BY t)"
        assigned, end = f"SELECT *, {start} AS w FROM ({marked})", f"max(t) + {window.gap_ms}"
    elif isinstance(window, Calendar):
        # Only right for zones whose midnights are neither repeated nor skipped by a jump that starts before them.
        local = f"date_trunc('{window.unit}', timezone('{window.zone}', timezone('UTC', epoch_ms(t))))::TIMESTAMP"
        start, following = (
            f"epoch_ms(timezone('{window.zone}', {local} + INTERVAL {later} {window.unit}))" for later in (0, 1)
        )
        assigned, end = f"SELECT *, {start} AS w, {following} AS w_end FROM {rows}", "max(w_end)"
    else:
        assert isinstance(window, Tumbling | Hopping)
        size, hop = window.size_ms, getattr(window, "hop_ms", window.size_ms)
        start = f"t - ((t - {getattr(window, 'offset', 0)}) % {hop} + {hop}) % {hop} - back * {hop}"
        assigned, end = f"SELECT *, {start} AS w FROM {rows}, range({size // hop}) AS hops(back)", f"w + {size}"
    fields = {"value": f'"{pipeline.value}"', "distinct": f'"{pipeline.distinct}"'}
    columns = [f'{AGGREGATES[name].format(**fields)} AS "{name}"' for name in pipeline.aggregates if name in AGGREGATES]
    selected = ", ".join([*key, "w AS window_start", f"{end} AS window_end", *columns])
    return f"SELECT {selected} FROM ({assigned}) GROUP BY {', '.join([*key, 'w'])}"
