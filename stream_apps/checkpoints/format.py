"""The binary format of checkpoints.

Blocks are compressed with zstd (level 1). Tables of small integers are first shuffled by column and byte, which halves their
size in the same time. A manifest locates the blocks of a snapshot. It has a digest of itself and of every stored block, so
damaged data is never used.
"""

import hashlib
import json
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any

import cramjam
import numpy as np
from numpy.typing import NDArray

from fluvial.errors import CheckpointError
from fluvial.formats.columnar.hashing import hash_blocks
from fluvial.formats.columnar.record_arrays import mapped
from fluvial.stream_apps.checkpoints.keys import SHARES_BLOCKS
from fluvial.stream_apps.checkpoints.snapshots import Blocks

FORMAT = 2
_MAGIC = b"FLCP"
_HEAD = struct.Struct(">4sH16s")
_DTYPES = {"<i8": 8, "<f8": 8, "|u1": 1}
# A worker of 0.3 would drop stored tables, and continue views without their files. It takes another format for damage, and
# starts anew. But it stops at the checkpoint of another topic, whose name it prints.
_TABLES_NOTICE = " with stored tables: upgrade this worker"
_HINT = "no action needed: an older checkpoint or the log is used instead"


@dataclass(frozen=True, slots=True)
class StoredBlock:
    """Some rows of an array, stored in the writer's chunks ``chunk`` … ``chunk + pieces - 1``."""

    rows: int
    chunk: int
    pieces: int
    digest: str

    @property
    def chunks(self) -> range:
        """The numbers of its chunks."""
        return range(self.chunk, self.chunk + self.pieces)


@dataclass(frozen=True, slots=True)
class StoredArray:
    """The description of an array in a manifest."""

    dtype: str
    shape: tuple[int, ...]
    shuffled: bool
    blocks: tuple[StoredBlock, ...]

    @property
    def bytes(self) -> int:
        """The memory that it takes."""
        return prod(self.shape) * _DTYPES.get(self.dtype, 0)


@dataclass(frozen=True, slots=True)
class Manifest:
    """A complete checkpoint of all records before ``next_offset``: plain values, and arrays by component and name."""

    next_offset: int
    values: Mapping[str, Any]
    arrays: Mapping[str, Mapping[str, StoredArray]]

    @property
    def ledger(self) -> Mapping[str, Mapping[str, int]]:
        """The ledger by pipeline."""
        found: Mapping[str, Mapping[str, int]] = self.values.get("ledger", {})
        return found

    @property
    def has_due_repairs(self) -> bool:
        """Whether a pipeline has something to recompute."""
        return any(counts.get("repair_due") for counts in self.ledger.values())

    def blocks(self) -> Iterator[StoredBlock]:
        """Yield every block."""
        for arrays in self.arrays.values():
            for stored in arrays.values():
                yield from stored.blocks

    def array_bytes(self) -> int:
        """Return the memory that its arrays take."""
        return sum(stored.bytes for arrays in self.arrays.values() for stored in arrays.values())

    def chunks(self) -> set[int]:
        """Return the numbers of all chunks that it needs."""
        return {n for b in self.blocks() for n in b.chunks}


def pack_manifest(m: Manifest) -> bytes:
    """Return a manifest as bytes."""
    components = {
        name: {
            n: [a.dtype, a.shape, a.shuffled, [(b.rows, b.chunk, b.pieces, b.digest) for b in a.blocks]]
            for n, a in arrays.items()
        }
        for name, arrays in m.arrays.items()
    }
    values = dict(m.values)
    is_beyond_0_3 = any(name.startswith("table:") or ":files" in arrays for name, arrays in m.arrays.items())
    if (is_beyond_0_3 or SHARES_BLOCKS in values) and "topic" in values:
        values["topic"] += _TABLES_NOTICE
    text = json.dumps([m.next_offset, values, components], separators=(",", ":")).encode()
    body = bytes(cramjam.zstd.compress(text, level=1))
    return _HEAD.pack(_MAGIC, FORMAT, hashlib.blake2b(body, digest_size=16).digest()) + body


def unpack_manifest(data: bytes) -> Manifest:
    """Return the manifest that `pack_manifest` wrote.

    Raises:
        CheckpointError: it is damaged or has another format version.
    """
    if len(data) < _HEAD.size:
        raise CheckpointError("a checkpoint's manifest is truncated", hint=_HINT)
    magic, version, mark = _HEAD.unpack_from(data)
    if magic != _MAGIC or version != FORMAT:
        found = version if magic == _MAGIC else "unknown"
        raise CheckpointError(
            f"a checkpoint's manifest has format {found}; this version reads format {FORMAT}", hint=_HINT
        )
    body = data[_HEAD.size :]
    if hashlib.blake2b(body, digest_size=16).digest() != mark:
        raise CheckpointError("a checkpoint's manifest is damaged: wrong digest", hint=_HINT)
    next_offset, values, components = json.loads(bytes(cramjam.zstd.decompress(body)))
    if "topic" in values:
        values["topic"] = values["topic"].removesuffix(_TABLES_NOTICE)
    arrays = {
        name: {
            n: StoredArray(dtype, tuple(shape), shuffled, tuple(StoredBlock(*b) for b in blocks))
            for n, (dtype, shape, shuffled, blocks) in stored.items()
        }
        for name, stored in components.items()
    }
    return Manifest(next_offset, values, arrays)


def pack_block(block: NDArray[Any], shuffled: bool) -> bytes:
    """Compress a block of an array."""
    flat = np.ascontiguousarray(block)
    if shuffled and flat.size:
        columns = np.ascontiguousarray(flat.reshape(len(flat), -1).T)
        flat = np.ascontiguousarray(columns.reshape(-1).view(np.uint8).reshape(-1, flat.itemsize).T)
    data: Any = flat.reshape(-1).view(np.uint8)
    return bytes(cramjam.zstd.compress(data, level=1))


def unpack_block(data: bytes, out: NDArray[Any], shuffled: bool) -> None:
    """Decompress a block from `pack_block` into ``out`` (contiguous).

    Raises:
        CheckpointError: the bytes are damaged or have another length.
    """
    flat = out.reshape(-1).view(np.uint8)
    target: Any = np.empty_like(flat) if shuffled else flat
    try:
        n = cramjam.zstd.decompress_into(data, target) if len(target) else len(bytes(cramjam.zstd.decompress(data)))
    except cramjam.DecompressionError as e:
        raise CheckpointError(f"a block of a checkpoint is damaged: {e}", hint=_HINT) from e
    if n != len(target):
        raise CheckpointError(f"a block of a checkpoint has {n} bytes instead of {len(target)}", hint=_HINT)
    if shuffled and out.size:
        columns = np.ascontiguousarray(target.reshape(out.itemsize, -1).T).reshape(-1).view(out.dtype)
        out.reshape(len(out), -1)[:] = columns.reshape(-1, len(out)).T


def digest(pieces: Iterable[bytes]) -> str:
    """Return the digest of a stored block."""
    h = hashlib.blake2b(digest_size=16)
    for piece in pieces:
        h.update(piece)
    return h.hexdigest()


def empty_array(stored: StoredArray) -> NDArray[Any]:
    """Allocate an array for the blocks of ``stored``.

    Raises:
        CheckpointError: its type is unknown, or its blocks do not add up to its shape.
    """
    if stored.dtype not in _DTYPES or sum(b.rows for b in stored.blocks) != stored.shape[0]:
        raise CheckpointError("an array of a checkpoint has an unknown type or the wrong number of rows", hint=_HINT)
    return mapped(prod(stored.shape), np.dtype(stored.dtype)).reshape(stored.shape)


def block_hashes(parts: Blocks, seed: int) -> NDArray[np.uint64]:
    """Return a 64-bit hash of each block, uint64[n]. Different contents have the same hash with a probability of 2⁻⁶⁴.

    ``seed`` is 64 random bits.
    """
    flat = np.ascontiguousarray(parts.array).reshape(-1).view(np.uint8)
    return hash_blocks(flat, parts.bounds * (parts.array.itemsize * prod(parts.array.shape[1:])), seed)
