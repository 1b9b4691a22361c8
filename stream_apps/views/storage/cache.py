"""The disk cache of a process. A segment may have a decoded copy, a compressed one, both, or after its upload none.

Each copy is in one of four tiers, which evict the least recently used one when they need its room:

    frequent    decoded, for the lookups and merges to come. Most runs are merged away here, and so are never compressed
    recent      decoded, and only passing through: sealed runs of stores by time, and what scans have read
    unsent      compressed, not uploaded. They cannot be evicted: the worker limits them by checkpoints and backpressure
    uploaded    compressed and uploaded. This tier gets the room that the other tiers leave

A segment that no batch will read is cold, and gets no decoded file. It waits in memory until it is compressed.

The indexes of compressed files (`block_index`) are cached in memory, whether the files are on the disk or not. So are the blocks
that were last read from each file, because a node often counts the rows of its keys, and then reads them.

No method waits for room. Only a checkpoint frees room, and a checkpoint waits for the current batch, so that would deadlock.

A segment's "decoded" copy is an Arrow stream, and its "compressed" copy the file that a checkpoint uploads. A "sealed" run is no
longer merged with newer ones. A "block" is a part of a compressed (Parquet) file that a lookup can read alone.
"""

import hashlib
import logging
import tempfile
import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pyarrow as pa

from fluvial.errors import FluvialError, LostStateError
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.storage.block_index import BlockIndex, DecodedBlocks, compress_with_index
from fluvial.stream_apps.views.storage.copies import (
    CompressedFile,
    Copy,
    DecodedFile,
    MemoryCopy,
    OpenFile,
    compute_checksum,
    map_file,
    remove_file,
)
from fluvial.stream_apps.views.storage.file_format import (
    compress_rows,
    decompress_rows,
    deserialize_rows,
    is_parquet,
    serialize_rows,
)
from fluvial.stream_apps.views.storage.folder import CacheFolder
from fluvial.stream_apps.views.storage.row_streams import Content, as_buffer, write_content
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows
from fluvial.stream_apps.worker.file_waits import fetch_file, report_progress
from fluvial.stream_apps.worker.isolation.stopwatch import filling_cache

log = logging.getLogger(__name__)

MAX_RECENT_BYTES = 384 << 20
# The parts of the limit that decoded copies may take.
RECENT_SHARE = 0.25
FREQUENT_SHARE = 0.4
# A recent copy is compressed in advance once newer copies fill this share of its tier, because it will be evicted soon.
COMPRESS_AHEAD_SHARE = 0.6
# A segment that can also be read in blocks only displaces copies that have not been used for this long.
STALE_SECONDS = 60.0
# After a failed write, the limit drops to this share of the cache's current size, for this many seconds.
FULL_DISK_SHARE = 0.8
FULL_DISK_SECONDS = 60.0
# What cannot be written stays in memory until it is uploaded.
MAX_UNWRITTEN_BYTES = 256 << 20
# If cold segments take more memory than this, a batch compresses its cold segments itself.
MAX_COLD_BYTES = 16 << 20
# At most this many decoded files stay mapped. Linux allows a process 65,530 mappings by default.
MAX_MAPPED_FILES = 4096
# The file suffix of a decoded copy that no later process can take over.
_PRIVATE_SUFFIX = "arrow"


class ViewResourceError(FluvialError):
    """A view needs more memory or disk than the worker has."""


class Budget:
    """A memory budget in bytes that threads share. A reservation ends when its owner is garbage collected."""

    def __init__(self, most_bytes: int) -> None:
        self.most_bytes = most_bytes
        self.used_bytes = 0
        self._reservations: dict[int, tuple[weakref.ref[object], int]] = {}
        # Reentrant, because the garbage collector may release bytes at any moment.
        self._lock = threading.RLock()

    def reserve(self, size: int, owner: object) -> bool:
        """Reserve bytes for the lifetime of ``owner``. Return False, and reserve nothing, if the budget lacks the room."""
        with self._lock:
            if self.used_bytes + size > self.most_bytes:
                return False
            self.used_bytes += size
            reference = weakref.ref(owner, self._release)
            self._reservations[id(reference)] = reference, size
        return True

    def _release(self, reference: weakref.ref[object]) -> None:
        with self._lock:
            _, size = self._reservations.pop(id(reference))
            self.used_bytes -= size


@dataclass(slots=True, eq=False)
class CacheEntry:
    """The cache's handle for a segment. It does not keep the segment alive.

    If ``block_rows`` is set, the compressed file gets a block index, and blocks of that many rows.
    """

    block_rows: int | None = None
    stored_file: StoredFile | None = None
    was_decompressed: bool = False
    is_removed: bool = False
    is_frequent: bool = False
    used_at: float = 0.0
    # Both threads of a merge need the same segments at the same time.
    decoding: threading.Lock = field(default_factory=threading.Lock)


class Tier[Cached: Copy | BlockIndex | DecodedBlocks]:
    """One tier of the cache, with the least recently used copy first. ``added_bytes`` is the size of all copies ever added."""

    def __init__(self) -> None:
        self.copies: OrderedDict[CacheEntry, Cached] = OrderedDict()
        self.size_bytes = 0
        self.added_bytes = 0

    def add(self, entry: CacheEntry, copy: Cached) -> None:
        """Add or replace the copy of a segment."""
        self.pop(entry)
        self.copies[entry] = copy
        self.size_bytes += copy.size_bytes
        self.added_bytes += copy.size_bytes

    def pop(self, entry: CacheEntry) -> Cached | None:
        """Remove the copy of a segment, if there is one."""
        copy = self.copies.pop(entry, None)
        if copy is not None:
            self.size_bytes -= copy.size_bytes
        return copy

    def use(self, entry: CacheEntry) -> Cached | None:
        """Return the copy of a segment, if there is one, and make it the last to be evicted."""
        copy = self.copies.get(entry)
        if copy is not None:
            self.copies.move_to_end(entry)
        return copy

    def can_release(self, needed_bytes: float) -> bool:
        """Return whether ``needed_bytes`` can be freed by evicting only copies that were not used for `STALE_SECONDS`."""
        stale_before = time.monotonic() - STALE_SECONDS
        for entry, copy in self.copies.items():
            if needed_bytes <= 0 or entry.used_at > stale_before:
                break
            needed_bytes -= copy.size_bytes
        return needed_bytes <= 0

    def shrink(self, max_bytes: float) -> None:
        """Evict copies until the rest has at most this size."""
        while self.copies and self.size_bytes > max_bytes:
            self.pop(self.oldest)

    @property
    def oldest(self) -> CacheEntry:
        """The next segment to evict. The tier must not be empty."""
        return next(iter(self.copies))


class DiskCache:
    """Keeps the local copies of all segments of a process within a limit. It is thread-safe.

    Reads raise the errors of `fetch_file`, and `LostStateError` if the only copy of a segment is gone.
    """

    def __init__(self, parent: Path | None, max_bytes: int, max_index_bytes: int = 0) -> None:
        parent = parent or Path(tempfile.gettempdir())
        try:
            self.folder = CacheFolder(parent)
        except OSError as error:
            raise ViewResourceError(
                f"cannot keep the rows of views in {parent}: {error.strerror}",
                hint="set worker.view_cache_dir to an existing, writable directory on a local disk",
            ) from None
        self.recent = Tier[Copy]()
        self.frequent = Tier[Copy]()
        self.unsent = Tier[Copy]()
        self.uploaded = Tier[Copy]()
        self._cold = Tier[Copy]()
        self.indexes = Tier[BlockIndex]()
        self.blocks = Tier[DecodedBlocks]()
        self._mapped = deque[weakref.ref[DecodedFile]]()
        self.misses = 0
        self.fetched_bytes = 0
        self._tiers = (self._cold, self.recent, self.frequent, self.unsent, self.uploaded)
        self._decoded_tiers = (self.recent, self.frequent, self._cold)
        self._max_bytes = max_bytes
        self._max_index_bytes = max_index_bytes
        self._full_disk_bytes = 0
        self._full_disk_until = float("-inf")
        self._unwritten = Budget(MAX_UNWRITTEN_BYTES)
        self._removed: list[CacheEntry] = []
        self._lock = threading.Lock()

    @property
    def limit_bytes(self) -> int:
        """The configured limit, or a lower one while the disk is full."""
        return self._full_disk_bytes if time.monotonic() < self._full_disk_until else self._max_bytes

    @property
    def used_bytes(self) -> int:
        """The size of all copies, apart from cold ones."""
        return sum(tier.size_bytes for tier in self._tiers if tier is not self._cold)

    @property
    def _recent_limit(self) -> float:
        return min(RECENT_SHARE * self.limit_bytes, MAX_RECENT_BYTES)

    @property
    def _frequent_limit(self) -> float:
        return FREQUENT_SHARE * self.limit_bytes

    # --- segments

    def add_new(self, entry: CacheEntry, content: Content) -> None:
        """Store the Arrow stream of a new segment in the frequent tier.

        It is only compressed when a checkpoint needs it, or when another copy needs its room.
        """
        if not self._add_frequent(entry, content):
            self.compress(entry, as_buffer(content))

    def add_sealed(self, entry: CacheEntry, content: Content) -> None:
        """Store a new segment that will not be merged, and that only the next few batches read, in the recent tier."""
        if not self._add_recent(entry, content):
            self.compress(entry, as_buffer(content))

    def add_cold(self, entry: CacheEntry, content: pa.Buffer) -> None:
        """Take a new segment that no batch is expected to read. It waits in memory for its compression, if there is room."""
        if self._cold.size_bytes + content.size <= min(MAX_COLD_BYTES, self._recent_limit):
            self._add(self._cold, entry, MemoryCopy(content))
        else:
            self.compress(entry, content)

    def add_leftover(self, entry: CacheEntry) -> None:
        """Take over the copies that an earlier process has left of an uploaded segment."""
        assert entry.stored_file is not None
        with suppress(OSError):
            if path := self.folder.take_leftover(_key_of(entry.stored_file)):
                self._add(self.uploaded, entry, CompressedFile(path))
            if path := self.folder.take_leftover(_decoded_key_of(entry.stored_file)):
                entry.is_frequent = True
                self._add(self.frequent, entry, DecodedFile.of_stamped(path))
        self.evict()

    def read_decoded(self, entry: CacheEntry) -> pa.Buffer:
        """Return the Arrow stream of a segment, and cache it."""
        return self._read(entry, *self._decoded_tiers) or self._decode(entry, self._add_recent)

    def read_for_lookup(self, entry: CacheEntry) -> pa.Buffer:
        """Return the Arrow stream of a segment. If it must be decoded, cache it in the frequent tier for later lookups."""
        return self._read(entry, *self._decoded_tiers) or self._decode(entry, self._add_frequent)

    def find_mapped(self, entry: CacheEntry) -> SortedRows | None:
        """Return the rows of a page, if it has an intact decoded file. That is mapped and parsed only once."""
        with self._lock:
            copy = self.frequent.use(entry) or self.recent.use(entry)
            if not isinstance(copy, DecodedFile):
                return None
            entry.used_at = time.monotonic()
            if copy.mapped_rows is None:
                self._mapped.append(weakref.ref(copy))
                if len(self._mapped) > MAX_MAPPED_FILES and (oldest := self._mapped.popleft()()):
                    oldest.mapped_rows = None
        try:
            return copy.map_rows()
        except OSError:  # `read_for_lookup` replaces it
            return None

    @filling_cache()
    def _decode(self, entry: CacheEntry, add_copy: Callable[[CacheEntry, pa.Buffer], object]) -> pa.Buffer:
        compressed = self._read(entry, self.unsent, self.uploaded) or self._download(entry)
        report_progress()
        with entry.decoding:
            content = self._read(entry, self.recent, self.frequent)
            if content is None:
                content = serialize_rows(decompress_rows(compressed))
                entry.was_decompressed = True
                add_copy(entry, content)
            return content

    @filling_cache()
    def _download(self, entry: CacheEntry) -> pa.Buffer:
        """Fetch the file of a segment, and cache it."""
        compressed = self._fetch(entry)
        # A stored Arrow stream arrives uncompressed.
        self._add_compressed(
            entry, compressed if is_parquet(compressed) else compress_rows(decompress_rows(compressed))
        )
        return compressed

    def read_any(self, entry: CacheEntry) -> pa.Buffer:
        """Return a segment in the form that is the quickest to get, without caching it."""
        report_progress()
        return self._read(entry, *self._tiers) or self._fetch(entry)

    def read_compressed(self, entry: CacheEntry) -> pa.Buffer:
        """Return the compressed file of a segment."""
        content = self._read(entry, self.unsent, self.uploaded)
        if content is None:
            content = self.read_any(entry)
            return content if is_parquet(content) else self.compress(entry, content)
        return content

    def compress(self, entry: CacheEntry, content: pa.Buffer) -> pa.Buffer:
        """Return the compressed file for the Arrow stream of a segment, and cache it."""
        rows = deserialize_rows(content)
        compressed = compress_rows(rows) if entry.block_rows is None else compress_with_index(rows, entry.block_rows)
        self._add_compressed(entry, compressed)
        with self._lock:
            self._cold.pop(entry)
        return compressed

    def mark_stored(self, entry: CacheEntry, file: StoredFile) -> None:
        """Record that a segment was uploaded as ``file``, which allows the cache to evict it."""
        with self._lock:
            entry.stored_file = file
            copy = self.unsent.pop(entry) or self.uploaded.pop(entry)
        if isinstance(copy, CompressedFile):
            with suppress(OSError):
                path = copy.path.rename(self.folder.choose_path(f"{copy.checksum}.{_key_of(file)}"))
                self._add(self.uploaded, entry, CompressedFile(path))
        self._name_for_restart(entry)
        self.evict()

    def _name_for_restart(self, entry: CacheEntry) -> None:
        """Give the frequent copy of an uploaded segment the name by which `add_leftover` finds it."""
        with self._lock, suppress(OSError):
            copy = self.frequent.copies.get(entry)
            if isinstance(copy, DecodedFile) and entry.stored_file is not None:
                path = self.folder.choose_path(f"{copy.stamp}.{_decoded_key_of(entry.stored_file)}")
                path.hardlink_to(copy.path)  # a reader may be about to open the old name
                self.frequent.copies[entry] = DecodedFile.of_stamped(path)

    def promote(self, entry: CacheEntry) -> None:
        """Move a decoded copy to the frequent tier if it had to be decoded again, so that scans no longer displace it."""
        if entry.was_decompressed and entry in self.recent.copies:
            with self._lock:
                if copy := self.recent.pop(entry):
                    self.frequent.add(entry, copy)
            self._shrink(self.frequent, self._frequent_limit)

    def demote(self, entry: CacheEntry) -> None:
        """Move a copy that `promote` has protected back to the recent tier."""
        if entry in self.frequent.copies and not entry.is_frequent:
            with self._lock:
                if copy := self.frequent.pop(entry):
                    self.recent.add(entry, copy)
            self._shrink(self.recent, self._recent_limit)

    def remove(self, entry: CacheEntry) -> None:
        """Delete the copies of a segment.

        The garbage collector may call this method while the lock is held. The copies are then deleted later, by `evict`.
        """
        entry.is_removed = True
        self._removed.append(entry)
        if self._lock.acquire(blocking=False):
            try:
                self._drop_removed()
            finally:
                self._lock.release()

    # --- blocks

    def is_decoded(self, entry: CacheEntry) -> bool:
        """Return whether a segment has a decoded copy."""
        return any(entry in tier.copies for tier in self._decoded_tiers)

    def find_index(self, entry: CacheEntry) -> BlockIndex | None:
        """Return the index of a segment, if it is in memory."""
        with self._lock:
            return self.indexes.use(entry)

    def add_index(self, entry: CacheEntry, index: BlockIndex) -> None:
        """Keep the index of a segment in memory."""
        self._add(self.indexes, entry, index)
        with self._lock:
            self.indexes.shrink(self._max_index_bytes)

    def drop_index(self, entry: CacheEntry) -> None:
        """Forget the cached index of a segment."""
        with self._lock:
            self.indexes.pop(entry)

    def find_blocks(self, entry: CacheEntry) -> DecodedBlocks | None:
        """Return the blocks of a segment that were read last, if they are in memory."""
        with self._lock:
            return self.blocks.use(entry)

    def add_blocks(self, entry: CacheEntry, blocks: DecodedBlocks) -> None:
        """Keep some blocks of a segment in memory. They replace the blocks of this segment that were kept before."""
        self._add(self.blocks, entry, blocks)
        with self._lock:
            self.blocks.shrink(self._max_index_bytes / 2)

    def open_compressed(self, entry: CacheEntry) -> OpenFile:
        """Open the compressed file of a segment, or raise `OSError`. It is only downloaded if the storage cannot read ranges."""
        report_progress()
        with self._lock:
            copy = self.unsent.use(entry) or self.uploaded.use(entry)
            entry.used_at = time.monotonic()
        if copy is not None:
            return OpenFile.of_buffer(copy.read() if isinstance(copy, MemoryCopy) else map_file(copy.path))
        file = entry.stored_file
        if file is not None and isinstance(file.source, FileStorage) and file.source.can_read_ranges:
            return OpenFile(file.stored_bytes, partial(self._fetch_ranges, file.source, file.name))
        return OpenFile.of_buffer(self._download(entry))

    def _fetch_ranges(self, storage: FileStorage, path: str, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        parts = storage.read_ranges(path, ranges)
        with self._lock:
            self.misses += 1
            self.fetched_bytes += sum(map(len, parts))
        return parts

    def has_room_to_decode(self, size_bytes: int) -> bool:
        """Return whether `read_for_lookup` would cache a segment of this size without displacing a decoded one in use."""
        with self._lock:
            return self.frequent.can_release(self.frequent.size_bytes + size_bytes - self._frequent_limit)

    def download_if_room(self, entry: CacheEntry) -> None:
        """Cache the compressed file of a segment, unless that would displace one in use."""
        with self._lock:
            if entry.stored_file is None or entry in self.uploaded.copies:
                return
            has_room = self.uploaded.can_release(self.used_bytes + entry.stored_file.stored_bytes - self.limit_bytes)
        if has_room:
            self._download(entry)

    # --- limits

    def evict(self, needed_bytes: int = 0) -> None:
        """Enforce the limits by dropping copies that can be restored from a compressed or an uploaded file."""
        limit = self.limit_bytes
        with self._lock:
            self._drop_removed()
            # Decoded copies keep their shares when unsent files exceed the rest, or a large merge would thrash.
            self._drop_compressed(self.frequent, self._frequent_limit)
            self._drop_compressed(self.recent, self._recent_limit)
            while self.uploaded.copies and self.used_bytes + needed_bytes > limit:
                self.uploaded.pop(self.uploaded.oldest)

    def _drop_compressed(self, tier: Tier[Copy], max_bytes: float) -> None:
        if tier.size_bytes <= max_bytes:
            return
        for entry in list(filter(self._is_compressed, tier.copies)):
            if tier.size_bytes > max_bytes:
                tier.pop(entry)

    @property
    def can_compress_ahead(self) -> bool:
        """Whether cold segments wait, or some recent copies may soon be displaced."""
        return bool(self._cold.copies) or self.recent.size_bytes > COMPRESS_AHEAD_SHARE * self._recent_limit

    def compress_ahead(self) -> bool:
        """Compress one copy that is cold or will soon be evicted, so that no batch has to. Return whether one was compressed."""
        if (oldest := self._find_oldest_uncompressed()) is None:
            return False
        entry, copy = oldest
        try:
            self.compress(entry, copy.read())
        except OSError, ViewResourceError:  # the batch that displaces it reports that, with the name of its view
            return False
        return True

    def _find_oldest_uncompressed(self) -> tuple[CacheEntry, Copy] | None:
        with self._lock:
            self._drop_removed()
            if self._cold.copies:
                return next(iter(self._cold.copies.items()))
            newer_bytes = self.recent.size_bytes
            for entry, copy in self.recent.copies.items():
                newer_bytes -= copy.size_bytes
                if newer_bytes >= COMPRESS_AHEAD_SHARE * self._recent_limit and not self._is_compressed(entry):
                    return entry, copy
        return None

    def save(self) -> None:
        """Give up all copies of uploaded files. If the folder is persistent, leave them to the next worker."""
        self.folder.release_leftovers()
        with self._lock:
            self._drop_removed()
            copies = [*self.uploaded.copies.values(), *self.frequent.copies.values()]
            # The process may outlive its worker, and would not learn of an erasure.
            self.indexes.shrink(0)
            self.blocks.shrink(0)
            for tier in self._tiers:
                for entry in [entry for entry in tier.copies if entry.stored_file is not None]:
                    tier.pop(entry)
        paths = [copy.path for copy in copies if not isinstance(copy, MemoryCopy)]
        with suppress(OSError):
            self.folder.leave_behind([path for path in paths if path.suffix != f".{_PRIVATE_SUFFIX}"])

    def _drop_removed(self) -> None:
        while self._removed:
            entry = self._removed.pop()
            self.indexes.pop(entry)
            self.blocks.pop(entry)
            for tier in self._tiers:
                tier.pop(entry)

    def _is_compressed(self, entry: CacheEntry) -> bool:
        return entry.stored_file is not None or entry in self.unsent.copies

    def _shrink(self, tier: Tier[Copy], max_bytes: float) -> None:
        """Evict decoded copies until a tier fits. A segment that has no compressed file yet is compressed first."""
        while True:
            with self._lock:
                if not tier.copies or tier.size_bytes <= max_bytes:
                    return
                entry = tier.oldest
            # The read makes it the newest, so that another thread compresses another one.
            if not self._is_compressed(entry) and (content := self._read(entry, tier)):
                self.compress(entry, content)
            with self._lock:
                tier.pop(entry)

    # --- copies

    def _read(self, entry: CacheEntry, *tiers: Tier[Copy]) -> pa.Buffer | None:
        for tier in tiers:
            with self._lock:
                if (copy := tier.use(entry)) is None:
                    continue
                entry.used_at = time.monotonic()
            try:
                return copy.read()
            except OSError as error:
                with self._lock:
                    is_current = tier.pop(entry) is copy  # or an upload has just renamed it
                if is_current:
                    log.warning("discarding a cached file: %s", error)
        return None

    def _fetch(self, entry: CacheEntry) -> pa.Buffer:
        if entry.stored_file is None:
            raise LostStateError(
                f"a file in {self.folder.path} was deleted or damaged before its upload",
                hint="let no other program clean up worker.view_cache_dir; the last checkpoint is not affected",
            )
        content = fetch_file(entry.stored_file)
        with self._lock:
            self.misses += 1
            self.fetched_bytes += len(content)
        return pa.py_buffer(content)

    def _add_recent(self, entry: CacheEntry, content: Content) -> bool:
        return self._add_decoded(self.recent, self._recent_limit, entry, content)

    def _add_frequent(self, entry: CacheEntry, content: Content) -> bool:
        entry.is_frequent = self._add_decoded(self.frequent, self._frequent_limit, entry, content)
        self._name_for_restart(entry)
        return entry.is_frequent

    def _add_decoded(self, tier: Tier[Copy], max_bytes: float, entry: CacheEntry, content: Content) -> bool:
        if content.size > max_bytes:
            return False
        self._shrink(tier, max_bytes - content.size)
        copy = self._write(DecodedFile, _PRIVATE_SUFFIX, content)
        if copy is not None:
            self._add(tier, entry, copy)
        return copy is not None

    def _add_compressed(self, entry: CacheEntry, content: pa.Buffer) -> None:
        checksum = compute_checksum(content)
        if entry.stored_file is None:
            self._add(
                self.unsent, entry, self._write(CompressedFile, checksum, content) or self._keep_in_memory(content)
            )
            if (file := entry.stored_file) is not None:  # a checkpoint has compressed it at the same time
                self.mark_stored(entry, file)
        elif content.size <= self.limit_bytes and (
            copy := self._write(CompressedFile, f"{checksum}.{_key_of(entry.stored_file)}", content)
        ):
            self._add(self.uploaded, entry, copy)

    def _add[Cached: Copy | BlockIndex | DecodedBlocks](
        self, tier: Tier[Cached], entry: CacheEntry, copy: Cached
    ) -> None:
        with self._lock:
            if not entry.is_removed:
                entry.used_at = time.monotonic()
                tier.add(entry, copy)

    def _write(self, kind: type[DecodedFile | CompressedFile], suffix: str, content: Content) -> Copy | None:
        """Return a new file; None if the disk does not take it."""
        self.evict(content.size)
        path = None
        try:
            path = self.folder.choose_path(suffix)
            write_content(path, content)
            return kind(path)
        except OSError as error:
            if path is not None:
                remove_file(path)
            if time.monotonic() >= self._full_disk_until:
                log.warning("cannot write to %s: %s; caching fewer files", self.folder.path, error.strerror)
        written_bytes = max(self.used_bytes - self._unwritten.used_bytes, 0)
        self._full_disk_bytes = min(int(FULL_DISK_SHARE * written_bytes), self._max_bytes)
        self._full_disk_until = time.monotonic() + FULL_DISK_SECONDS
        self.evict()
        return None

    def _keep_in_memory(self, content: pa.Buffer) -> MemoryCopy:
        copy = MemoryCopy(content)
        if not self._unwritten.reserve(content.size, copy):
            raise ViewResourceError(
                f"{self.folder.path} has no room for the files of one step, and they exceed {MAX_UNWRITTEN_BYTES >> 20} MB",
                hint="free space in worker.view_cache_dir",
            )
        return copy


def _key_of(file: StoredFile) -> str:
    return hashlib.blake2b(f"{file.name} {file.checksum}".encode(), digest_size=16).hexdigest()


def _decoded_key_of(file: StoredFile) -> str:
    return f"{_key_of(file)}-decoded"
