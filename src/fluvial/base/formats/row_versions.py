"""The version of a row: of two rows with the same primary key, the one with the higher version counts.

The high bits are the generation, and the low bits are the offset. The version is the row's write timestamp in Cassandra, so rows
may be written in any order and any number of times.

    version_of(0, 900) < version_of(0, 901) < version_of(1, 0)
"""

from typing import Any

# 17 trillion records per partition. That leaves 19 bits of a positive int64 for the generation.
OFFSET_BITS = 44
MAX_OFFSET = (1 << OFFSET_BITS) - 1


def version_of(generation: Any, offset: Any) -> Any:
    """Return the versions of rows; for integers or arrays of int64."""
    return generation << OFFSET_BITS | offset


def last_version(generation: int) -> int:
    """Return the highest version of a generation. A deletion with it hides all rows of this and earlier generations."""
    return int(version_of(generation, MAX_OFFSET))


def generation_of(version: int) -> int:
    """Return the generation of a version."""
    return version >> OFFSET_BITS


def offset_of(version: int) -> int:
    """Return the source offset of a version."""
    return version & MAX_OFFSET
