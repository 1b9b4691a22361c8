"""Provides the current rows of a view without Cassandra, for large scans and searches for keys.

The rows come from the view's saved rows, and from their tail, which is kept in memory. A `RowHistory` describes the files and the
result topic at one moment.

`ViewReader` extends the tail at each read, saves it to files when it gets too long, and tells its caller when Cassandra is
cheaper or the only choice. Saved rows are "optional" if no recovery depends on them, so readers may write and discard them.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

import pyarrow as pa

from fluvial.base.results.layout import ViewLayout
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.erased import ERASED_TOPIC
from fluvial.base.transport.offsets import PartitionId
from fluvial.errors import FluvialError, StorageError, TransportError
from fluvial.serving.sql.sandbox import POLL_SECONDS
from fluvial.serving.sql.views.key_index import KeyIndex
from fluvial.serving.sql.views.tables import IDLE_SECONDS
from fluvial.serving.sql.views.workloads import ScanSize
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints, open_storage
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.saved.current import CurrentRows, SavedFiles
from fluvial.stream_apps.views.saved.entries import describe_entries
from fluvial.stream_apps.views.saved.folder import SavedRows, SavedView, ViewFolder
from fluvial.stream_apps.views.saved.history import RowHistory, read_history
from fluvial.stream_apps.views.saved.saving import save_optional_rows
from fluvial.stream_apps.views.saved.turns import take_turn

log = logging.getLogger(__name__)

# A longer tail is saved first, so that it needs no memory, and no other process reads it again.
MAX_TAIL_RECORDS = 100_000
MAX_TAIL_BYTES = 64 << 20
# The limit for all runs but the oldest. A scan keeps data on each of their entries in memory, to find the replaced rows.
MAX_NEWER_ENTRIES = 5_000_000
# Cassandra can answer instead, so a read waits only briefly for Kafka and the storage, and avoids them for a while after a
# failure.
ANSWER_SECONDS = 10.0
RETRY_SECONDS = 30.0
CLOSE_SECONDS = 5.0

Check = Callable[[], None]


class _LongTailError(Exception):
    """The tail does not fit in memory."""


@dataclass(frozen=True, slots=True)
class _Known:
    """The rows of the last read, and the end offsets that the topic of erased records had before it.

    If these offsets have changed since, there has been an erasure, and the rows must not be reused.
    """

    rows: CurrentRows
    erased_ends: Mapping[PartitionId, int]


class ViewReader:
    """Reads the current rows of one view. Thread-safe and blocking.

    It keeps the rows between calls, so a later read only fetches the new records. A background thread reads the tail, and goes on
    if its caller stops waiting, so that the next caller profits. That is common: each keystroke of a user cancels a search.

    Attributes:
        key_index: the index of the keys in the saved files.
    """

    def __init__(self, settings: Settings, view: str) -> None:
        self.settings = settings
        self.key_index = KeyIndex(settings)
        self._view = view
        self._lock = threading.Lock()
        self._known: _Known | None = None
        self._update: Future[CurrentRows | None] | None = None
        self._stop = threading.Event()
        self._retry_at = -math.inf
        self._idle_timer = threading.Timer(IDLE_SECONDS, self.close)

    @property
    def entry_count(self) -> int:
        """The number of entries that the last read found; 0 if no rows are kept."""
        known = self._known
        return known.rows.entry_count if known else 0

    def read(self, layout: ViewLayout, workload: ScanSize, check: Check) -> CurrentRows | None:
        """Return the rows with all records that were acknowledged before the call.

        Return None if they are not available in this layout, or if the ``workload`` costs less in Cassandra.
        ``check`` can end the call with an exception.
        """
        with self._take_turn(check):
            if self._update is not None:
                _wait_for(self._update, check)
                self._update = None
            if time.monotonic() < self._retry_at:
                return None
            answer = _start(self._read_history)
            _wait_for(answer, check, ANSWER_SECONDS)
            if not answer.done():
                self.note_failure(TransportError("Kafka or the storage does not answer", hint="see `fluvial status`"))
                return None
            history = None
            with self._noting_failures():
                history, erased_ends = answer.result()
                if history is not None and history.gap and history.is_settled:
                    raise StorageError(history.gap, hint="run `fluvial apply`, which saves them from Cassandra")
            if history is None or not _is_usable(history, layout):
                self._forget_rows()
                return None
            if self._known is not None and self._known.erased_ends != erased_ends:
                self._forget_rows()
            if not self._is_cheaper(history, erased_ends, workload):
                return None
            self._update = _start(lambda: self._catch_up(history, erased_ends))
            _wait_for(self._update, check)
            return self._update.result()

    def note_failure(self, error: FluvialError) -> None:
        """Log an error, and let `read` return None for a while, so that callers read Cassandra."""
        log.warning("reading %s from Cassandra, which takes longer than its saved rows: %s", self._view, error)
        self._retry_at = time.monotonic() + RETRY_SECONDS

    def discard_files(self, rows: CurrentRows) -> None:
        """Discard the saved rows after one of their files was lost, if they are optional. They can then be saved anew."""
        with suppress(FluvialError):
            folder = ViewFolder(self._open_storage(), self._view)
            if folder.is_optional and folder.saved == rows.files.saved:
                folder.discard()

    def close(self) -> None:
        """Forget all rows, unless a caller is waiting for them. The next read begins again."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            self._idle_timer.cancel()
            self._stop.set()
            if self._update is not None and wait([self._update], CLOSE_SECONDS).done:
                self._update = None
            self._stop = threading.Event()
            self._forget_rows()
        finally:
            self._lock.release()

    def _forget_rows(self) -> None:
        self._known = None
        self.key_index = KeyIndex(self.settings)

    @contextmanager
    def _take_turn(self, check: Check) -> Iterator[None]:
        with take_turn(self._lock, check):
            try:
                yield
            finally:
                # Only a read notices an erasure, so an idle reader must forget its rows.
                self._idle_timer.cancel()
                self._idle_timer = threading.Timer(IDLE_SECONDS, self.close)
                self._idle_timer.daemon = True
                self._idle_timer.start()

    @contextmanager
    def _noting_failures(self) -> Iterator[None]:
        stop = self._stop
        try:
            yield
        except FluvialError as error:
            if not stop.is_set():
                self.note_failure(error)

    def _open_storage(self) -> FileStorage:
        storage = open_storage(self.settings, KafkaAdmin.connect(self.settings.kafka))
        assert storage is not None
        return storage

    def _read_erased_ends(self) -> Mapping[PartitionId, int]:
        admin = KafkaAdmin.connect(self.settings.kafka)
        return admin.end_offsets(partitions_of(admin.find_partition_counts([self.settings.kafka.topic(ERASED_TOPIC)])))

    def _read_history(self) -> tuple[RowHistory | None, Mapping[PartitionId, int]]:
        erased_ends = self._read_erased_ends()
        storage = self._open_storage()
        # Without the check of its marker file, a storage that is not mounted would look like one in which nothing is saved yet.
        storage.require_marker()
        return read_history(self.settings, storage, self._view), erased_ends

    def _find_start(self, history: RowHistory, erased_ends: Mapping[PartitionId, int]) -> CurrentRows:
        """Return the rows to which new records are added: those of the last read if still valid, or else the saved files."""
        assert history.folder is not None
        saved = history.saved
        known = self._known
        if known is not None and known.erased_ends == erased_ends and known.rows.files.saved == saved:
            is_continued = replace(saved, next_offsets=known.rows.end_offsets).is_continued_by(history.log)
            if is_continued:
                return known.rows
        files = SavedFiles(SavedView(saved, history.folder.storage))
        return CurrentRows(files, describe_entries(saved.layout).empty_table(), saved.next_offsets)

    def _is_cheaper(self, history: RowHistory, erased_ends: Mapping[PartitionId, int], workload: ScanSize) -> bool:
        start = self._find_start(history, erased_ends)
        records = sum(history.log.end_offsets) - sum(start.end_offsets)
        # A tail is only read once, so a short one is always worth it.
        is_tail_cheap = records <= MAX_TAIL_RECORDS or workload.justifies_records(records)
        return is_tail_cheap and workload.justifies_entries(start.entry_count)

    def _catch_up(self, history: RowHistory, erased_ends: Mapping[PartitionId, int]) -> CurrentRows | None:
        stop = self._stop
        rows = None
        with self._noting_failures(), suppress(_LongTailError):
            try:
                rows = self._add_tail(self._find_start(history, erased_ends), history, erased_ends)
            except _LongTailError:
                self._known = None
                rows = self._save_tail(history, stop)
        if stop.is_set():
            return None
        self._known = None if rows is None else _Known(rows, erased_ends)
        return rows

    def _save_tail(self, history: RowHistory, stop: threading.Event) -> CurrentRows | None:
        """Save the tail to files, and return the rows of the files; None if they lack records that the caller must see."""
        assert history.folder is not None
        history.folder.storage.probe()  # a reader without the right to write must not read the whole tail in vain
        if history.folder.version and not history.folder.is_optional:
            open_checkpoints(self.settings).refuse_outdated_storage()
        save_optional_rows(self.settings, history.folder.storage, self._view, stop)
        later, erased_ends = self._read_history()
        if later is None or not _is_usable(later, history.saved.layout):
            return None
        # The files should have all that the caller must see. Under heavy traffic, the next tail would be too long again.
        has_all = replace(history.saved, next_offsets=history.log.end_offsets).is_continued_by(
            replace(later.log, end_offsets=later.saved.next_offsets)
        )
        return self._find_start(later, erased_ends) if has_all and later.generation == history.generation else None

    def _add_tail(
        self, start: CurrentRows, history: RowHistory, erased_ends: Mapping[PartitionId, int]
    ) -> CurrentRows | None:
        """Return ``start`` with the later records of the topic; None if there was an erasure meanwhile."""
        ends = history.log.end_offsets
        if ends == start.end_offsets:
            return start
        if sum(ends) - sum(history.saved.next_offsets) > MAX_TAIL_RECORDS:
            raise _LongTailError
        parts = [start.tail]
        size_bytes = start.tail.nbytes

        def add(entries: pa.Table) -> None:
            nonlocal size_bytes
            size_bytes += entries.nbytes
            if size_bytes > MAX_TAIL_BYTES:
                raise _LongTailError
            parts.append(entries)

        replace(history, saved=replace(history.saved, next_offsets=start.end_offsets)).read_topic(add)
        # An erasure also hides records that newer ones have replaced. The newer ones may lie beyond `ends`, so rows could be
        # missing.
        if self._read_erased_ends() != erased_ends:
            return None
        return CurrentRows(start.files, pa.concat_tables(parts).combine_chunks(), ends)


def _is_usable(history: RowHistory, layout: ViewLayout) -> bool:
    """Return whether the saved rows and the topic give the same rows as Cassandra, in this layout, and fit in memory.

    During a rebuild they do not: Cassandra then has rows of two generations, or only those of the previous one.
    """
    if history.gap or not history.is_settled:
        return False
    saved = history.saved
    return (saved.layout, saved.generation) == (layout, history.generation) and _fits_in_memory(saved)


def _fits_in_memory(saved: SavedRows) -> bool:
    return sum(file.rows for run in saved.runs[:-1] for file in run) <= MAX_NEWER_ENTRIES


def _start[T](work: Callable[[], T]) -> Future[T]:
    """Do some work in a thread for which the process does not wait at its end."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 — the caller gets it
            future.set_exception(error)

    threading.Thread(target=run, name="fluvial-view", daemon=True).start()
    return future


def _wait_for[T](future: Future[T], check: Check, seconds: float = math.inf) -> None:
    deadline = time.monotonic() + seconds
    while not wait([future], POLL_SECONDS).done and time.monotonic() < deadline:
        check()
