"""The bytes that topics and tables take in the files of a local cluster."""

import subprocess
from pathlib import Path

import jvm
from bench import Bench
from processes import MeasuredFailedError

from fluvial.operations.cluster import LocalCluster


def topic_bytes(cluster: LocalCluster, topic: str) -> int:
    """Return the size of a topic's segments, as compressed by its producers."""
    folders = (cluster.directory / "kafka-1" / "data").glob(f"{topic}-*")
    partitions = [folder for folder in folders if folder.name.removeprefix(f"{topic}-").isdigit()]
    return sum(segment.stat().st_size for folder in partitions for segment in folder.glob("*.log"))


def flush_and_compact(bench: Bench, keyspace: str) -> float | None:
    """Make Cassandra write the memtables of a keyspace to files, and wait for the compactions that are due.

    Return the seconds; None for a node without management beans, such as that of the tests.

    Raises:
        MeasuredFailedError: the node cannot be asked.
    """
    command = jvm.command((), "Flush", bench.build / "bench-classes")
    port = str(bench.server("cassandra-1").ports["jmx"])
    done = subprocess.run([*command, port, keyspace], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise MeasuredFailedError(f"cannot flush {keyspace}: {done.stderr[:500]}")
    return float(done.stdout) if done.stdout else None


def table_bytes(cluster: LocalCluster, keyspace: str, table: str) -> int:
    """Return the size of a table's SSTables, with their indexes and filters."""
    folder: Path = cluster.directory / "cassandra-1" / "data" / "data" / keyspace
    return sum(file.stat().st_size for file in folder.glob(f"{table}-*/*.db"))
