"""The performance targets, and whether results meet them."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from statistics import geometric_mean

import application_backfill
import application_live
import clock
import edits
import live
import many_keys
import restores
import worker_start
from bench import Results
from nexmark_results import ALL_CASES, STATEFUL_CASES, compare_memory, compare_rates


@dataclass(frozen=True, slots=True)
class Target:
    """``figure`` of the results in ``needs`` must be at least ``at_least`` and at most ``at_most``."""

    text: str
    needs: tuple[str, ...]
    figure: Callable[[Results], float]
    at_least: float = 0.0
    at_most: float = math.inf

    def describe(self, results: Results) -> str:
        """Return a line with the verdict, the figure and its bound."""
        figure = self.figure(results)
        verdict = "met   " if self.at_least <= figure <= self.at_most else "MISSED"
        bound = f"≥ {self.at_least:,.10g}" if self.at_least else f"≤ {self.at_most:,.10g}"
        return f"{verdict}  {self.text}: {float(f'{figure:.4g}'):,.10g} ({bound})"


def _faster(name: str, other: str, times: float) -> Target:
    return Target(
        f"{name} ÷ {other}",
        (name, other),
        lambda results: results[name].events_per_second / results[other].events_per_second,
        at_least=times,
    )


def _cheaper(name: str, other: str, times: float) -> Target:
    return Target(
        f"{name} ÷ {other}, per CPU second",
        (name, other),
        lambda results: results[name].events_per_cpu_second / results[other].events_per_cpu_second,
        at_least=times,
    )


def _at_most(name: str, figure: str, limit: float) -> Target:
    return Target(f"{name}, {figure}", (name,), lambda results: results[name].figures[figure], at_most=limit)


def _list_backfill_targets(application: str, times_duckdb: float) -> tuple[Target, ...]:
    kafka, flink, cassandra, duckdb = (f"{application}-{name}" for name in ("kafka", "flink", "cassandra", "duckdb"))
    return (
        _faster(kafka, flink, 2),
        Target(
            f"{kafka} ÷ {flink}, memory",
            (kafka, flink),
            lambda results: results[kafka].peak_mb / results[flink].peak_mb,
            at_most=1,
        ),
        Target(
            f"{cassandra} ÷ {duckdb}, time",
            (cassandra, duckdb),
            lambda results: results[cassandra].seconds / results[duckdb].seconds,
            at_most=times_duckdb,
        ),
    )


def _compare_new_view(results: Results) -> float:
    figures = results["buildings-cassandra"].figures
    return figures[application_backfill.NEW_VIEW_SECONDS] / figures[application_backfill.DUCKDB_NEW_VIEW_SECONDS]


def _list_live_targets(name: str, local_ms: float, repartitioned_ms: float) -> tuple[Target, Target]:
    return (
        _at_most(name, application_live.name_median("device_hour"), local_ms),
        _at_most(name, application_live.name_median("building_day"), repartitioned_ms),
    )


def _grows_at_most(name: str, base: str, figure: str, times: float, base_figure: str | None = None) -> Target:
    return Target(
        f"{name} ÷ {base}, {figure}",
        (name, base),
        lambda results: results[name].figures[figure] / results[base].figures[base_figure or figure],
        at_most=times,
    )


def _find_largest_process(results: Results) -> float:
    return max(mb for name, mb in results["backfill"].figures.items() if name.startswith("peak MB of process"))


def _compare_p99(results: Results) -> float:
    return results["live"].figures[live.P99] / results["flink-live"].figures[live.P99]


_WORKERS = {"worker-long": "flink-long", "worker-100k-long": "flink-100k-long"}
TARGETS = (
    *_list_backfill_targets("social", 8),
    *_list_backfill_targets("buildings", 3.5),
    *_list_backfill_targets("fleet", 8),
    Target("apply of a new view ÷ DuckDB, time", ("buildings-cassandra",), _compare_new_view, at_most=5),
    _faster("rate-kafka", "rate-flink", 2),
    _faster("rate-kafka", "rate-pathway", 2),
    _faster("rate-cassandra", "rate-flink", 1),
    _faster("rate-cassandra", "rate-cassandra@other", 4),
    _faster("rate-lag", "rate-cassandra@other", 15),
    *_list_live_targets("application-live", 1_000, 2_000),
    _at_most("application-live", application_live.BUSY_CORES, 0.5),
    _at_most("application-live", application_live.IDLE_CORES, 0.05),
    *_list_live_targets("application-live-5000", 2_000, 2_000),
    _at_most("application-live-5000", application_live.LONGEST_DELAY, 5_000),
    _at_most("one-view-live", application_live.name_median("device_hour"), 250),
    _at_most("one-view-live", application_live.BUSY_CORES, 0.25),
    *_list_live_targets("buildings-100-views", 5_000, 5_000),
    _grows_at_most(
        "buildings-100-views", "buildings-100-views@other", application_live.name_median("building_day"), 0.5
    ),
    _at_most("buildings-100-views", application_live.PEAK_MB, 1_500),
    _grows_at_most("social", "social-small", many_keys.DELAY, 1.3),
    _grows_at_most("social", "social-small", many_keys.CPU_PER_EVENT, 1.3),
    _grows_at_most("social-large", "social-small", many_keys.DELAY, 2),
    _grows_at_most("social-large", "social-small", many_keys.CPU_PER_EVENT, 2),
    _at_most("social-large", application_live.PEAK_MB, 1_500),
    _grows_at_most("social", "social-small", many_keys.SMALL_CACHE_DELAY, 3, many_keys.DELAY),
    _grows_at_most("social", "social-small", many_keys.RESTART_DELAY, 3, many_keys.DELAY),
    _grows_at_most("fleet", "fleet-small", many_keys.DELAY, 1.3),
    _grows_at_most("fleet", "fleet-small", many_keys.RESTART_DELAY, 1.3),
    _at_most("social-restore", restores.BACKFILL_RATIO, 0.5),
    _at_most("social-restore", restores.PAUSE_RATIO, 1),
    _at_most("social-edits", edits.EDIT_RATIO, 0.7),
    _at_most("social-edits", edits.COMPARE_RATIO, 0.5),
    _at_most("social-edits", edits.ERASURE_RATIO, 2),
    _at_most("social-edits", edits.AUDIT_RATIO, 1),
    _at_most("social", many_keys.STORAGE_RATIO, 4),
    _grows_at_most("backfill", "backfill@other", "CPU seconds", 1.2),
    _grows_at_most("live", "live@other", live.MEDIAN, 1),
    _grows_at_most("live", "live@other", live.LATEST_MEDIAN, 1),
    _grows_at_most("live", "live@other", live.WRITES, 1),
    _faster("backfill", "flink-backfill", 2),
    _faster("backfill", "clickhouse-backfill", 1.2),
    _faster("backfill-disorder", "backfill", 0.8),
    _faster("backfill-late", "backfill-long", 0.8),
    Target("backfill, MB of the largest process", ("backfill",), _find_largest_process, at_most=1_000),
    _at_most("live", live.MEDIAN, 400),
    Target("live ÷ flink-live, 99th percentile", ("live", "flink-live"), _compare_p99, at_most=1),
    _at_most("clock-due", clock.MEDIAN_DELAY, 2),
    _at_most("clock-idle", clock.IDLE_RATIO, 1.5),
    _at_most("start", worker_start.UNTIL_READING, 3_000),
    Target(
        "Nexmark ÷ Flink, geometric mean",
        ALL_CASES,
        lambda results: geometric_mean(compare_rates(results)),
        at_least=1.2,
    ),
    Target(
        "Nexmark ÷ Flink, geometric mean of the queries with state",
        STATEFUL_CASES,
        lambda results: geometric_mean(compare_rates({case: results[case] for case in STATEFUL_CASES})),
        at_least=1,
    ),
    Target(
        "Nexmark ÷ Flink, memory, geometric mean",
        ALL_CASES,
        lambda results: geometric_mean(compare_memory(results)),
        at_most=1,
    ),
    Target("Nexmark ÷ Flink, memory, worst query", ALL_CASES, lambda results: max(compare_memory(results)), at_most=1),
    *(_faster(worker, flink, 2.5) for worker, flink in _WORKERS.items()),
    *(_cheaper(worker, flink, 3) for worker, flink in _WORKERS.items()),
)


def check_targets(results: Results) -> str:
    """Return one line per target whose cases were measured."""
    return "\n".join(target.describe(results) for target in TARGETS if set(target.needs) <= set(results))
