"""Compares the results of Nexmark's queries."""

from statistics import geometric_mean

from bench import Result, Results
from nexmark_flink_queries import FLINK_QUERIES
from nexmark_queries import QUERIES

# The names of the cases, by query.
VIEW_CASES = {query: f"nexmark-{query}" for query in QUERIES}
FLINK_CASES = {query: f"flink-nexmark-{query}" for query in QUERIES if query in FLINK_QUERIES}
# Targets are checked if these have results. Flink's q16 and q23 may fail with many events.
ALL_CASES = (*VIEW_CASES.values(), *(case for query, case in FLINK_CASES.items() if query not in ("q16", "q23")))
STATEFUL_QUERIES = ("q3", "q4", "q5", "q7", "q8", "q9", "q11", "q15", "q17", "q18", "q19", "q20")
STATEFUL_CASES = tuple(cases[query] for query in STATEFUL_QUERIES for cases in (VIEW_CASES, FLINK_CASES))


def pair_results(results: Results) -> dict[str, tuple[Result, Result]]:
    """Return fluvial's and Flink's result of each query that has both."""
    return {
        query: (results[VIEW_CASES[query]], results[case])
        for query, case in FLINK_CASES.items()
        if case in results and VIEW_CASES[query] in results
    }


def compare_rates(results: Results) -> list[float]:
    """Return fluvial's rate divided by Flink's, for each pair."""
    return [view.events_per_second / job.events_per_second for view, job in pair_results(results).values()]


def compare_memory(results: Results) -> list[float]:
    """Return fluvial's memory divided by Flink's, for each pair."""
    return [view.peak_mb / job.peak_mb for view, job in pair_results(results).values()]


def average_results(results: list[Result]) -> Result:
    """Return the geometric means of runs with equally many events."""
    return Result(
        "geometric mean",
        results[0].events,
        geometric_mean(result.seconds for result in results),
        geometric_mean(result.cpu_seconds for result in results),
        geometric_mean(result.peak_mb for result in results),
    )
