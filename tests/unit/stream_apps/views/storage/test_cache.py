"""The disk cache of views keeps its limits, cleans up, and explains what goes wrong."""

import errno
import shutil
from pathlib import Path

import pyarrow as pa
import pytest

from fluvial.stream_apps.views.storage.cache import FOLDER_PREFIX, DiskCache, ViewResourceError
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.workspace import Workspace

MEGABYTE = pa.py_buffer(bytes(1 << 20))


def test_only_the_folders_of_dead_processes_are_removed(tmp_path):
    running = DiskCache(tmp_path, 1 << 20)
    running.write_file(MEGABYTE)
    # A copy has the same files, but nobody holds its lock.
    shutil.copytree(running.folder, tmp_path / f"{FOLDER_PREFIX}killed")
    foreign = tmp_path / f"{FOLDER_PREFIX}notes"
    foreign.mkdir()
    started = DiskCache(tmp_path, 1)
    assert set(tmp_path.iterdir()) == {running.folder, started.folder, foreign}


@pytest.mark.parametrize("name", ["missing", "file"])
def test_unusable_directory_is_refused(tmp_path, name):
    (tmp_path / "file").touch()
    with pytest.raises(ViewResourceError, match=f"cannot keep the rows of views in .*{name}"):
        DiskCache(tmp_path / name, 1)


def test_segments_count_against_the_limits_until_they_are_dropped(tmp_path):
    workspace = Workspace(tmp_path, 16 << 20, 1 << 20)
    segment = Segment(workspace, MEGABYTE)
    with pytest.raises(ViewResourceError, match="views need more than 1 MB"):
        Segment(workspace, MEGABYTE)
    del segment
    small = [Segment(workspace, MEGABYTE[: 64 << 10]) for _ in range(20)]
    assert len(list(tmp_path.glob("*/*.arrow"))) == len(small) - 16


def test_full_disk_is_reported_and_leaves_no_file(tmp_path, monkeypatch):
    def write_a_part(path, content):
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    cache = DiskCache(tmp_path, 1 << 20)
    monkeypatch.setattr(Path, "write_bytes", write_a_part)
    with pytest.raises(ViewResourceError, match="No space left on device"):
        cache.write_file(MEGABYTE)
    assert (cache.budget.used_bytes, list(cache.folder.glob("*.arrow"))) == (0, [])


def test_truncated_and_deleted_files_are_reported(tmp_path):
    cache = DiskCache(tmp_path, 2 << 20)
    path = cache.write_file(MEGABYTE)
    path.write_bytes(b"cut")
    with pytest.raises(ViewResourceError, match="it has 3 bytes instead of"):
        cache.map_file(path, MEGABYTE.size)
    shutil.rmtree(cache.folder)
    with pytest.raises(ViewResourceError, match="it was deleted"):
        cache.map_file(path, MEGABYTE.size)
    with pytest.raises(ViewResourceError, match="it was deleted"):
        cache.write_file(MEGABYTE)
