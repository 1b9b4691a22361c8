"""Sets of Kafka records as compressed bitmaps of their offsets, for sets that can cover most of a topic.

An erasure lists the replaced records of result topics in this form. A bitmap takes at most a bit per offset, where an array would
take eight bytes. Each partition is divided into blocks of `BLOCK_OFFSETS` offsets, with one bitmap for each.
"""

import zlib
from dataclasses import dataclass, field

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns

# Part of the stored format. The bitmap of this many offsets has 128 KiB, so it fits into a record.
BLOCK_OFFSETS = 1 << 20

# The topic, the partition, and the number of a block.
BlockId = tuple[str, int, int]


@dataclass(frozen=True, slots=True)
class OffsetBitmaps:
    """A set of records. ``blocks`` has the compressed bitmap of each block of offsets that has one of them."""

    blocks: dict[BlockId, bytes] = field(default_factory=dict)

    def add(self, topic: str, partition: int, offsets: I64) -> None:
        """Add some records of a partition."""
        numbers, positions = np.divmod(offsets, BLOCK_OFFSETS)
        for number in np.unique(numbers).tolist():
            bits = self._read_bits((topic, partition, number))
            bits[positions[numbers == number]] = True
            self.blocks[topic, partition, number] = _compress(bits)

    def add_block(self, block: BlockId, bitmap: bytes) -> None:
        """Add the records in a block of another set."""
        if block in self.blocks:
            bitmap = _compress(self._read_bits(block) | _decompress(bitmap))
        self.blocks[block] = bitmap

    def contains(self, records: RecordColumns) -> Mask:
        """Return which records are in the set."""
        return self.contains_offsets(records.topic, records.partition, records.offset)

    def contains_offsets(self, topic: str, partition: int, offsets: I64) -> Mask:
        """Return which of some ascending offsets of a partition are in the set."""
        is_member = np.zeros(len(offsets), np.bool_)
        if not self.blocks or not len(offsets):
            return is_member
        for number in range(int(offsets[0]) // BLOCK_OFFSETS, int(offsets[-1]) // BLOCK_OFFSETS + 1):
            if (bitmap := self.blocks.get((topic, partition, number))) is None:
                continue
            packed = np.frombuffer(zlib.decompress(bitmap), np.uint8)
            first = number * BLOCK_OFFSETS
            begin, end = offsets.searchsorted([first, first + 8 * len(packed)])
            positions = offsets[begin:end] - first
            is_member[begin:end] = (packed[positions // 8] >> (positions % 8)) & 1
        return is_member

    def _read_bits(self, block: BlockId) -> Mask:
        return _decompress(self.blocks[block]) if block in self.blocks else np.zeros(BLOCK_OFFSETS, np.bool_)


def _compress(bits: Mask) -> bytes:
    """Return the stored form of a block: its bits with the lowest first, without trailing zero bytes, compressed by zlib."""
    return zlib.compress(np.packbits(bits, bitorder="little").tobytes().rstrip(b"\0"))


def _decompress(bitmap: bytes) -> Mask:
    packed = np.frombuffer(zlib.decompress(bitmap), np.uint8)
    return np.unpackbits(packed, count=BLOCK_OFFSETS, bitorder="little").view(np.bool_)
