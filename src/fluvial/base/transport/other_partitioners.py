"""The default partitioners of the Kafka clients that do not use murmur2.

They compute the partition that such a client has chosen for a record key. A resize and the logical partitions of rows need that.
"""

import zlib


def crc32_partition(key: bytes, partitions: int) -> int:
    """Return the partition that librdkafka's ``consistent`` and ``consistent_random`` choose."""
    return zlib.crc32(key) % partitions


def fnv1a_partition(key: bytes, partitions: int) -> int:
    """Return the partition that Sarama's hash partitioner and librdkafka's ``fnv1a`` choose."""
    value = 0x811C9DC5
    for byte in key:
        value = (value ^ byte) * 0x01000193 & 0xFFFFFFFF
    return abs(value - (1 << 32) if value >> 31 else value) % partitions
