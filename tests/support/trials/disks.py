"""The disk space that the workers and servers of a trial use."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from fluvial.settings import Settings
from support.trials import ceilings
from support.trials.ceilings import Usage, in_megabytes


def folder_bytes(folder: Path) -> int:
    """Return the space that the files below a folder take, while they come and go.

    Kafka's indexes are sparse files, and it keeps deleted segments for a minute.
    """
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                size += 0 if name.endswith(".deleted") else 512 * Path(parent, name).stat().st_blocks
    return size


def measure_servers(cluster_folder: Path, settings: Settings, events: int) -> Iterator[Usage]:
    """Yield the space of a deployment's topics and tables on each server, after so many events."""
    for broker in cluster_folder.glob("kafka-*"):
        sizes = {path.name: folder_bytes(path) for path in broker.glob(f"data/{settings.kafka.topic_prefix}*")}
        checkpoints = [size for name, size in sizes.items() if ".checkpoints" in name]
        most_bytes = ceilings.SERVER_BASE_BYTES + ceilings.LOG_BYTES_PER_EVENT * events
        yield in_megabytes("disk of a broker, logs", sum(sizes.values()) - sum(checkpoints), most_bytes)
        yield in_megabytes(
            "disk of a broker, a partition of checkpoints",
            max(checkpoints, default=0),
            ceilings.CHECKPOINT_PARTITION_BYTES,
        )
    for node in cluster_folder.glob("cassandra-*"):
        used_bytes = folder_bytes(node / "data" / "data" / settings.cassandra.keyspace)
        most_bytes = ceilings.SERVER_BASE_BYTES + ceilings.TABLE_BYTES_PER_EVENT * events
        yield in_megabytes("disk of a node, tables", used_bytes, most_bytes)
