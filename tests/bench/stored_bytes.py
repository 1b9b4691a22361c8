"""The bytes that topics and tables take in the files of a local cluster."""

import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jvm
from bench import Bench
from processes import MeasuredFailedError

from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import compress_block
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.checkpoints.snapshots import Immutable, SegmentGroup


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


def _list_checkpoint_parts(settings: Settings) -> Iterator[tuple[str, Any]]:
    places = [stored.place for stored in read_all_checkpoints(settings)]
    for snapshot in open_checkpoints(settings).load(places).values():
        for name, component in snapshot["components"].items():
            for part in component["arrays"].values():
                members = [*part.segments, part.stored.to_array()] if isinstance(part, SegmentGroup) else [part]
                yield from ((name, member) for member in members)


def measure_needed_files(settings: Settings) -> int:
    """Return the compressed size of the files of the newest checkpoints. Those that views share count once."""
    files = (part.stored_file for _, part in _list_checkpoint_parts(settings) if isinstance(part, Immutable))
    return sum({file.name: file.stored_bytes for file in files}.values())


def measure_checkpoints(settings: Settings) -> Counter[str]:
    """Return the compressed size of the newest checkpoints and their files, by table or view."""
    sizes = Counter[str]()
    for name, part in _list_checkpoint_parts(settings):
        if isinstance(part, Immutable):
            sizes[name] += part.stored_file.stored_bytes
        elif part.size:
            sizes[name] += len(compress_block(part, shuffled=False))
    return sizes
