"""Writes a view's saved rows: its result topic, compacted into Parquet files. Functions block, and raise `FluvialError`.

A "list" names the files, in runs that each have a row at most once. A history (`RowHistory`) has a gap if records between the
saved rows and the tail are lost. "Optional" rows only speed up scans; "required" ones are needed for recovery.

New records become a run. It is merged with the runs before it until each is more than twice as large as the next, so a row is
written a logarithmic number of times.
"""

import threading
from collections.abc import Iterable, Iterator
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import ROW_ID
from fluvial.base.results.rows import find_expired
from fluvial.errors import LostFileError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.saved.entries import DELETED_MS, KEY_DIGEST, RESULT_OFFSET
from fluvial.stream_apps.views.saved.folder import Run, SavedRows, ViewFolder, retry_if_replaced
from fluvial.stream_apps.views.saved.history import RowHistory, read_history
from fluvial.stream_apps.views.saved.merging import open_merge

# The size of a file's entries in memory.
FILE_BYTES = 16 << 20
# A longer backlog takes several steps, each of which is kept.
MAX_STEP_RECORDS = 2_000_000
# Tombstones are kept for so long, because a delayed worker may publish a row again after its deletion.
TOMBSTONE_MS = DAY_MS
# A dictionary only costs time and space for these columns.
_ENCODINGS = {KEY_DIGEST: "PLAIN", ROW_ID: "PLAIN"} | dict.fromkeys((VERSION, RESULT_OFFSET), "DELTA_BINARY_PACKED")


def save_rows(settings: Settings, storage: FileStorage, view: str, stop: threading.Event | None = None) -> str:
    """Bring the saved rows of a view up to date. If only `fluvial apply` can, return why.

    During a rebuild, they stay as they are.
    """

    def save() -> str:
        while (history := read_history(settings, storage, view)) is not None and history.is_settled:
            assert history.folder is not None
            history.folder.require_rows()
            if history.gap:
                return history.gap
            step = _limit_step(history)
            _extend(step, stop)
            if step.log == history.log:
                break
        return ""

    storage.require_marker()
    return retry_if_replaced(save)


def save_optional_rows(
    settings: Settings, storage: FileStorage, view: str, stop: threading.Event | None = None
) -> None:
    """Bring a view's saved rows up to date for scans. Optional rows that cannot be continued are discarded.

    The first rows that this saves in a folder are marked as optional.
    """

    def save() -> None:
        while (history := read_history(settings, storage, view)) is not None and history.is_settled:
            folder = history.folder
            assert folder is not None
            folder.is_optional |= not folder.version
            may_discard = folder.is_optional and folder.saved is not None
            if history.gap:
                if may_discard:
                    folder.discard()
                return
            step = _limit_step(history)
            try:
                _extend(step, stop)
            except LostFileError:
                if not may_discard:
                    raise
                folder.discard()
                continue
            if step.log == history.log:
                return

    storage.require_marker()
    retry_if_replaced(save)


def compact_rows(settings: Settings, storage: FileStorage, view: str) -> None:
    """Keep only the current rows of a view in its files, if its result topic continues these."""
    history = read_history(settings, storage, view)
    if history is None or history.folder is None or history.gap or not history.is_settled:
        return
    with open_merge(settings) as merge:
        history.read_entries(merge.add)
        replace_rows(history.folder, advance_to_end(history), merge.read_newest(), settings.clients.now_ms())


def replace_rows(folder: ViewFolder, saved: SavedRows, parts: Iterable[pa.Table], now_ms: int) -> None:
    """Make some entries the only content of a folder. They have each row once, as of the offsets of ``saved``."""
    folder.storage.require_marker()
    _commit(folder, folder.rewrite_version, replace(saved, runs=()), parts, now_ms)
    folder.delete_unfinished()


def advance_to_end(history: RowHistory) -> SavedRows:
    """Return the list for files that have all of a history without a gap."""
    assert history.folder is not None
    origin = history.folder.storage.root
    return replace(
        history.saved, next_offsets=history.log.end_offsets, saved_ms=history.settings.clients.now_ms(), origin=origin
    )


def _limit_step(history: RowHistory) -> RowHistory:
    remaining_records = MAX_STEP_RECORDS
    ends = []
    for begin, end in history.unsaved_ranges.values():
        ends.append(min(end, begin + remaining_records))
        remaining_records -= ends[-1] - begin
    return replace(history, log=replace(history.log, end_offsets=tuple(ends)))


def _extend(history: RowHistory, stop: threading.Event | None) -> None:
    folder = history.folder
    assert folder is not None
    saved = advance_to_end(history)
    is_expiry_due = saved.is_expiry_due(saved.saved_ms)
    if history.saved == folder.saved and history.saved.next_offsets == saved.next_offsets and not is_expiry_due:
        return
    if sum(end - begin for begin, end in history.unsaved_ranges.values()) >= MAX_STEP_RECORDS:
        saved = replace(saved, saved_ms=history.saved.saved_ms)  # it has not reached the present
    with open_merge(history.settings, stop) as merge:
        history.read_topic(merge.add)
        runs = list(saved.runs)
        row_count = merge.count_newest() if runs else 0
        while runs and (is_expiry_due or _count_rows(runs[0]) <= 2 * row_count):
            row_count += _count_rows(runs[0])
            for entries in history.read_files(runs.pop(0)):
                merge.add(entries)
        _commit(
            folder,
            folder.version + 1,
            replace(saved, runs=tuple(runs)),
            merge.read_newest(),
            history.settings.clients.now_ms(),
        )


def _commit(folder: ViewFolder, version: int, saved: SavedRows, parts: Iterable[pa.Table], now_ms: int) -> None:
    """Write entries as a run in front of those of ``saved``."""
    parts = (part.filter(~find_expired(saved.layout, part, now_ms)) for part in parts)
    if not saved.runs:  # no older entry is left for a tombstone to hide
        parts = (part.filter(part[DELETED_MS].fill_null(now_ms).to_numpy() > now_ms - TOMBSTONE_MS) for part in parts)
        saved = replace(saved, merged_ms=now_ms)
    run = tuple(folder.add_file(version, _compress(entries), len(entries)) for entries in _gather_files(parts))
    folder.commit(version, replace(saved, runs=(run, *saved.runs) if run else saved.runs))


def _gather_files(parts: Iterable[pa.Table]) -> Iterator[pa.Table]:
    waiting_parts: list[pa.Table] = []
    waiting_bytes = 0
    for part in filter(len, parts):
        if waiting_parts and waiting_bytes + part.nbytes > FILE_BYTES:
            yield pa.concat_tables(waiting_parts)
            waiting_parts = []
            waiting_bytes = 0
        waiting_parts.append(part)
        waiting_bytes += part.nbytes
    if waiting_parts:
        yield pa.concat_tables(waiting_parts)


def _compress(entries: pa.Table) -> bytes:
    buffer = pa.BufferOutputStream()
    # The entries of a file have no order, so nobody could use statistics.
    pq.write_table(
        entries,
        buffer,
        compression="zstd",
        use_dictionary=[name for name in entries.schema.names if name not in _ENCODINGS],
        column_encoding=_ENCODINGS,
        write_statistics=False,
    )
    return bytes(buffer.getvalue())


def _count_rows(run: Run) -> int:
    return sum(file.rows for file in run)
