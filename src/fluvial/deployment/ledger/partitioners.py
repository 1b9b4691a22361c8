"""Guesses which partitioner has put keys into partitions other than those of murmur2."""

from collections.abc import Callable, Sequence

import numpy as np

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.other_partitioners import crc32_partition, fnv1a_partition
from fluvial.base.transport.partitioner import partition_for

# A partitioner is named if it explains this share of the keys that chance would not explain.
EXPLAINED_SHARE = 0.5


PARTITIONERS: dict[str, Callable[[bytes, int], int]] = {
    "CRC-32, the default partitioner of librdkafka (confluent-kafka, kcat)": crc32_partition,
    "FNV-1a, the default partitioner of Sarama (Go)": fnv1a_partition,
}


def explain_placement(placed: Sequence[tuple[bytes, int]], partitions: int) -> str | None:
    """Return the known partitioners that best explain pairs of a key and a partition; None if none does.

    Pairs that murmur2 explains are ignored.
    """
    keys = spans_from_strings([key for key, _ in placed])
    actual = np.array([partition for _, partition in placed], np.int64)
    misplaced = partition_for(keys, partitions) != actual
    if not misplaced.any():
        return None
    chosen = {name: np.array([choose(key, partitions) for key, _ in placed]) for name, choose in PARTITIONERS.items()}
    shares = {name: float((expected == actual)[misplaced].mean()) for name, expected in chosen.items()}
    earlier = {count: float((partition_for(keys, count) == actual)[misplaced].mean()) for count in range(1, partitions)}
    count = max(earlier, key=earlier.__getitem__)
    shares[f"murmur2 when the topic had {count} of its {partitions} partitions"] = earlier[count]
    best, by_chance = max(shares.values()), 1 / partitions
    if best < by_chance + EXPLAINED_SHARE * (1 - by_chance):
        return None
    return ", or ".join(name for name, share in shares.items() if share == best)
