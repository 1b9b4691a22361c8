"""Lookups in a segment that has no decoded copy.

Lookups read single blocks until their total cost equals the cost of decoding the whole segment. Then the segment is cached if
there is room. So a rare lookup decodes no whole file, frequent lookups soon decode nothing, and a state that exceeds the cache
does not keep displacing its own files.

A "decoded copy" is an Arrow stream in the disk cache, which can be searched directly. A "block" is a part of a compressed
(Parquet) file that a lookup can read alone. A `Page` turns to this module when it finds no decoded rows.
"""

import logging
import math
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.errors import StorageUnavailableError
from fluvial.stream_apps.views.storage.block_index import BlockIndex, DecodedBlocks, read_index
from fluvial.stream_apps.views.storage.cache import CacheEntry, DiskCache
from fluvial.stream_apps.views.storage.kernels import expand_ranges
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows
from fluvial.stream_apps.worker.isolation.stopwatch import filling_cache

log = logging.getLogger(__name__)

# A segment is cached once lookups have read this multiple of its number of blocks.
CACHED_AFTER_PASSES = 1.0
# The fixed cost of one read, expressed as a number of blocks.
READ_COST_BLOCKS = 10


class RegionLimits(NamedTuple):
    """The number of rows that a lookup needs from the start of each region, and from its end. None means no limit."""

    first_rows: int | None
    last_rows: int | None


ALL_ROWS = RegionLimits(None, None)


class NoBlocksError(Exception):
    """The caller should use the decoded segment instead.

    It is also raised for all failures, because a read of the whole file can handle them: it replaces a damaged copy, outlasts an
    outage, and reports a lost file.
    """


class BlockReader:
    """Reads blocks of one segment. Its methods raise `NoBlocksError` if the caller should read the whole segment instead.

    Threads may share a reader, because its counter only affects speed.
    """

    def __init__(self, cache: DiskCache, entry: CacheEntry, decoded_bytes: int) -> None:
        self._cache = cache
        self._entry = entry
        self._decoded_bytes = decoded_bytes
        self._may_have_index = True
        self._blocks_read = 0

    def read(self, regions: Regions, edges: RegionLimits) -> SortedRows | None:
        """Return the rows of the blocks that cover the regions as far as ``edges`` asks, or None if no block has any of them."""
        index = self._find_index()
        numbers, firsts, lasts = index.find_blocks(regions)
        if not len(numbers):
            return None
        # The outermost block may have no row of its region.
        if edges.first_rows is not None:
            lasts = np.minimum(lasts, firsts + math.ceil(edges.first_rows / index.block_rows))
        if edges.last_rows is not None:
            firsts = np.maximum(firsts, lasts - math.ceil(edges.last_rows / index.block_rows))
        return self._find_blocks(index, expand_ranges(firsts, lasts + 1)).rows

    def count(self, regions: Regions) -> I64:
        """Return how many rows each region has. It only reads the blocks in which they begin and end."""
        index = self._find_index()
        counts = np.zeros(len(regions), np.int64)
        numbers, firsts, lasts = index.find_blocks(regions)
        if not len(numbers):
            return counts
        rows, is_included, _ = self._find_blocks(index, np.append(firsts, lasts))
        begins, ends = regions[numbers].locate((rows.scopes, rows.positions, rows.positions))
        skipped_blocks = (~is_included).cumsum()
        counts[numbers] = ends - begins + (skipped_blocks[lasts] - skipped_blocks[firsts]) * index.block_rows
        return counts

    def _find_index(self) -> BlockIndex:
        if not self._may_have_index or self._cache.is_decoded(self._entry):
            raise NoBlocksError
        if (index := self._cache.find_index(self._entry)) is not None:
            return index
        try:
            with filling_cache():
                index = read_index(self._cache.open_compressed(self._entry))
        except (OSError, StorageUnavailableError) as error:
            log.debug("reading a whole file instead of its index: %s", error)
            raise NoBlocksError from error
        if index is None:
            self._may_have_index = False
            raise NoBlocksError
        self._cache.add_index(self._entry, index)
        return index

    def _find_blocks(self, index: BlockIndex, numbers: I64) -> DecodedBlocks:
        """Return decoded blocks that include the given block numbers. The blocks of the last read are reused if possible."""
        blocks = self._cache.find_blocks(self._entry)
        if blocks is None or blocks.block_rows != index.block_rows or not blocks.is_included[numbers].all():
            is_included = np.zeros(index.block_count, np.bool_)
            is_included[numbers] = True
            rows = self._read_blocks(index, np.flatnonzero(is_included))
            blocks = DecodedBlocks(SortedRows(rows), is_included, index.block_rows)
            self._cache.add_blocks(self._entry, blocks)
        return blocks

    @filling_cache()
    def _read_blocks(self, index: BlockIndex, numbers: I64) -> pa.Table:
        self._blocks_read += READ_COST_BLOCKS + len(numbers)
        if self._blocks_read >= CACHED_AFTER_PASSES * index.block_count:
            self._blocks_read = 0
            if self._cache.has_room_to_decode(self._decoded_bytes):
                raise NoBlocksError
            self._cache.download_if_room(self._entry)
        try:
            return index.read_blocks(self._cache.open_compressed(self._entry), numbers)
        except (OSError, StorageUnavailableError) as error:
            log.debug("reading a whole file instead of its blocks: %s", error)
            # A file that has moved may also have been compressed anew.
            self._cache.drop_index(self._entry)
            raise NoBlocksError from error
