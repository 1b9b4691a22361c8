"""The backfill of ``buildings.sql``, next to DuckDB and Flink SQL, and a new view over its stored table."""

import asyncio
import re

import flink_sql
import load
import nexmark_rows
from application import Setup, open_application
from bench import Bench, Result
from buildings_flink_queries import FLINK_QUERIES
from expected_rows import WrongRowsError

from fluvial.stream_apps.loading import load_catalog

NEW_VIEW = "state_hour"
NEW_SELECT = """SELECT device, state, date_trunc('hour', event_time) AS hour, count(*) AS readings, avg(power) AS power
FROM readings GROUP BY ALL"""
# Before the measured run, each program processes this share of the events. For fluvial, that only warms the servers up.
WARM_UP_SHARE = 0.1
DUCKDB_SECONDS = "seconds in which DuckDB computes all views"
NEW_VIEW_SECONDS = "seconds until a new view is in Cassandra"
COMPUTING_SECONDS = "of these, from the worker's first read until Kafka has the rows"
DUCKDB_NEW_VIEW_SECONDS = "seconds in which DuckDB computes that view"


def measure_fluvial(bench: Bench) -> Result:
    """From the start of the process until all rows are in Cassandra, and the last checkpoint is written."""
    events = bench.sizes.application_events
    _warm_up_servers(bench)
    with open_application(bench, Setup(events, is_kept=True)) as application:
        application.provide_history(events)
        with bench.server_usage() as figures:
            backfill = application.catch_up()
        application.add_view(f"CREATE MATERIALIZED VIEW {NEW_VIEW} AS {NEW_SELECT};")
        figures[NEW_VIEW_SECONDS] = application.deployment.run("apply", "--yes").seconds
        figures[COMPUTING_SECONDS] = _measure_computing(application.deployment.log.read_text())
        figures[DUCKDB_NEW_VIEW_SECONDS] = application.time_over_files(NEW_SELECT)
        check = f"all {asyncio.run(application.check()):,} rows equal SQL"
        figures[DUCKDB_SECONDS] = sum(application.duckdb_seconds.values()) - application.duckdb_seconds[NEW_VIEW]
    return Result("", events, backfill.seconds, backfill.cpu_seconds, backfill.peak_mb, check, figures=figures)


def _warm_up_servers(bench: Bench) -> None:
    if not bench.sizes.warm_up_events:
        return
    events = int(WARM_UP_SHARE * bench.sizes.application_events)
    with open_application(bench, Setup(events)) as application:
        application.provide_history(events)
        application.catch_up()


def _measure_computing(log: str) -> float:
    """Return the seconds between the first and the last report of the last worker's position."""
    times = re.findall(r"\[ *([\d.]+) s\] worker:", log.rpartition("worker: starting")[2])
    return float(times[-1]) - float(times[0])


def measure_flink(bench: Bench) -> Result:
    """One job with all views, from its first record until its rows are in Kafka."""
    events = bench.sizes.application_events
    with open_application(bench, Setup(events, is_kept=True, partitions=flink_sql.PARTITIONS)) as application:
        application.provide_history(events)
        settings = application.deployment.settings
        views = load_catalog(settings).views
        prefix = settings.kafka.topic("flink.")
        with flink_sql.start_session(bench) as flink:
            flink.run_job(flink_sql.prepare_job(settings, views, FLINK_QUERIES, f"{prefix}warm-up.", WARM_UP_SHARE))
            job = flink_sql.prepare_job(settings, views, FLINK_QUERIES, prefix, 1.0)
            with bench.server_usage() as figures:
                measurements = flink.run_job(job)
        expected_rows = application.compute_expected()
        for view in views:
            schema = flink_sql.derive_result_schema(view.columns)
            published = asyncio.run(nexmark_rows.read_flink_digests(settings, prefix + view.name, schema, view.columns))
            expected = nexmark_rows.compute_digests("FROM rows", view.columns, {"rows": expected_rows[view.name]})
            try:
                nexmark_rows.require_same_rows(published, expected)
            except WrongRowsError as error:
                raise WrongRowsError(f"{view.name}: {error}") from None
        records = sum(load.records_in(settings.kafka, prefix + view.name) for view in views)
    note = f"all {sum(map(len, expected_rows.values())):,} rows equal SQL; {records:,} records published"
    return Result("", events, note=note, **measurements | {"figures": figures | measurements["figures"]})
