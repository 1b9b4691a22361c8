"""The names of checkpoints in Kafka: their topic, and the keys of their records.

A state's keys begin with ``TOPIC|PARTITION|GENERATION|``, and a ``place`` is such a `StateId`. A writer writes a "claim" (to
fence earlier writers), chunks, and manifests in two alternating "slots". An "entry" records a file that is stored in Kafka, in
pieces.
"""

from collections.abc import Iterable
from dataclasses import dataclass

MANIFEST = "manifest"
# A flag in a snapshot with several views, which have many equal arrays. It lets equal blocks use the same chunks.
SHARES_BLOCKS = "shares_blocks"
# The manifest value with the number of the `Division` of its tables and views, unless that is 0.
DIVISION = "division"
_ENTRY = b"segment|"


def checkpoint_topic(group: str) -> str:
    """Return the checkpoint topic of a worker group."""
    return f"{group}.checkpoints"


def seed_name(topic: str, number: int = 0) -> str:
    """Return the name of the checkpoints in which `fluvial apply` hands the first state of rebuilds to the workers.

    ``number`` tells the seeds of a topic apart (`Rebuild.seed`). It is 0 for a state that begins with the topic's archive.
    """
    return f"{topic}@{number}@archive" if number else f"{topic}@archive"


@dataclass(frozen=True, slots=True)
class StateId:
    """Identifies the state that a checkpoint belongs to: a partition of a source topic, and a generation.

    A seed has its `seed_name` as ``topic``. No topic has such a name, so no search for a topic's checkpoints finds a seed.
    """

    topic: str
    partition: int
    generation: int

    @property
    def prefix(self) -> str:
        """The prefix of its record keys."""
        return f"{self.topic}|{self.partition}|{self.generation}|"

    @property
    def source_topic(self) -> str:
        """The topic from which the state is computed, also for a seed."""
        return self.topic.partition("@")[0]

    @property
    def is_seed(self) -> bool:
        """Whether it is a state that `fluvial apply` has prepared."""
        return self.topic != self.source_topic

    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]"


def chunk_key(place: StateId, writer: str, number: int) -> bytes:
    """Return the key of a chunk."""
    return f"{place.prefix}{writer}|{number}".encode()


def index_chunks(place: StateId, writer: str, numbers: Iterable[int]) -> dict[bytes, int]:
    """Return the numbers of chunks by their `chunk_key`."""
    prefix = f"{place.prefix}{writer}|".encode()
    return {b"%b%d" % (prefix, number): number for number in numbers}


def claim_key(place: StateId) -> bytes:
    """Return the key whose value is the name of the newest writer. Compaction keeps that value, so no reader misses it."""
    return f"{place.prefix}writer|claim".encode()


def manifest_key(place: StateId, writer: str, slot: int) -> bytes:
    """Return the key of a manifest."""
    return f"{place.prefix}{writer}|{MANIFEST}{slot}".encode()


def entry_key(name: str) -> bytes:
    """Return the key that says that a file in Kafka may have pieces."""
    return _ENTRY + name.encode()


def parse_entry_key(key: bytes) -> str | None:
    """Return the file of an `entry_key`; None for any other key."""
    # The chunks and manifests of a topic named "segment" begin like entries, but their keys have more parts.
    is_entry = key.startswith(_ENTRY) and key.count(b"|") == 1
    return key.removeprefix(_ENTRY).decode() if is_entry else None
