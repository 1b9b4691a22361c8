"""The binary format of checkpoints: encodes and decodes manifests, and the blocks of arrays.

Each array of a snapshot is cut into "blocks" of rows, so that unchanged ones need not be written again. A compressed block is
stored in one or more numbered chunks.

Blocks are compressed with zstd (level 1). Arrays of small integers are first shuffled (regrouped by column and byte), which
halves their size in the same time. A manifest locates the blocks of a snapshot. It has a digest of itself and of every stored
block, so damaged data is never used.

A manifest is a header and a compressed JSON body: ``{"format": N, "manifest": [next_offset, values, arrays]}``. The header
never changes, because some earlier releases would take another one for damage, and delete the checkpoint.
"""

import contextlib
import hashlib
import json
import mmap
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple

import cramjam
import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.hashing import hash_blocks
from fluvial.base.formats.versions import CHECKPOINT
from fluvial.errors import CheckpointError, UnknownFormatError
from fluvial.stream_apps.checkpoints.snapshots import Blocks
from fluvial.stream_apps.upgrade.manifests import upgrade_manifest

# For a new format, raise the version of `CHECKPOINT` instead.
_HEADER_NUMBER = 2
_MAGIC = b"FLCP"
_HEAD = struct.Struct(">4sH16s")
_DTYPES = {"<i8": 8, "<f8": 8, "|u1": 1}
_HINT = "no action needed: an older checkpoint or the log is used instead"


class StoredBlock(NamedTuple):
    """Some rows of an array, stored in the writer's chunks ``chunk`` … ``chunk + pieces - 1``."""

    rows: int
    chunk: int
    pieces: int
    digest: str

    @property
    def chunks(self) -> range:
        """The numbers of its chunks."""
        return range(self.chunk, self.chunk + self.pieces)


class StoredArray(NamedTuple):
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
        """The counts of what has happened to the records, by view."""
        ledger: Mapping[str, Mapping[str, int]] = self.values.get("ledger", {})
        return ledger

    def array_bytes(self) -> int:
        """Return the bytes of memory that the checkpoint's arrays take once loaded."""
        return sum(stored.bytes for arrays in self.arrays.values() for stored in arrays.values())

    def chunks(self) -> set[int]:
        """Return the numbers of all chunks that it needs."""
        arrays = (stored for component in self.arrays.values() for stored in component.values())
        return {number for stored in arrays for block in stored.blocks for number in block.chunks}


def encode_manifest(m: Manifest) -> bytes:
    """Return a manifest as bytes."""
    # JSON stores a `StoredArray` and a `StoredBlock` as the list of its fields.
    components = {name: dict(arrays) for name, arrays in m.arrays.items()}
    document = CHECKPOINT.add_version({"manifest": [m.next_offset, dict(m.values), components]})
    text = json.dumps(document, separators=(",", ":")).encode()
    body = bytes(cramjam.zstd.compress(text, level=1))
    return _HEAD.pack(_MAGIC, _HEADER_NUMBER, hashlib.blake2b(body, digest_size=16).digest()) + body


@lru_cache(16)
def require_known_manifest(data: bytes, location: str) -> None:
    """Raise `UnknownFormatError` for the manifest of a newer release. A damaged manifest raises nothing."""
    try:
        if (text := _read_body(data, location)).startswith(b"{"):
            CHECKPOINT.parse(text, location)
    except UnknownFormatError:
        raise
    except CheckpointError:
        return


def _read_body(data: bytes, location: str) -> bytes:
    """Return the JSON text of an undamaged manifest with a known header."""
    if len(data) < _HEAD.size:
        raise CheckpointError("a checkpoint's manifest is truncated", hint=_HINT)
    magic, number, body_digest = _HEAD.unpack_from(data)
    if magic != _MAGIC or number < _HEADER_NUMBER:
        raise CheckpointError("a checkpoint's manifest is damaged: wrong header", hint=_HINT)
    if number > _HEADER_NUMBER:
        raise CHECKPOINT.build_error(location, f"format {number} in its header")
    body = data[_HEAD.size :]
    if hashlib.blake2b(body, digest_size=16).digest() != body_digest:
        raise CheckpointError("a checkpoint's manifest is damaged: wrong digest", hint=_HINT)
    return bytes(cramjam.zstd.decompress(body))


def decode_manifest(data: bytes, location: str = "the checkpoint topic") -> Manifest:
    """Return the manifest that `encode_manifest` wrote.

    Raises:
        UnknownFormatError: a newer release has written it.
        CheckpointError: it is damaged.
    """
    document = json.loads(_read_body(data, location))
    CHECKPOINT.require_known(document, location)
    next_offset, values, components = upgrade_manifest(document)
    arrays = {
        name: {
            n: StoredArray(dtype, tuple(shape), shuffled, tuple(map(StoredBlock._make, blocks)))
            for n, (dtype, shape, shuffled, blocks) in stored.items()
        }
        for name, stored in components.items()
    }
    dtypes = {array.dtype for component in arrays.values() for array in component.values()}
    if unknown_dtypes := dtypes - _DTYPES.keys():
        raise CHECKPOINT.build_error(location, f"an array of type {min(unknown_dtypes)}")
    return Manifest(next_offset, values, arrays)


def compress_block(block: NDArray[Any], shuffled: bool) -> bytes:
    """Compress a block of an array."""
    flat = np.ascontiguousarray(block)
    if shuffled and flat.size:
        columns = np.ascontiguousarray(flat.reshape(len(flat), -1).T)
        flat = np.ascontiguousarray(columns.reshape(-1).view(np.uint8).reshape(-1, flat.itemsize).T)
    data: Any = flat.reshape(-1).view(np.uint8)
    return bytes(cramjam.zstd.compress(data, level=1))


def decompress_block(data: bytes, out: NDArray[Any], shuffled: bool) -> None:
    """Decompress a block from `compress_block` into ``out`` (contiguous).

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
        CheckpointError: its blocks do not add up to its shape.
    """
    if sum(b.rows for b in stored.blocks) != stored.shape[0]:
        raise CheckpointError("an array of a checkpoint has the wrong number of rows", hint=_HINT)
    return _map_zeros(prod(stored.shape), np.dtype(stored.dtype)).reshape(stored.shape)


def _map_zeros(n: int, kind: np.dtype[Any]) -> NDArray[Any]:
    """Return n zeroed rows that take no memory until they are used, and none after they are deleted.

    The C library would keep freed arrays of up to 32 MB, for each thread.
    """
    if n * kind.itemsize < 1 << 20:
        return np.zeros(n, kind)
    memory = mmap.mmap(-1, n * kind.itemsize, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError, AttributeError):  # not every system has huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(memory, kind)


def block_hashes(parts: Blocks, seed: int) -> NDArray[np.uint64]:
    """Return a 64-bit hash of each block, uint64[n]. Different contents have the same hash with a probability of 2⁻⁶⁴.

    ``seed`` is 64 random bits.
    """
    flat = np.ascontiguousarray(parts.array).reshape(-1).view(np.uint8)
    return hash_blocks(flat, parts.bounds * (parts.array.itemsize * prod(parts.array.shape[1:])), seed)
