"""What a changed row of ``user_activity`` costs Cassandra at best: its CPU time by the way of writing, without Kafka."""

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from bench import change_settings
from cassandra.concurrent import execute_concurrent_with_args
from processes import cpu_seconds
from social_input import SocialInput

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.columns import longs, repeat_text, spans_from_strings
from fluvial.deployment.provision.tables import create_statement
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import SinkSettings
from fluvial.sinks.bulk.ring import read_ring
from fluvial.sinks.bulk.schema import read_schema
from fluvial.sinks.bulk.sstable import build_sstable
from fluvial.sinks.bulk.streaming import stream_sstable
from fluvial.sinks.rows import RowBatches, RowTimestamps, row_batches
from fluvial.sinks.tables import declared_target, prepare_insert
from fluvial.sinks.writer import CassandraWriter
from fluvial.stream_apps.plan.loading import load_catalog

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.running_sink import shipped_tables

USERS = 300_000
ROWS_OF_TURN = 64_000
TURNS = 3
# Cassandra has finished its compactions when it uses less than this share of a core.
IDLE_CORES = 0.1
IDLE_SECONDS = 0.5
TIMEOUT_SECONDS = 60


class Writes:
    """The ways to write new versions of the rows of random users."""

    def __init__(self, session: Any, table: Any) -> None:
        self._session = session
        self._plan = prepare_insert(session, session.keyspace, table)
        self._random = np.random.default_rng(17)
        self._versions = count(1)

    def _draw_users(self, rows: int) -> list[str]:
        return [f"u{user:016x}" for user in self._random.choice(USERS, rows, replace=False)]

    def _draw_batches(self, rows: int, rows_per_batch: int) -> RowBatches:
        versions = np.full(rows, next(self._versions))
        zeros = longs(np.zeros(rows, np.int64))
        columns = {
            "user_id": spans_from_strings(self._draw_users(rows)),
            "fluvial_partition": zeros,
            "fluvial_id": zeros,
            "fluvial_exact": repeat_text("{}", rows),
            "likes": longs(versions),
            "seen": longs(versions),
        }
        stamps = RowTimestamps(versions, None)
        return row_batches(self._plan, columns, np.arange(rows), stamps, now_ms=0, rows_per_batch=rows_per_batch)

    async def write_singly(self) -> None:
        """Let the driver send one statement for each row, 100 at once."""
        version = next(self._versions)
        values = [(user, 0, 0, "{}", version, version, version) for user in self._draw_users(ROWS_OF_TURN)]
        execute_concurrent_with_args(self._session, self._plan.statement, values, concurrency=100)

    async def write_batches(self) -> None:
        """Send unlogged batches, as the sink does."""
        await CassandraWriter(self._session).write(self._draw_batches(ROWS_OF_TURN, SinkSettings().rows_per_batch))

    async def stream(self, rows_per_file: int) -> None:
        """Stream one SSTable after the other."""
        [node] = read_ring(self._session, self._session.keyspace).nodes
        schema = read_schema(self._session, self._plan)
        for _ in range(ROWS_OF_TURN // rows_per_file):
            sstable = build_sstable([self._draw_batches(rows_per_file, rows_per_file)], schema, now_ms=0)
            await stream_sstable(node, schema.id, sstable, TIMEOUT_SECONDS)
            await asyncio.sleep(0.1)  # or one compaction would take many files, which flatters small ones

    def list_ways(self) -> Iterator[tuple[str, Callable[[], Awaitable[None]]]]:
        yield "one statement for each row", self.write_singly
        yield "batches", self.write_batches
        for rows in (1_000, 2_000, 8_000, ROWS_OF_TURN):
            yield f"SSTables of {rows:,} rows", partial(self.stream, rows)


def read_settled_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process once it is idle."""
    seconds = cpu_seconds(pid)
    while True:
        time.sleep(IDLE_SECONDS)
        before, seconds = seconds, cpu_seconds(pid)
        if seconds - before < IDLE_CORES * IDLE_SECONDS:
            return seconds


def main() -> None:
    """Print the median of each way. They take turns, and the first turn only warms Cassandra up."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--cluster", type=Path, required=True, metavar="FOLDER", help="the .fluvial folder of running servers"
    )
    cluster = LocalCluster(parser.parse_args().cluster)
    pid = next(server.pid for server in cluster.status() if server.name == "cassandra-1")
    settings = change_settings(
        cluster.settings, {"worker": {"declarations": str(SocialInput.declarations), "shipped": False}}
    )
    result = load_catalog(settings).results["user_activity"]
    costs: dict[str, list[float]] = {}
    with shipped_tables(settings.cassandra) as own, connected(own, "write", keyspace=own.keyspace) as session:
        session.execute(create_statement(result.spec), timeout=TIMEOUT_SECONDS)
        writes = Writes(session, declared_target(result).table)
        for _ in range(1 + TURNS):
            for name, write in writes.list_ways():
                before = read_settled_cpu_seconds(pid)
                asyncio.run(write())
                costs.setdefault(name, []).append(1e6 * (read_settled_cpu_seconds(pid) - before) / ROWS_OF_TURN)
    for name, (_, *turns) in costs.items():
        print(f"{name}: {statistics.median(turns):.0f} µs for each row ({min(turns):.0f} to {max(turns):.0f})")


if __name__ == "__main__":
    main()
