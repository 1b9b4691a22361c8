"""The load and the state of TPC-H's queries in Flink SQL, with its multi-way join.

Each query is a job of its own. In one job for all, some multi-way joins take far longer than all single jobs together.
"""

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from typing import Any

import flink_sql
import nexmark_rows
import pyarrow as pa
from bench import Bench
from expected_rows import WrongRowsError
from processes import MeasuredFailedError
from standard_deployment import open_deployment
from standard_reference import compute_rows
from standard_workloads import StandardWorkload, connect

from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.plan.graph import Catalog

SETTINGS = {
    "table.optimizer.multi-join.enabled": "true",
    # Only the checkpoint at the end of a job, which has all of its state.
    "execution.checkpointing.interval": "1 h",
}
QUERY_CPU_SECONDS = 120
# Flink rounds means and quotients of decimals to six places.
RELATIVE_ERROR = 1e-4
STATE_MB = "MB of the last checkpoint"


class FlinkJobs:
    """Runs queries over the initial rows, and checks their results. A job that takes too long costs a new JVM."""

    def __init__(self, bench: Bench, workload: StandardWorkload, settings: Settings, catalog: Catalog) -> None:
        self._bench = bench
        self._workload = workload
        self._settings = settings
        self._sources = [flink_sql.declare_changing_source(table, settings.kafka) for table in catalog.tables.values()]
        self._expected_rows = {name: _number_columns(rows) for name, rows in compute_rows(workload, 0).items()}
        self._resources = ExitStack()
        self._session: flink_sql.FlinkSession | None = None

    def close(self) -> None:
        """Stop Flink."""
        self._resources.close()

    def run(self, name: str) -> dict[str, Any]:
        """Return the measurements of a query's job.

        Raises:
            MeasuredFailedError: it failed, or did not end.
            WrongRowsError: its rows differ from DuckDB's.
        """
        if self._session is None or self._session.child.poll() is not None:
            self._resources.close()
            self._session = self._resources.enter_context(flink_sql.start_application_session(self._bench, SETTINGS))
        topic = self._settings.kafka.topic(f"flink.{name}")
        columns = _describe_columns(self._expected_rows[name])
        result = flink_sql.declare_changelog_result(self._settings, name, topic, columns)
        insert = _print_insert(name, self._workload.queries[name], columns)
        measurements = self._session.run_job([*self._sources, result, insert], QUERY_CPU_SECONDS)
        self._check(name, topic, columns)
        return measurements

    def _check(self, name: str, topic: str, columns: Sequence[SqlColumn]) -> None:
        schema = flink_sql.derive_result_schema([*columns, nexmark_rows.SIGN_COLUMN])
        published = asyncio.run(nexmark_rows.read_changelog_digests(self._settings, topic, schema, columns))
        expected = nexmark_rows.compute_digests("FROM rows", columns, {"rows": self._expected_rows[name].drop_null()})
        try:
            nexmark_rows.require_same_rows(published, expected, RELATIVE_ERROR)
        except WrongRowsError as error:
            raise WrongRowsError(f"{name}: {error}") from None


def measure_flink(bench: Bench, workload: StandardWorkload) -> None:
    """Print the figures of each query, or why it has none, and their sums."""
    partitions = {"topic_partitions": f"*={flink_sql.PARTITIONS}"}
    with (
        open_deployment(bench, workload, workload.schema, partitions) as (deployment, catalog),
        closing(FlinkJobs(bench, workload, deployment.settings, catalog)) as jobs,
    ):
        bench.echo(f"\n{workload.name} at scale {workload.scale:g} in Flink SQL")
        finished = []
        for name in workload.queries:
            try:
                finished.append(jobs.run(name))
                bench.echo(f"{name}: {_describe_job(finished[-1])}")
            except (MeasuredFailedError, WrongRowsError) as error:
                bench.echo(f"{name}: no result: {error}")
    cpu_seconds = sum(measurements["cpu_seconds"] for measurements in finished)
    state_mb = sum(measurements["figures"][STATE_MB] for measurements in finished)
    bench.echo(f"sum of {len(finished)} queries: load {cpu_seconds:.1f} CPU s; state {state_mb:,.1f} MB")


def _describe_job(measurements: Mapping[str, Any]) -> str:
    load = f"load {measurements['seconds']:.1f} s, {measurements['cpu_seconds']:.1f} CPU s"
    return f"{load}; state {measurements['figures'][STATE_MB]:,.1f} MB; all rows equal DuckDB's"


def _number_columns(rows: pa.Table) -> pa.Table:
    return rows.rename_columns([f"column_{number}" for number in range(rows.num_columns)])


def _describe_columns(rows: pa.Table) -> list[SqlColumn]:
    with connect() as database:
        return [
            SqlColumn(name, kind) for name, kind, *_ in database.register("rows", rows).sql("DESCRIBE rows").fetchall()
        ]


def _print_insert(name: str, select: str, columns: Sequence[SqlColumn]) -> str:
    """In a subquery, Flink accepts an order without a limit. It reserves the word VALUE, and cannot group by an alias."""
    select = re.sub(r"\bvalue\b", "`value`", select)
    select = re.sub(r"GROUP BY\s+supplier_no", "GROUP BY l_suppkey", select)
    casts = ", ".join(f"CAST({column.name} AS {flink_sql.find_flink_type(column)})" for column in columns)
    return (
        f"INSERT INTO {name} SELECT {casts} FROM ({select}) AS results ({', '.join(column.name for column in columns)})"
    )
