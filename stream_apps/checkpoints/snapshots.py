"""The types of which a snapshot (a copy of a worker's state for a checkpoint) consists, and functions for its arrays.

A `State` maps names to parts. A part is an array, which is stored in blocks of rows; or a segment (`Immutable`), which is
uploaded once as a file; or a group of segments.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import I64

BLOCK_BYTES = 128 << 10


@dataclass(frozen=True, slots=True)
class Blocks:
    """An array and its division into blocks: block i is ``array[bounds[i]:bounds[i + 1]]``.

    The bounds keep unchanged rows in blocks without changed ones, because unchanged blocks are not stored again.
    ``shuffled`` blocks are compressed column by column and byte by byte, which suits tables of small integers.
    """

    array: NDArray[Any]
    bounds: I64
    shuffled: bool

    def __len__(self) -> int:
        return len(self.bounds) - 1

    def block(self, i: int) -> NDArray[Any]:
        """Return block number i, a view."""
        return self.array[self.bounds[i] : self.bounds[i + 1]]


class FileSource(Protocol):
    """Where files are: in `storage.url`, or in a partition of Kafka."""

    def fetch(self, file: "StoredFile") -> bytes:
        """Return the verified content of a file. Blocking; raises `StorageUnavailableError` or `LostFileError`."""


class StoredFile(NamedTuple):
    """The durable copy of an `Immutable`.

    Attributes:
        name: never used for other content. A path below `storage.url`, or a name without a slash in Kafka.
        size_bytes: the size of the segment before it was compressed.
        stored_bytes: the size of what `fetch` returns.
        offset: in Kafka, none of its records is before this one. None if that is unknown.
    """

    name: str
    checksum: int
    size_bytes: int
    stored_bytes: int
    offset: int | None
    source: FileSource

    def fetch(self) -> bytes:
        """Return what `Immutable.compress` has returned, verified. An old file may be an Arrow stream instead. Blocking.

        Raises:
            StorageUnavailableError: a later attempt may succeed.
            LostFileError: the file is missing or damaged.
        """
        return self.source.fetch(self)


class Immutable(ABC):
    """A segment: bytes of a state that never change. Checkpoints refer to its file, and neither copy nor compare the bytes."""

    size_bytes: int
    stored_file: StoredFile | None = None

    @abstractmethod
    def read(self) -> Any:
        """Return the bytes, as a buffer."""

    def compress(self) -> bytes:
        """Return the content of its durable file."""
        return bytes(self.read())

    def mark_stored(self, file: StoredFile) -> None:
        """Take note of an upload. It is called again if the file moves."""
        self.stored_file = file


class RemoteSegment(Immutable):
    """A segment of a loaded checkpoint, for readers without a disk cache. Each read downloads its file."""

    stored_file: StoredFile

    def __init__(self, file: StoredFile) -> None:
        self.size_bytes = file.size_bytes
        self.stored_file = file

    def read(self) -> bytes:
        return self.stored_file.fetch()


@dataclass(slots=True, eq=False)
class SegmentGroup:
    """Hundreds of segments as one part of a state. Only the first checkpoint that has this object visits them.

    Attributes:
        details: what their owner needs to restore them.
        stored: the group's stored form in the last checkpoint that had it, or None. No other attribute ever changes.
    """

    segments: tuple[Immutable, ...]
    details: bytes
    stored: Any = None


State = dict[str, "NDArray[Any] | Blocks | Immutable | SegmentGroup"]


def list_segments(state: Mapping[str, Any]) -> list[Immutable]:
    """Return all segments of a state, including those of its groups."""
    segments: list[Immutable] = []
    for part in state.values():
        if isinstance(part, SegmentGroup):
            segments += part.segments
        elif isinstance(part, Immutable):
            segments.append(part)
    return segments


def blocks_of(part: NDArray[Any] | Blocks) -> Blocks:
    """Divide an array into blocks of equal numbers of rows; return `Blocks` as they are."""
    if isinstance(part, Blocks):
        return part
    rows = max(1, BLOCK_BYTES // max(1, part.dtype.itemsize * prod(part.shape[1:])))
    bounds = np.array([*range(0, len(part), rows), len(part)], np.int64)
    return Blocks(part, bounds, part.dtype == np.int64)


def arrays_of(state: State) -> dict[str, Any]:
    """Return the arrays of a state without their division into blocks."""
    return {name: part.array if isinstance(part, Blocks) else part for name, part in state.items()}


def rows_as_array(row_class: type[NamedTuple], rows: Iterable[tuple[int, ...]]) -> NDArray[np.int64]:
    """Return an array with a column for each field of a class of integers."""
    return np.array(list(rows), np.int64).reshape(-1, len(row_class._fields))


def with_prefix(prefix: str, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arrays of a part of a state under the names ``<prefix>.<name>``."""
    return {f"{prefix}.{name}": array for name, array in state.items()}


def part_of(prefix: str, state: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Return the arrays that `with_prefix` has added to a state."""
    return {name.removeprefix(f"{prefix}."): array for name, array in state.items() if name.startswith(f"{prefix}.")}
