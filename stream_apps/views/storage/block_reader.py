"""Lookups in a segment that has no decoded copy.

They read blocks until that has cost as much as decoding the whole segment. Then the segment is cached if there is room. So a rare
lookup decodes no file, frequent ones soon decode nothing, and a state that exceeds the cache does not keep displacing itself.
"""

import logging
from collections.abc import Collection

import numpy as np
import pyarrow as pa

from fluvial.errors import StorageUnavailableError
from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.isolation.stopwatch import filling_cache
from fluvial.stream_apps.views.plan.nodes import POSITION, SCOPE
from fluvial.stream_apps.views.storage.block_index import SEARCHED_COLUMNS, BlockIndex, read_index
from fluvial.stream_apps.views.storage.cache import CacheEntry, DiskCache
from fluvial.stream_apps.views.storage.changes import numbers_of
from fluvial.stream_apps.views.storage.kernels import expand_ranges
from fluvial.stream_apps.views.storage.regions import Regions

log = logging.getLogger(__name__)

# A segment is cached when lookups have read so many times its number of blocks.
CACHED_AFTER_PASSES = 1.0
_NO_ROWS = pa.table({})


class BlockReader:
    """Its methods return None if the caller should use the decoded segment instead.

    That includes all failures: reading the whole file replaces a damaged copy, outlasts an outage, and reports a lost file.
    Threads may share it, because its counter only affects speed.
    """

    def __init__(self, cache: DiskCache, entry: CacheEntry, decoded_bytes: int) -> None:
        self._cache = cache
        self._entry = entry
        self._decoded_bytes = decoded_bytes
        self._may_have_index = True
        self._blocks_read = 0

    def read(self, regions: Regions) -> pa.Table | None:
        """Return sorted rows that include all those of some regions."""
        if (index := self.find_index()) is None:
            return None
        _, firsts, lasts = index.find_blocks(regions)
        blocks = np.flatnonzero(np.bincount(expand_ranges(firsts, lasts + 1)))
        return self._read_blocks(index, blocks, None) if len(blocks) else _NO_ROWS

    def count(self, regions: Regions) -> I64 | None:
        """Return how many rows each region has. It only reads the keys of the blocks in which they begin and end."""
        if (index := self.find_index()) is None:
            return None
        counts = np.zeros(len(regions), np.int64)
        numbers, firsts, lasts = index.find_blocks(regions)
        if not len(numbers):
            return counts
        blocks = np.flatnonzero(np.bincount(np.append(firsts, lasts)))
        if (keys := self._read_blocks(index, blocks, SEARCHED_COLUMNS)) is None:
            return None
        positions = numbers_of(keys, POSITION)
        begins, ends = regions[numbers].locate((numbers_of(keys, SCOPE), positions, positions))
        skipped_blocks = (lasts - firsts) - (blocks.searchsorted(lasts) - blocks.searchsorted(firsts))
        counts[numbers] = ends - begins + skipped_blocks * index.block_rows
        return counts

    def find_index(self) -> BlockIndex | None:
        """Return the index of the segment's file."""
        if not self._may_have_index or self._cache.is_decoded(self._entry):
            return None
        if (index := self._cache.find_index(self._entry)) is not None:
            return index
        try:
            with filling_cache():
                index = read_index(self._cache.open_packed(self._entry))
        except (OSError, StorageUnavailableError) as error:
            log.debug("reading a whole file instead of its index: %s", error)
            return None
        if index is None:
            self._may_have_index = False
        else:
            self._cache.add_index(self._entry, index)
        return index

    @filling_cache()
    def _read_blocks(self, index: BlockIndex, blocks: I64, columns: Collection[str] | None) -> pa.Table | None:
        self._blocks_read += len(blocks)
        if self._blocks_read >= CACHED_AFTER_PASSES * index.block_count:
            self._blocks_read = 0
            if self._cache.has_room_to_decode(self._decoded_bytes):
                return None
            self._cache.download_if_room(self._entry)
        try:
            return index.read_blocks(self._cache.open_packed(self._entry), blocks, columns)
        except (OSError, StorageUnavailableError) as error:
            log.debug("reading a whole file instead of its blocks: %s", error)
            # A file that has moved may also have been packed anew.
            self._cache.drop_index(self._entry)
            return None
