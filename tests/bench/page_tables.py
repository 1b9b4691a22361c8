"""The results as the Markdown tables of docs/benchmarks.md."""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter

import application_live
import application_rate
import backfill
import live
import worker_start
from application_workloads import APPLICATIONS
from bench import Result, Results
from nexmark_results import VIEW_CASES, average_results, pair_results

Columns = Mapping[str, Callable[[Result], float | None]]


def _figure(name: str) -> Callable[[Result], float | None]:
    return lambda result: result.figures.get(name)


RATE: Columns = {"events/s": attrgetter("events_per_second")}
MEMORY: Columns = {"peak MB": attrgetter("peak_mb")}
CPU: Columns = {
    "CPU seconds": attrgetter("cpu_seconds"),
    "of Cassandra": _figure("CPU seconds of Cassandra"),
    "of Kafka": _figure("CPU seconds of Kafka"),
}
PROGRAMS = {
    "kafka": "**fluvial**, into Kafka",
    "flink": "Flink SQL 2.3, into Kafka",
    "cassandra": "**fluvial**, into Cassandra",
    "duckdb": "DuckDB, from Parquet into its memory",
}
# For each table: the labels of its rows by case, and its columns by title.
TABLES: Sequence[tuple[Mapping[str, str], Columns]] = (
    (
        {
            f"{application}-{program}": f"{application}: {label}"
            for application in APPLICATIONS
            for program, label in PROGRAMS.items()
        },
        {"seconds": attrgetter("seconds"), **RATE, "CPU seconds": attrgetter("cpu_seconds"), **MEMORY},
    ),
    (
        {f"rate-{program}": label for program, label in PROGRAMS.items()}
        | {
            "rate-pathway": "Pathway, into Kafka",
            "rate-cassandra@other": "the other release",
            "rate-lag": "with a lag",
        },
        {
            "highest rate, likes/s": attrgetter("events_per_second"),
            "median, ms": _figure(application_rate.MEDIAN),
            "99th percentile, ms": _figure(application_rate.P99),
        },
    ),
    (
        {
            "one-view-live": "one view",
            "application-live": "twelve views",
            "buildings-four-partitions": "the same with four partitions",
            "application-live-5000": "twelve views at 5,000 events/s",
            "buildings-100-views": "100 views",
        },
        {
            "median without a repartition, ms": _figure(application_live.name_median("device_hour")),
            "with repartitions": _figure(application_live.name_median("building_day")),
            "longest": _figure(application_live.LONGEST_DELAY),
            "% of a core": lambda result: 100 * result.figures[application_live.BUSY_CORES],
            "when idle": lambda result: 100 * result.figures[application_live.IDLE_CORES],
            "peak MB": _figure(application_live.PEAK_MB),
        },
    ),
    (
        {
            "backfill": "**fluvial**",
            "backfill@other": "the other release",
            "flink-backfill": "Flink 2.3",
            "clickhouse-backfill": "ClickHouse 25.8, into its own tables",
            "backfill-disorder": "fluvial, twice the disorder and duplicates",
            "backfill-long": "fluvial, fewer sensors for 2¾ hours",
            "backfill-late": "the same, 1 % of the events an hour late",
        },
        {
            **RATE,
            "without the start": _figure("events/s from then on"),
            "with flush and compaction": _figure(backfill.SETTLED_RATE),
            **CPU,
            **MEMORY,
        },
    ),
    (
        {"live": "**fluvial**", "live@other": "the other release", "flink-live": "Flink 2.3"},
        {
            "final row: median, ms": _figure(live.MEDIAN),
            "99th percentile": _figure(live.P99),
            "sensor_latest: median, ms": _figure(live.LATEST_MEDIAN),
            "its 99th percentile": _figure(live.LATEST_P99),
            live.WRITES: _figure(live.WRITES),
            **CPU,
            **MEMORY,
        },
    ),
    (
        {"start": "`fluvial worker`"},
        {name: _figure(name) for name in (worker_start.UNTIL_READING, worker_start.UNTIL_ROW)},
    ),
    (
        {
            "worker-long": "**fluvial**, 1,000 sensors",
            "flink-long": "Flink 2.3, 1,000 sensors",
            "worker-100k-long": "**fluvial**, 100,000 sensors",
            "flink-100k-long": "Flink 2.3, 100,000 sensors",
        },
        {**RATE, "per CPU second": attrgetter("events_per_cpu_second"), **MEMORY},
    ),
)


def format_tables(results: Results) -> str:
    """Return the tables of which any case was measured."""
    tables = []
    for labels, columns in TABLES:
        rows = [
            [label, *(_format_figure(read(results[case])) for read in columns.values())]
            for case, label in labels.items()
            if case in results
        ]
        tables.append(_format_table(["program", *columns], rows))
    return "\n\n".join(filter(None, [*tables, _format_nexmark(results)]))


def _format_nexmark(results: Results) -> str:
    pairs = pair_results(results)
    rows = [
        _compare_with_flink(query, results[case], pairs[query][1] if query in pairs else None)
        for query, case in VIEW_CASES.items()
        if case in results
    ]
    if pairs:
        view_mean = average_results([view for view, _ in pairs.values()])
        job_mean = average_results([job for _, job in pairs.values()])
        rows.append(_compare_with_flink(f"**geometric mean of {len(pairs)}**", view_mean, job_mean))
    return _format_table(["query", "fluvial, events/s", "Flink SQL", "ratio", "fluvial, peak MB", "Flink SQL"], rows)


def _compare_with_flink(label: str, view: Result, job: Result | None) -> list[str]:
    return [
        label,
        _format_figure(view.events_per_second),
        _format_figure(job.events_per_second) if job else "",
        f"{view.events_per_second / job.events_per_second:.2f}" if job else "",
        _format_figure(view.peak_mb),
        _format_figure(job.peak_mb) if job else "",
    ]


def _format_table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    if not rows:
        return ""
    header, *lines = (f"| {' | '.join(cells)} |" for cells in (titles, *rows))
    return "\n".join([header, "|" + "---|" * len(titles), *lines])


def _format_figure(figure: float | None) -> str:
    """Round to three digits: runs differ by more than that."""
    return "" if figure is None else f"{float(f'{figure:.3g}'):,.0f}"
