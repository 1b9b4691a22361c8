"""All views of TPC-H together on servers: their backfill, and the delay of the slowest while rows change.

No single row changes the results of all queries. So a further view reads them all, and counts the rows of a table of probes.
A view only publishes whole epochs, so it shows a probe when all the others have computed the changes that were sent with it.
"""

import asyncio
from collections.abc import Sequence
from itertools import accumulate

import pyarrow as pa
from application import CHECK_LIMITS, compare_tables, prepare_encoder, send_rows
from application_history import split_evenly
from application_input import PROBE, RowsByTable
from application_live import (
    BATCHES_PER_SECOND,
    EVENTS_PER_SECOND,
    LiveRun,
    LiveTraffic,
    Probes,
    Traffic,
    open_counters,
)
from bench import Bench, change_settings
from deployments import Deployment
from expected_rows import WrongRowsError
from standard_deployment import open_deployment
from standard_reference import compute_rows
from standard_workloads import ALL_ROUNDS, StandardWorkload, Update

from fluvial import Fluvial
from fluvial.stream_apps.plan.graph import Catalog

TRAFFIC = Traffic(seconds=60, idle_seconds=0)
PROBE_TABLE = "probes"
PROBE_VIEW = "slowest"


def measure_live(bench: Bench, workload: StandardWorkload) -> None:
    """Print the figures of a backfill, and of the traffic in a new process."""
    updates = _choose_updates(workload.list_updates(ALL_ROUNDS))
    declarations = workload.declare(workload.queries) + _declare_probes(list(workload.queries))
    with open_deployment(bench, workload, declarations, {}) as (deployment, catalog):
        deployment.run("compile")
        send_rows(deployment.settings, catalog, PROBE_TABLE, _draw_probes(range(1, 2)))
        backfill = deployment.run("run", "--until-caught-up")
        bench.echo(f"\n{len(workload.queries)} views of {workload.name} at scale {workload.scale:g}, on servers")
        bench.echo(f"backfill: {backfill.seconds:.0f} s, {backfill.cpu_seconds:.0f} CPU s, {backfill.peak_mb:,.0f} MB")
        run = _send_traffic(deployment, catalog, updates)
        rows_per_second = sum(map(_count_rows, updates)) / TRAFFIC.seconds
        bench.echo(
            f"{rows_per_second:.0f} changed rows/s; the first probe took {run.start_seconds:.1f} s with the start"
        )
        bench.echo(f"all {TRAFFIC.seconds} s: {_describe_run(run)}\nsecond half: {_describe_run(run.second_half)}")
        deployment.run("run", "--until-caught-up")
        asyncio.run(_check_views(deployment, compute_rows(workload, updates[-1].round)))
    bench.echo("all rows equal DuckDB's")


def _declare_probes(views: Sequence[str]) -> str:
    other_rows = "".join(f" UNION ALL SELECT '{PROBE}', NULL FROM {view}" for view in views)
    return f"""
        CREATE TABLE {PROBE_TABLE} (number BIGINT PRIMARY KEY, name VARCHAR NOT NULL);
        CREATE MATERIALIZED VIEW {PROBE_VIEW} AS
        SELECT name, count(number) AS probes FROM (SELECT name, number FROM {PROBE_TABLE}{other_rows}) GROUP BY name;"""


def _draw_probes(counts: range) -> pa.Table:
    return pa.table({"number": list(counts), "name": [PROBE] * len(counts)})


def _count_rows(update: Update) -> int:
    return sum(map(len, update.rows.values()))


def _choose_updates(updates: Sequence[Update]) -> list[Update]:
    """Return the whole rounds that have enough rows for the traffic."""
    totals = accumulate(map(_count_rows, updates))
    needed_rows = EVENTS_PER_SECOND * TRAFFIC.seconds
    last_round = next(update.round for update, total in zip(updates, totals, strict=True) if total >= needed_rows)
    return [update for update in updates if update.round <= last_round]


def _send_traffic(deployment: Deployment, catalog: Catalog, updates: Sequence[Update]) -> LiveRun:
    counts = range(2, 3 + TRAFFIC.seconds)
    probes = Probes(PROBE_TABLE, _draw_probes(counts), counts)
    rows_by_table = {PROBE_TABLE: probes.rows[:0]}
    for table in {table for update in updates for table in update.rows}:
        rows_by_table[table] = pa.concat_tables(update.rows[table] for update in updates if table in update.rows)
    encoders = {table: prepare_encoder(deployment.settings, catalog, table) for table in rows_by_table}
    batches = list(split_evenly(rows_by_table, TRAFFIC.seconds * BATCHES_PER_SECOND))
    with open_counters(deployment, catalog, {PROBE_VIEW: "probes"}) as counters, deployment.start("run") as service:
        return LiveTraffic(deployment, catalog, encoders, probes, TRAFFIC, batches).measure(service, counters)


def _describe_run(run: LiveRun) -> str:
    delays = f"median delay of the slowest view {run.slowest_median_ms / 1000:.2f} s, longest {run.longest_delay_ms / 1000:.2f} s"
    return f"{delays}; {run.busy_cores:.2f} cores, at most {run.peak_mb:,.0f} MB"


async def _check_views(deployment: Deployment, expected_rows: RowsByTable) -> None:
    async with Fluvial(settings=change_settings(deployment.settings, {"sql": CHECK_LIMITS})) as app:
        for name, expected in expected_rows.items():
            stored = await app.sql(f"FROM {name}")
            if difference := compare_tables(expected.rename_columns(stored.schema.names), stored):
                raise WrongRowsError(f"{name} differs from SQL: {difference}")
