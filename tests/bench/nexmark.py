"""Nexmark's queries from Kafka into Cassandra, with fluvial and with Flink SQL. DuckDB checks all rows of both."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import flink_jobs
import jvm
import load
import lookup_versions
import nexmark_pipelines
import numpy as np
import processes
import pyarrow as pa
from bench import Bench, Result
from deployments import Deployment, compile_kernels, new_deployment
from expected_rows import WrongRowsError, differences, query, select_list
from nexmark_bids import generate_bids
from nexmark_pipelines import BIDS

from fluvial.avro.encoder import Encoder
from fluvial.avro.registry import Registry
from fluvial.cassandra import connected
from fluvial.correct.replay.arrow_rows import result_table
from fluvial.engine.keys import record_keys
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.transport.publisher import Publisher

# The different values in the side input of q13.
LABELS = 10_000


@dataclass(frozen=True, slots=True)
class Query:
    """A query. Its Flink SQL is in ``java/FlinkNexmark.java``.

    Attributes:
        key: the columns that identify a row.
        flink_columns: the columns of Flink's table, in the order of its result; the first is the partition key.
        expected: the statement for DuckDB. Where bids or auctions tie, it lists all of them.
    """

    key: tuple[str, ...]
    flink_columns: str
    expected: str


QUERIES: Mapping[str, Query] = {
    "q5": Query(
        ("window_start",),
        "window_start timestamp, auction bigint, bids bigint",
        """SELECT window_start, list(auction) AS auction, max(bids) AS bids FROM (
            SELECT (event_time // 2000 - back) * 2000 AS window_start, auction, count(*) AS bids
            FROM bids, range(5) AS hops(back) GROUP BY 1, 2
            QUALIFY rank() OVER (PARTITION BY window_start ORDER BY count(*) DESC) = 1
        ) GROUP BY window_start""",
    ),
    "q7": Query(
        ("window_start",),
        "window_start timestamp, price bigint, auction bigint, bidder bigint",
        """SELECT window_start, max(price) AS price, list(auction) AS auction, list(bidder) AS bidder FROM (
            SELECT *, event_time // 10000 * 10000 AS window_start FROM bids
            QUALIFY rank() OVER (PARTITION BY window_start ORDER BY price DESC) = 1
        ) GROUP BY window_start""",
    ),
    "q11": Query(
        ("bidder", "window_start"),
        "bidder bigint, window_start timestamp, window_end timestamp, bids bigint",
        """SELECT bidder, window_start, max(event_time) + 10000 AS window_end, count(*) AS bids FROM (
            SELECT *, max(event_time) FILTER (opens) OVER (PARTITION BY bidder ORDER BY event_time) AS window_start FROM (
                SELECT bidder, event_time,
                    coalesce(event_time - lag(event_time) OVER (PARTITION BY bidder ORDER BY event_time) > 10000, true) AS opens
                FROM bids)
        ) GROUP BY bidder, window_start""",
    ),
    "q13": Query(
        ("label", "window_start"),
        "label text, window_start timestamp, bids bigint, sum_price bigint",
        f"""SELECT (auction % {LABELS})::TEXT AS label, event_time // 86400000 * 86400000 AS window_start, count(*) AS bids,
            sum(price)::BIGINT AS sum_price
        FROM bids GROUP BY 1, 2""",
    ),
    "q17": Query(
        ("auction", "window_start"),
        "auction bigint, window_start timestamp, bids bigint, low_bids bigint, middle_bids bigint, high_bids bigint, "
        "min_price bigint, max_price bigint, mean_price double, sum_price bigint",
        """SELECT auction, event_time // 86400000 * 86400000 AS window_start, count(*) AS bids,
            count(*) FILTER (price < 10000) AS low_bids, count(*) FILTER (price >= 10000 AND price < 1000000) AS middle_bids,
            count(*) FILTER (price >= 1000000) AS high_bids, min(price) AS min_price, max(price) AS max_price,
            avg(price) AS mean_price, sum(price)::BIGINT AS sum_price
        FROM bids GROUP BY 1, 2""",
    ),
}


def prepare(bench: Bench) -> None:
    """Fill the topic."""
    with _filled_deployment(bench, "q5"):
        pass


def measure_fluvial(name: str, bench: Bench) -> Result:
    """`fluvial run --until-caught-up` with one query."""
    with _filled_deployment(bench, name) as deployment:
        compile_kernels(bench, deployment, name)
        if name == "q13":
            _fill_side_input(deployment.settings, bench.sizes.nexmark_bids)
        with bench.server_usage() as figures:
            usage = deployment.run("run", "--until-caught-up")
        return _checked_result(bench, name, deployment.settings, name, usage, figures)


def measure_flink(name: str, bench: Bench) -> Result:
    """Flink SQL, with the number of slots that is faster in wall time."""
    program = jvm.command((*flink_jobs.PEERS, "flink-sql"), "FlinkNexmark", bench.build / "bench-classes")
    definition, results = QUERIES[name], []
    with _filled_deployment(bench, name) as deployment:
        settings = deployment.settings
        for slots in bench.sizes.flink_slots:
            table = f"flink_{name}_{slots}"
            with connected(settings.cassandra, "write", keyspace=settings.cassandra.keyspace) as session:
                columns = f"{definition.flink_columns}, PRIMARY KEY ({', '.join(definition.key)})"
                session.execute(f"CREATE TABLE {table} ({columns})", timeout=60)
            arguments = flink_jobs.job_arguments(bench, settings, BIDS.name, slots)
            with bench.server_usage() as figures:
                usage = processes.measure([*program, *arguments, name, table, str(len(definition.key))], deployment.log)
            result = _checked_result(bench, name, settings, table, usage, figures)
            results.append(replace(result, note=f"{result.note}; {flink_jobs.slots_text(slots)}"))
    return max(results, key=lambda result: result.events_per_second)


@contextmanager
def _filled_deployment(bench: Bench, query_name: str) -> Iterator[Deployment]:
    bids = bench.sizes.nexmark_bids
    worker: dict[str, object] = {"declarations": nexmark_pipelines.__file__, "shipped": False, "pipelines": query_name}
    with new_deployment(bench, f"nexmark-{bids}", kept_input=(BIDS.name, bids), worker=worker) as deployment:
        topic = deployment.settings.kafka.topic(BIDS.name)
        if not load.records_in(deployment.settings.kafka, topic):
            bench.echo(f"filling {topic}")
            asyncio.run(_fill(deployment.settings, topic, bids))
        yield deployment


async def _fill(settings: Settings, topic: str, bids: int) -> None:
    schema = Catalog([nexmark_pipelines.DECLARATION]).schema_of(BIDS.name)
    with Registry(settings.registry) as registry:
        encoder = Encoder(schema, registry.schema_id(f"{topic}-value", schema))
    async with Publisher(settings.kafka) as publisher:
        for columns in generate_bids(bids):
            await publisher.publish(topic, record_keys(columns, ["auction"]), encoder.encode(columns))


def _fill_side_input(settings: Settings, bids: int) -> None:
    auctions = np.unique(_bids_table(bids)["auction"])
    columns = {"auction": pa.array(auctions), "label": pa.array(auctions % LABELS).cast(pa.string())}
    lookup_versions.store(settings, Catalog([nexmark_pipelines.DECLARATION]).lookups["side_input"], columns)


def _checked_result(
    bench: Bench, name: str, settings: Settings, table: str, usage: processes.Usage, figures: dict[str, float]
) -> Result:
    """Return the result of a run.

    Raises:
        WrongRowsError: the table differs from SQL.
    """
    bids = bench.sizes.nexmark_bids
    expected_rows = query(QUERIES[name].expected, bids=_bids_table(bids))
    with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
        stored_rows = _read_table(session, table, expected_rows[0])
    if problem := differences(table, QUERIES[name].key, stored_rows, expected_rows):
        raise WrongRowsError(problem)
    figures = figures | usage.figures(bids)
    note = f"all {len(expected_rows):,} rows equal SQL"
    return Result(name, bids, usage.seconds, usage.cpu_seconds, usage.peak_mb, note, figures=figures)


def _read_table(session: Any, table: str, example: Mapping[str, Any]) -> list[dict[str, Any]]:
    if table == "q5":  # a top list of one item
        rows = session.execute("SELECT toUnixTimestamp(window_start), hottest, hottest_values FROM q5")
        return [{"window_start": start, "auction": int(items[0]), "bids": counts[0]} for start, items, counts in rows]
    rows = session.execute(f"SELECT {select_list(example)} FROM {table}")
    return [dict(zip(example, row, strict=True)) for row in rows]


@cache
def _bids_table(bids: int) -> pa.Table:
    chunks = ({name: column for name, column in chunk.items() if name != "extra"} for chunk in generate_bids(bids))
    return pa.concat_tables(map(result_table, chunks))
