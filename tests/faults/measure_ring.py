"""Measure how many keys move when a node joins a Cassandra cluster.

    python tests/faults/measure_ring.py [--nodes 4] [--keys 100000]

Prints the table of README.md in this folder. Takes about two minutes and 1.2 GB per node.
"""

import argparse
import sys
import tempfile
import time
import zlib
from pathlib import Path

from fluvial.base.cassandra import connected
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.settings import CassandraSettings

FACTORS = (1, 2, 3)


def main() -> int:
    """Add nodes one after the other, and print the share of moved keys after each."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", type=int, default=4, choices=(3, 4))
    parser.add_argument("--keys", type=int, default=100_000)
    options = parser.parse_args()
    keys = [b"sensor-%06d" % i for i in range(options.keys)]
    shards = [zlib.crc32(k) for k in keys]
    print("| nodes | keys per node | moved, RF 1 | replicas moved, RF 2 | RF 3 | 1 / nodes | moved by `hash % nodes` |")
    print("|---|---|---|---|---|---|---|")
    before: dict[int, list[frozenset[str]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        spec = ClusterSpec(brokers=0, nodes=options.nodes, registry=False, node_heap_mb=512, ports="any")
        cluster = LocalCluster(Path(folder), spec)
        try:
            for n in range(1, options.nodes + 1):
                started = time.monotonic()
                cluster.start_server(f"cassandra-{n}")
                print(f"node {n} joined in {time.monotonic() - started:.0f} s", file=sys.stderr)
                after = _replicas(cluster.settings.cassandra, n, keys)
                print(_line(n, before, after, shards), flush=True)
                before = after
        finally:
            cluster.wipe()
    return 0


def _replicas(cassandra: CassandraSettings, nodes: int, keys: list[bytes]) -> dict[int, list[frozenset[str]]]:
    """Return the replicas of each key, for each replication factor up to the number of nodes."""
    first = cassandra.model_copy(update={"contact_points": "127.0.0.1", "request_timeout_seconds": 60.0})
    with connected(first, "write") as session:
        while len(session.cluster.metadata.all_hosts()) < nodes:
            time.sleep(0.2)
            session.cluster.refresh_nodes()
        for rf in FACTORS:
            session.execute(
                f"CREATE KEYSPACE IF NOT EXISTS ring_{rf} WITH replication = "
                f"{{'class': 'NetworkTopologyStrategy', 'replication_factor': {rf}}}"
            )
        ring = session.cluster.metadata
        session.cluster.refresh_nodes(force_token_rebuild=True)
        return {
            rf: [frozenset(h.address for h in ring.get_replicas(f"ring_{rf}", key)) for key in keys]
            for rf in FACTORS
            if rf <= nodes
        }


def _line(
    n: int, before: dict[int, list[frozenset[str]]], after: dict[int, list[frozenset[str]]], shards: list[int]
) -> str:
    owned: dict[str, int] = {}
    for (owner,) in after[1]:
        owned[owner] = owned.get(owner, 0) + 1
    shares = f"{min(owned.values()) / len(shards):.1%} to {max(owned.values()) / len(shards):.1%}"
    moved = [
        f"{sum(len(b - a) for a, b in zip(before[rf], after[rf], strict=True)) / len(shards) / rf:.1%}"
        if rf in before
        else "–"
        for rf in FACTORS
    ]
    modulo = f"{sum(s % (n - 1) != s % n for s in shards) / len(shards):.1%}" if n > 1 else "–"
    return f"| {n} | {shares} | {' | '.join(moved)} | {1 / n:.1%} | {modulo} |"


if __name__ == "__main__":
    sys.exit(main())
