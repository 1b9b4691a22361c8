"""Saved rows equal the compacted topic, and survive delayed writers, damage and copying."""

import random
from dataclasses import replace
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import ViewLayout
from fluvial.base.results.rows import store_rows
from fluvial.errors import StorageUnavailableError
from fluvial.operations.backups.backup import open_backup
from fluvial.operations.backups.checking import FileChecker, LostFile
from fluvial.operations.backups.restore import needs_copy
from fluvial.settings import DEFAULT_CLIENTS, Clients, Settings
from fluvial.stream_apps.checkpoints.view_lists import select_saved
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.views.saved import saving
from fluvial.stream_apps.views.saved.current import CurrentRows, SavedFiles
from fluvial.stream_apps.views.saved.entries import convert_scanned_rows, delete_entries
from fluvial.stream_apps.views.saved.folder import (
    ListReplacedError,
    SavedRows,
    SavedView,
    ViewFolder,
    list_required_views,
)
from fluvial.stream_apps.views.saved.history import RowHistory
from fluvial.stream_apps.views.saved.precedence import Ranks
from fluvial.stream_apps.views.saved.selection import select_saved_views

LAYOUT = ViewLayout("days", (("meter", "BIGINT"), ("day", "DATE")), ("meter",), "day", None, 0)
NOTHING = SavedRows(LAYOUT, 0, "topic")
TODAY = 20_000


def open_marked(path):
    storage = open_backup(DEFAULT_CLIENTS, str(path))
    storage.mark()
    return storage


class ResultTopic:
    """One partition, which forgets its saved records. A change is a meter, a version, and whether it is a deletion."""

    def __init__(self, storage, monkeypatch):
        self.storage = storage
        self.layout = LAYOUT
        self.day = TODAY
        self._entries = []
        self._settings = Settings().with_clients(Clients(wall_clock=lambda: self.day * DAY_MS / 1000))
        monkeypatch.setattr(saving, "read_history", lambda *_: self._read_history())
        monkeypatch.setattr(RowHistory, "read_topic", lambda history, add: self._read(history, add))

    def publish(self, changes):
        meters, versions, deletions = np.array(changes, np.int64).reshape(-1, 3).T.copy()
        values = pa.table({"meter": meters, "day": pa.array([self.day] * len(meters), pa.date32())})
        cells = store_rows(self.layout, values, meters, 0).append_column(VERSION, pa.array(versions))
        entries = convert_scanned_rows(self.layout, cells)
        self._entries.append(delete_entries(self.layout, entries, deletions == 1, self.day * DAY_MS))

    def save(self, changes):
        self.publish(changes)
        assert saving.save_rows(self._settings, self.storage, "days") == ""
        return ViewFolder(self.storage, "days").saved

    def read_rows(self):
        with self._read_history().open_rows() as parts:
            return sorted((row["meter"], row[VERSION]) for part in parts for row in part.to_pylist())

    def save_for_scans(self, changes):
        self.publish(changes)
        saving.save_optional_rows(self._settings, self.storage, "days")
        return ViewFolder(self.storage, "days")

    def scan_rows(self):
        history = self._read_history()
        tail = []
        history.read_topic(tail.append)
        rows = CurrentRows(SavedFiles(SavedView(history.saved, self.storage)), tail[0], history.log.end_offsets)
        parts = rows.scan(["meter", VERSION], lambda: None)
        return sorted(tuple(row.values()) for cells, _ in parts for row in cells.to_pylist())

    def _read_history(self):
        folder = ViewFolder(self.storage, "days")
        log = Log("topic", (0,), (sum(map(len, self._entries)),))
        saved = folder.saved or replace(NOTHING, layout=self.layout)
        return RowHistory(self._settings, folder, saved, log, is_same_log=True, rebuild=None, generation=0, gap="")

    def _read(self, history, add):
        begin, end = history.unsaved_ranges[0]
        add(pa.concat_tables(self._entries)[begin:end])


@pytest.fixture
def storage(tmp_path):
    return open_marked(tmp_path / "storage")


@pytest.fixture
def topic(storage, monkeypatch):
    return ResultTopic(storage, monkeypatch)


@pytest.mark.parametrize("digests", ["distinct", "with equal halves"])
def test_the_highest_version_wins_and_among_equal_ones_the_deletion(topic, monkeypatch, digests):
    if digests != "distinct":
        rank = Ranks.of
        monkeypatch.setattr(Ranks, "of", lambda entries: replace(rank(entries), high=rank(entries).high >> 60))
    monkeypatch.setattr(saving, "MAX_STEP_RECORDS", 70)
    monkeypatch.setattr(saving, "FILE_BYTES", 2_000)
    rng = random.Random(1)
    changes = []
    for count in (200, 20, 3, 3, 60, 1, 8, 2):
        changes += [(rng.randrange(90), (1 << 62) + rng.randrange(5), rng.random() < 0.3) for _ in range(count)]
        newest = {meter: (version, is_deleted) for meter, version, is_deleted in sorted(changes)}
        expected = [(meter, version) for meter, (version, is_deleted) in newest.items() if not is_deleted]
        topic.publish(changes[-count:])
        assert topic.scan_rows() == expected
        topic.save([])
        assert topic.read_rows() == topic.scan_rows() == expected


def test_rows_that_are_saved_for_scans_are_optional_until_a_recovery_needs_them(topic, storage):
    folder = topic.save_for_scans([(1, 0, False)])
    assert list_required_views(storage) == []
    storage.delete(f"{folder.path}/{folder.saved.files[0].name}")
    topic.save_for_scans([(2, 0, False)])
    assert topic.read_rows() == [(1, 0), (2, 0)]
    assert list_required_views(storage) == []
    topic.save([])
    topic.save_for_scans([(3, 0, False)])
    assert list_required_views(storage) == ["days"]


def test_few_changes_leave_the_large_run_alone(topic, storage):
    [large_run] = topic.save([(meter, 0, False) for meter in range(1_000)]).runs
    for meter in range(8):
        saved = topic.save([(meter, 1, False)])
    assert saved.runs[-1] == large_run
    assert len(saved.runs) <= 4
    assert len(read_files(storage)) == len(saved.files)


def test_expired_rows_and_old_tombstones_leave_an_idle_view(topic):
    topic.layout = replace(LAYOUT, retention_ms=8 * DAY_MS)
    topic.save([(1, 0, False), (2, 0, True)])
    topic.day += 3
    assert [file.rows for file in topic.save([]).files] == [1]
    topic.day += 6
    assert topic.save([]).files == []


def write_file(folder, version, content, **fields):
    folder.commit(version, replace(NOTHING, runs=((folder.add_file(version, content, 1),),), **fields))


def read_files(storage):
    """Return those that are left after a sweep."""
    paths = set(storage.list_sizes(storage.views_folder))
    for path in paths - select_saved(storage, paths):
        storage.delete(path)
    return [storage.get(path) for path in storage.list_sizes(storage.root) if path.endswith(".parquet")]


@pytest.mark.parametrize("missed_lists", [1, 2])
def test_a_delayed_worker_leaves_nothing_behind(storage, missed_lists):
    zombie = ViewFolder(storage, "days")
    for version in range(1, missed_lists + 1):
        write_file(ViewFolder(storage, "days"), version, b"current")
    with pytest.raises(ListReplacedError):
        write_file(zombie, 1, b"erased")
    assert read_files(storage) == [b"current"]


def test_a_worker_does_not_overtake_a_rewrite_or_continue_a_dropped_view(storage):
    command = ViewFolder(storage, "days")
    worker = ViewFolder(storage, "days")
    file = command.add_file(command.rewrite_version, b"clean", 1)
    write_file(worker, 1, b"erased")
    assert len(read_files(storage)) == 2
    command.commit(command.rewrite_version, replace(NOTHING, runs=((file,),)))
    assert read_files(storage) == [b"clean"]
    with pytest.raises(ListReplacedError):
        worker.fetch(worker.saved.files[0])
    command.drop()
    with pytest.raises(ListReplacedError):
        write_file(worker, 2, b"dropped")
    assert read_files(storage) == []


def test_a_restore_keeps_newer_rows_unless_they_are_damaged(storage, tmp_path):
    backup = ViewFolder(open_marked(tmp_path / "backup"), "days")
    write_file(backup, 1, b"older", saved_ms=1)
    write_file(ViewFolder(storage, "days"), 2, b"newer", saved_ms=2)
    assert not needs_copy(ViewFolder(storage, "days"), backup.saved, ())

    [path] = tmp_path.glob("storage/views/days/*.json")
    path.write_text(path.read_text().replace('"saved_ms": 2', '"saved_ms": 3'))
    assert list(FileChecker().find_lost_rows(storage)) == [LostFile("days", f"the list {path} is damaged")]
    assert read_files(storage) == [b"newer"]
    assert needs_copy(ViewFolder(storage, "days"), backup.saved, ())
    ViewFolder(storage, "days").copy_from(SavedView(backup.saved, backup.storage))
    assert read_files(storage) == [b"older"]


def test_rows_of_a_former_deployment_only_replace_newer_ones_together_with_their_tables(storage):
    former_rows = replace(NOTHING, saved_ms=1, origin="lost")
    folder = ViewFolder(storage, "days")
    write_file(folder, 1, b"current", saved_ms=2, origin="new")
    assert not needs_copy(folder, former_rows, ())
    assert needs_copy(folder, former_rows, {"days"})


def test_views_without_expiring_events_do_not_depend_on_the_storage(storage, monkeypatch):
    monkeypatch.setattr(storage, "list_folders", mock.Mock(side_effect=StorageUnavailableError("no answer")))
    lasting, expiring = (mock.Mock(tables={"readings": mock.Mock(retention_ms=ms)}) for ms in (0, DAY_MS))
    assert select_saved_views([lasting, expiring], storage) == [expiring]
