"""The backfill of an application in fluvial, Flink SQL and DuckDB, and a new view over a stored table."""

import asyncio
import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import flink_sql
import load
import nexmark_rows
import processes
from application import Setup, open_application
from application_history import read_files
from application_rows import DuckDbRun, check_topics, run_duckdb
from application_workloads import Workload, open_workload
from bench import Bench, Result
from releases import ENVIRONMENT

NEW_VIEW_APPLICATION = "buildings"
NEW_VIEW = "state_hour"
NEW_SELECT = """SELECT device, state, date_trunc('hour', event_time) AS hour, count(*) AS readings, avg(power) AS power
FROM readings GROUP BY ALL"""
# Flink first runs its job on this share of the records.
WARM_UP_SHARE = 0.1
NEW_VIEW_SECONDS = "seconds until a new view is in Cassandra"
DUCKDB_NEW_VIEW_SECONDS = "seconds in which DuckDB computes that view"
PUBLISHED_RECORDS = "records in the result topics"


def measure_duckdb(name: str, bench: Bench) -> Result:
    """From Parquet files until all views are tables in its memory."""
    workload = open_workload(name, bench)
    run = workload.run_duckdb()
    return Result("", workload.events, run.seconds, run.cpu_seconds, run.peak_mb)


def measure_into_kafka(name: str, bench: Bench) -> Result:
    """A worker without a sink, from the assignment of its partitions until all rows are in Kafka."""
    workload = open_workload(name, bench)
    _warm_up_servers(bench)
    with open_application(bench, workload.setup) as application:
        settings = application.deployment.settings
        catalog = application.catalog
        command = [sys.executable, str(Path(__file__).with_name("measured_views.py")), settings.model_dump_json()]
        with bench.server_usage() as figures:
            measurements = json.loads(processes.call(command, application.deployment.log, ENVIRONMENT))
        figures[PUBLISHED_RECORDS] = sum(load.records_in(settings.kafka, view.result_topic) for view in catalog.views)
        row_count = check_topics(
            catalog, partial(nexmark_rows.read_view_digests, settings), workload.find_expected_rows()
        )
    return Result("", workload.events, note=f"all {row_count:,} rows equal SQL", figures=figures, **measurements)


def measure_into_cassandra(name: str, bench: Bench) -> Result:
    """From the start of the process until all rows are in Cassandra, and the last checkpoint is written."""
    workload = open_workload(name, bench)
    _warm_up_servers(bench)
    with open_application(bench, workload.setup) as application:
        with bench.server_usage() as figures:
            backfill = application.catch_up()
        figures["seconds until it starts to read"] = backfill.start_seconds
        expected_rows = dict(workload.find_expected_rows())
        if name == NEW_VIEW_APPLICATION:
            application.add_view(f"CREATE MATERIALIZED VIEW {NEW_VIEW} AS {NEW_SELECT};")
            figures[NEW_VIEW_SECONDS] = application.deployment.run("apply", "--yes").seconds
            new_view = _compute_new_view(workload)
            figures[DUCKDB_NEW_VIEW_SECONDS] = new_view.seconds
            expected_rows.update(new_view.rows)
        note = f"all {asyncio.run(application.check(expected_rows)):,} rows equal SQL"
    return Result("", workload.events, backfill.seconds, backfill.cpu_seconds, backfill.peak_mb, note, figures=figures)


def measure_flink(name: str, bench: Bench) -> Result:
    """One job with all views, from its first record until its last row."""
    workload = open_workload(name, bench)
    _warm_up_servers(bench)
    with open_application(bench, replace(workload.setup, partitions=flink_sql.PARTITIONS)) as application:
        settings = application.deployment.settings
        catalog = application.catalog
        prefix = settings.kafka.topic("flink.")
        prepare_job = partial(flink_sql.prepare_job, settings, catalog.views, workload.flink_queries)
        with flink_sql.start_application_session(bench, workload.flink_settings) as flink:
            if bench.sizes.warm_up_events:
                flink.run_job(prepare_job(f"{prefix}warm-up.", WARM_UP_SHARE))
            job = prepare_job(prefix, 1.0)
            with bench.server_usage() as figures:
                measurements = flink.run_job(job)
        figures |= measurements.pop("figures")
        figures[PUBLISHED_RECORDS] = sum(load.records_in(settings.kafka, prefix + view.name) for view in catalog.views)
        row_count = check_topics(
            catalog, partial(flink_sql.read_digests, settings, prefix), workload.find_expected_rows()
        )
    note = f"all {row_count:,} rows equal SQL; {bench.sizes.flink_state} state"
    return Result("", workload.events, note=note, figures=figures, **measurements)


def _warm_up_servers(bench: Bench) -> None:
    bench.servers()  # starting them resets the flag
    events = bench.sizes.warm_up_events
    if bench.are_servers_warm or not events:
        return
    with open_application(bench, Setup(events)) as application:
        application.publish_initial_rows()
        application.publish_until(events)
        application.catch_up()
    bench.are_servers_warm = True


def _compute_new_view(workload: Workload) -> DuckDbRun:
    """It reads the files directly: they have no repetitions, like fluvial's stored table."""
    folder = workload.files.folder
    select = f"WITH readings AS (FROM {read_files(folder, 'readings')}) {NEW_SELECT}"
    return run_duckdb({NEW_VIEW: select}, [NEW_VIEW], folder)
