"""The checks of `fluvial doctor` for Cassandra: its nodes and clock, the keyspace, consistency levels, and the tables."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from typing import Any

from cassandra import ReadFailure

from fluvial.base.cassandra import connected
from fluvial.base.cassandra.future_timestamps import require_writable_generation
from fluvial.base.query import QueryTable, describe_tables
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import ABORTED_READS, PAGE_ROWS, CqlSelect, KeyRangeReader
from fluvial.base.query.tables import TOMBSTONES_HINT
from fluvial.deployment.monitoring.observations import Problem
from fluvial.deployment.monitoring.server_status import describe_nodes, list_nodes, table_sizes
from fluvial.deployment.provision.replication import count_nodes, read_replication
from fluvial.deployment.provision.tables import TableDefinitions, ensure_keyspace, verify_table
from fluvial.operations.doctor.advice import check_skew, convert_findings
from fluvial.operations.doctor.configuration import loopback
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

# Reading all of a large table would take hours.
SAMPLED_ROWS = 4 * PAGE_ROWS


def check_cassandra(settings: Settings, catalog: Catalog) -> Iterator[Problem]:
    """Return findings about the nodes, the keyspace and its tables. Blocking."""
    require_writable_generation(settings.cassandra, settings.worker.generation, "worker.generation")
    with connected(settings.cassandra, "read") as session:
        known_nodes = list_nodes(session)
        releases = sorted({node.version for node in known_nodes})
        if down := [node.address for node in known_nodes if not node.up]:
            yield Problem(
                f"down: {', '.join(down)}", "start them; if they were down for more than three hours, run `nodetool repair`",
                "rows have fewer replicas than configured", "cassandra", "error",
            )  # fmt: skip
        if len(releases) > 1:
            yield Problem(
                f"nodes of releases {' and '.join(releases)}", "finish the upgrade",
                "schemas must not change in a mixed cluster", "cassandra",
            )  # fmt: skip
        yield Problem(
            f"{describe_nodes(known_nodes).told}, release {', '.join(releases)}", area="cassandra", level="ok"
        )
        before = settings.clients.wall_clock()
        now_ms = session.execute("SELECT toUnixTimestamp(now()) AS now FROM system.local").one().now
        after = settings.clients.wall_clock()
        server_time = now_ms.timestamp() if hasattr(now_ms, "timestamp") else float(now_ms) / 1000
        yield check_skew(
            "cassandra", server_time - after if server_time > after else min(0.0, server_time - before + 0.001)
        )
        keyspace = settings.cassandra.keyspace
        if (options := read_replication(session, keyspace)) is None:
            return  # the list of problems has its tables
        replication = int(options.get(settings.cassandra.local_datacenter) or 0)
        yield from check_consistency(
            settings.cassandra.write_consistency, settings.cassandra.read_consistency, max(replication, 1)
        )
        nodes = count_nodes(session)[settings.cassandra.local_datacenter]
        if settings.cassandra.replication_factor is None and nodes == 1:
            yield Problem(
                "the data centre has only one node", "in production, use three",
                "if its disk is lost, so are its rows, until they are written again", "cassandra",
                "note" if loopback(settings.cassandra.contact_points) else "warning",
            )  # fmt: skip
        if replication > nodes:
            yield Problem(
                f"keyspace {keyspace} needs {replication} replicas, there are {nodes} nodes",
                "add nodes, or lower the replication factor", "quorums cannot be reached", "cassandra", "error",
            )  # fmt: skip
        existing = table_sizes(session, keyspace)
        specs = [catalog.results[view.name].spec for view in catalog.views if view.name in existing]
        tables = TableDefinitions(session, keyspace)
        comparisons = [ensure_keyspace(session, settings.cassandra)]
        comparisons += [verify_table(tables, spec) for spec in specs]
        yield from convert_findings("tables", comparisons)
        for table in describe_tables(session, keyspace):
            if table.name in catalog.results:
                yield from check_readability(session, table)


def check_readability(session: Any, table: QueryTable) -> Iterator[Problem]:
    """Return a finding if Cassandra refuses to read the first `SAMPLED_ROWS` of a table. Blocking."""
    selection = CqlSelect(table, table.with_primary_key(), limit=SAMPLED_ROWS)
    try:
        _read_sample(session, replace(selection, recovers=False))
    except ABORTED_READS:
        try:
            _read_sample(session, selection)
        except ReadFailure as error:
            problem = f"Cassandra table {table.name} cannot be read: {error}"
            yield Problem(problem, TOMBSTONES_HINT, "queries and rebuilds of it fail", "tables", "error")
        else:
            consequence = "fluvial reads it in smaller ranges, which is slower; other CQL clients must do the same"
            yield Problem(f"a plain CQL scan of {table.name} fails", TOMBSTONES_HINT, consequence, "tables")


def _read_sample(session: Any, selection: CqlSelect) -> None:
    for rows in accumulate(page.rows for page in KeyRangeReader(session, selection).read(KeyRange())):
        if rows >= SAMPLED_ROWS:
            return


def replicas_for(level: str, replication: int) -> int:
    """Return the number of replicas in one data centre that must respond at a consistency level."""
    quorum = replication // 2 + 1
    return {"ONE": 1, "LOCAL_ONE": 1, "TWO": 2, "ALL": replication}.get(level, quorum)


def check_consistency(write: str, read: str, replication: int) -> Iterator[Problem]:
    """Compare the consistency levels with the replication factor."""
    w, r = replicas_for(write, replication), replicas_for(read, replication)
    if max(w, r) > replication:
        yield Problem(
            f"consistency {write if w > replication else read} needs {max(w, r)} replicas, "
            f"the keyspace has {replication}",
            "raise the replication factor, or lower the level", "all requests fail", "cassandra", "error",
        )  # fmt: skip
    elif w + r <= replication:
        yield Problem(
            f"writes at {write} and reads at {read} may use different replicas", "use LOCAL_QUORUM for both",
            "reads may miss an acknowledged row for a while", "cassandra",
        )  # fmt: skip
    elif w == replication > 1:
        yield Problem(
            f"writes at {write} need all {replication} replicas", "use LOCAL_QUORUM", "one unavailable node stops the sink",
            "cassandra",
        )  # fmt: skip
