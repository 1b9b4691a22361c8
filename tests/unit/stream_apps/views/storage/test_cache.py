"""The disk cache keeps its limit, fetches only what is read, survives restarts and damage, and cleans up."""

import errno
import shutil
import stat
import time
import zlib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from fluvial.errors import LostStateError
from fluvial.stream_apps.checkpoints.snapshots import Immutable, RemoteSegment, StoredFile
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import cache, copies, segments, store
from fluvial.stream_apps.views.storage.cache import DiskCache, ViewResourceError
from fluvial.stream_apps.views.storage.changes import with_sign
from fluvial.stream_apps.views.storage.folder import FOLDER_PREFIX
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.workspace import Workspace

PAGE_ROWS = 400
SCOPES = 20
LARGE = 1 << 30
SMALL = 60_000


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(store, "SEALED_ROWS", PAGE_ROWS)
    monkeypatch.setattr(store, "SEGMENT_BYTES", 40 * PAGE_ROWS)
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)


@pytest.fixture
def decodings(monkeypatch):
    sizes = []
    decompress_rows = cache.decompress_rows
    monkeypatch.setattr(
        cache, "decompress_rows", lambda content: sizes.append(content.size) or decompress_rows(content)
    )
    return sizes


def page_rows(number):
    ids = np.arange(PAGE_ROWS) + number * PAGE_ROWS
    signs = np.ones(PAGE_ROWS, np.int8)
    values = np.random.default_rng(number).random(PAGE_ROWS)
    return pa.table({SCOPE: ids % SCOPES, POSITION: ids, ID: ids, SIGN: signs, "value": values})


def region(first, last):
    return Regions(*np.array([[0], [first], [last]]))


class Process:
    """A store with a cache of its own, and the files that it has uploaded."""

    def __init__(self, parent, limit, *, is_by_time=True):
        workspace = Workspace(parent, LARGE, limit)
        self.cache = workspace.cache
        self.store = store.Store(workspace, page_rows(0).schema, is_by_time=is_by_time)
        self.files = {}

    def fetch(self, file):
        return self.files[file.name]

    def checkpoint(self):
        state = self.store.state()
        for name, part in state.items():
            if isinstance(part, Immutable):
                if part.stored_file is None:
                    path = f"t/{len(self.files)}"
                    content = self.files[path] = part.compress()
                    part.mark_stored(StoredFile(path, zlib.crc32(content), part.size_bytes, len(content), None, self))
                state[name] = RemoteSegment(part.stored_file)
        return state

    def fill(self, pages):
        for number in range(pages):
            self.store.write(page_rows(number))
            state = self.checkpoint()
        return state

    def has_pages(self, pages):
        expected = pa.concat_tables(map(page_rows, range(pages)))
        return pa.concat_tables(self.store.scan()).sort_by(ID) == expected


def list_files(parent):
    return list(parent.glob("*/*.*"))


def test_limit_evicts_and_dropped_segments_leave_no_file(tmp_path):
    process = Process(tmp_path, SMALL)
    process.fill(20)
    assert process.has_pages(20)
    assert process.cache.misses
    assert sum(path.stat().st_size for path in list_files(tmp_path)) == process.cache.used_bytes <= SMALL
    process.store.cut_out(lambda rows: np.ones(len(rows), np.bool_))
    assert not list_files(tmp_path)
    del process
    assert not list(tmp_path.iterdir())


def test_files_without_an_upload_stay_beyond_the_limit(tmp_path):
    process = Process(tmp_path, 1)
    process.store.write(page_rows(0))
    assert process.has_pages(1)
    process.checkpoint()
    assert not list_files(tmp_path)


def test_takeover_fetches_only_what_it_reads(tmp_path):
    successor = Process(tmp_path, LARGE)
    successor.store.restore(Process(tmp_path, LARGE).fill(10))
    successor.checkpoint()
    assert (successor.cache.misses, successor.store.count_rows()) == (0, 10 * PAGE_ROWS)
    assert successor.store.read(region(PAGE_ROWS, PAGE_ROWS))[ID].to_pylist() == [PAGE_ROWS]
    assert successor.cache.misses == 1
    successor.store.shorten(region(-LAST, LAST), 1, -1)  # as `lag` does
    assert successor.cache.misses == 2


def test_single_recent_neighbour_spares_the_history(tmp_path):
    successor = Process(tmp_path, LARGE)
    successor.store.restore(Process(tmp_path, LARGE).fill(2))
    successor.store.write(page_rows(2)[:1])
    assert successor.store.read(successor.store.shorten(region(-LAST, LAST), 1, -1)) == page_rows(2)[:1]
    assert not successor.cache.misses


@pytest.mark.parametrize("is_killed", [False, True])
def test_restart_keeps_the_files_of_the_state_and_no_others(tmp_path, is_killed):
    first = Process(tmp_path, LARGE)
    first.cache.folder.make_persistent()
    state = first.fill(3)
    first.store.write(page_rows(3))
    first.checkpoint()
    if is_killed:
        shutil.copytree(first.cache.folder.path, tmp_path / f"{FOLDER_PREFIX}killed")
    else:
        first.cache.save()
    first.store = None
    successors = [Process(tmp_path, LARGE) for _ in range(2)]
    for successor in successors:
        successor.cache.folder.make_persistent()
    for successor in successors:
        successor.store.restore(state)
        folder = successor.cache.folder
        folder.release_leftovers()
        folder.remove_abandoned(folder.list_abandoned())
    assert len(list_files(tmp_path)) == 2 * 3
    assert all(successor.has_pages(3) and not successor.cache.misses for successor in successors)
    assert {stat.S_IMODE(folder.stat().st_mode) for folder in tmp_path.iterdir()} == {0o700}


def test_restart_does_not_fetch_a_run_that_was_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 20 * PAGE_ROWS)
    first = Process(tmp_path, LARGE)
    first.cache.folder.make_persistent()
    state = first.fill(1)
    assert first.store.segments[0].is_in_memory
    first.cache.save()
    successor = Process(tmp_path, LARGE)
    successor.cache.folder.make_persistent()
    successor.store.restore(state)
    assert successor.has_pages(1)
    assert not successor.cache.misses


def overwrite(path):
    before = path.stat()
    while path.stat().st_mtime_ns == before.st_mtime_ns:
        path.write_bytes(bytes(before.st_size))


DAMAGES = {
    "deleted": lambda path: shutil.rmtree(path.parent, ignore_errors=True),
    "truncated": lambda path: path.write_bytes(b"cut"),
    "overwritten": overwrite,
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_copies_are_fetched_again_or_reported(tmp_path, damage):
    process = Process(tmp_path, LARGE)
    process.fill(1)
    process.store.write(page_rows(1))
    for path in list_files(tmp_path):
        DAMAGES[damage](path)
    for _ in range(2):
        assert process.store.read(region(0, 0)) == page_rows(0)[:1]
    assert process.cache.misses == 1
    with pytest.raises(LostStateError, match="before its upload"):
        process.checkpoint()


@pytest.mark.parametrize("disk_bytes", [0, 40_000])
def test_full_disk_acts_like_the_limit(tmp_path, monkeypatch, disk_bytes):
    write_bytes = Path.write_bytes

    def write_if_room(path, content):
        write_bytes(path, content)
        if sum(file.stat().st_size for file in list_files(tmp_path)) > disk_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_bytes", write_if_room)
    process = Process(tmp_path, LARGE)
    process.fill(6)
    assert process.has_pages(6)
    assert sum(path.stat().st_size for path in list_files(tmp_path)) == process.cache.used_bytes <= disk_bytes


def test_purge_of_more_runs_than_the_cache_holds_decodes_each_a_few_times(tmp_path, decodings):
    process = Process(tmp_path, 400_000)
    process.fill(40)
    process.store.write(with_sign(page_rows(39), -1))
    process.store.purge()
    assert len(decodings) < 4 * 40
    assert process.has_pages(39)


def test_pages_of_lookups_stay_decoded_through_pauses_and_scans_until_erased(tmp_path, monkeypatch, decodings):
    monkeypatch.setattr(cache, "MAX_RECENT_BYTES", 0)
    process = Process(tmp_path, LARGE)
    process.fill(5)
    process.store.read(region(-LAST, LAST))
    monkeypatch.setattr(cache, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 86_400))
    process.cache.evict()
    assert process.has_pages(5)
    process.store.read(region(-LAST, LAST))
    assert len(decodings) == 5
    process.store.cut_out(lambda rows: np.ones(len(rows), np.bool_))
    assert not list_files(tmp_path)


@pytest.mark.parametrize("is_killed", [False, True])
def test_restart_decodes_only_the_damaged_pages_of_lookups_again(tmp_path, decodings, is_killed):
    state = Process(None, LARGE).fill(3)
    first = Process(tmp_path, LARGE)
    first.cache.folder.make_persistent()
    first.store.restore(state)
    expected = first.store.read(region(-LAST, LAST))
    if is_killed:
        shutil.copytree(first.cache.folder.path, tmp_path / f"{FOLDER_PREFIX}killed")
    else:
        first.cache.save()
    first.store = None
    overwrite(next(tmp_path.glob("*/*-decoded")))
    decodings.clear()

    successor = Process(tmp_path, LARGE)
    successor.cache.folder.make_persistent()
    successor.store.restore(state)
    assert successor.store.read(region(-LAST, LAST)) == expected
    assert (len(decodings), successor.cache.misses) == (1, 0)


def test_only_the_folders_of_dead_processes_are_removed(tmp_path):
    running = DiskCache(tmp_path, LARGE)
    # A copy has the same files, but nobody holds its lock.
    shutil.copytree(running.folder.path, tmp_path / f"{FOLDER_PREFIX}killed")
    foreign = tmp_path / f"{FOLDER_PREFIX}notes"
    foreign.mkdir()
    started = DiskCache(tmp_path, 1)
    assert set(tmp_path.iterdir()) == {running.folder.path, started.folder.path, foreign}


@pytest.mark.parametrize("name", ["missing", "file"])
def test_unusable_directory_is_refused(tmp_path, name):
    (tmp_path / "file").touch()
    with pytest.raises(ViewResourceError, match=f"cannot keep the rows of views in .*{name}"):
        DiskCache(tmp_path / name, 1)


def test_writes_compress_nothing_that_was_compressed_ahead(tmp_path):
    process = Process(tmp_path, 10 * SMALL)
    for number in range(30):
        compressed_bytes = process.cache.unsent.added_bytes
        process.store.write(page_rows(number))
        assert process.cache.unsent.added_bytes == compressed_bytes
        while process.cache.compress_ahead():
            pass
    assert 20 < len(process.cache.unsent.copies) < 30
    assert sum(map(len, process.store.scan())) == 30 * PAGE_ROWS


def test_cold_pages_get_no_decoded_files_and_little_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "MAX_COLD_BYTES", 100 * PAGE_ROWS)
    process = Process(tmp_path, LARGE)
    process.store._policy = store.MergePolicy(is_only_scanned=True)
    for number in range(5):
        process.store.write(page_rows(number))
    assert len(process.cache.unsent.copies) == 3
    assert process.store.read(region(0, 0))[ID].to_pylist() == [0]
    while process.cache.can_compress_ahead:
        assert process.cache.compress_ahead()
    assert len(list_files(tmp_path)) == len(process.cache.unsent.copies) == 5
    assert process.has_pages(5)


@pytest.mark.parametrize("limit", [SMALL, LARGE])
def test_runs_that_will_be_merged_are_only_compressed_for_room(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(cache, "MAX_RECENT_BYTES", 0)
    process = Process(tmp_path, limit, is_by_time=False)
    for number in range(10):
        process.store.write(page_rows(number))
        assert not process.cache.compress_ahead()
    assert process.has_pages(10)
    assert bool(process.cache.unsent.added_bytes) == (limit == SMALL)


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_written_pages_stay_decoded_until_the_machine_restarts(tmp_path, monkeypatch, decodings, has_rebooted):
    monkeypatch.setattr(copies, "read_boot_id", lambda: "first")
    first = Process(tmp_path, LARGE, is_by_time=False)
    first.cache.folder.make_persistent()
    state = first.fill(3)
    first.cache.save()
    monkeypatch.setattr(copies, "read_boot_id", lambda: "second" if has_rebooted else "first")
    successor = Process(tmp_path, LARGE, is_by_time=False)
    successor.cache.folder.make_persistent()
    successor.store.restore(state)
    assert successor.has_pages(3)
    assert (bool(decodings), successor.cache.misses) == (has_rebooted, 0)
