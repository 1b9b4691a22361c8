"""Snapshots are read as they were written, also from a copy of their folder, and never if they are damaged or newer."""

import gzip
import shutil
from dataclasses import replace

import numpy as np
import pytest

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.snapshots.folder import SnapshotFolder, format_id
from fluvial.deployment.snapshots.model import SavedCheckpoint, Snapshot, SnapshotSummary, SnapshotTable
from fluvial.errors import LostFileError, StorageError, UnknownFormatError
from fluvial.operations.backups.backup import open_backup
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.checkpoints.groups import StoredGroup
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.log.bounds import Log

TAKEN_MS = 20_000 * DAY_MS
ID = format_id(TAKEN_MS / 1_000)
SUMMARY = SnapshotSummary(ID, "daily", TAKEN_MS, None, 5, {"orders": SnapshotTable(2, {"id": "BIGINT"}, 3 * DAY_MS)})
LOGS = {"shuffle": Log("id", (0,), (9,))}


@pytest.fixture
def folder(tmp_path):
    folder = SnapshotFolder(open_backup(DEFAULT_CLIENTS, str(tmp_path / "first")))
    single, grouped = (StoredFile(f"first/state/partition=0/{name}", 1, 2, 3, None, folder.storage) for name in "ab")
    arrays = {"numbers": np.arange(3), "file": single, "group": StoredGroup.encode("g", [grouped], b"details")}
    checkpoint = SavedCheckpoint("shuffle", 0, "checkpoint", {"components": {"view": {"arrays": arrays}}})
    folder.begin(Snapshot(SUMMARY, DeploymentRecord(revision=4), {"a.sql": "\udcff"}, {}, LOGS, [checkpoint]), "first")
    folder.finish(SUMMARY)
    return folder


@pytest.mark.usefixtures("folder")
def test_copy_of_the_folder_names_its_own_files(tmp_path):
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    snapshot = SnapshotFolder(open_backup(DEFAULT_CLIENTS, str(tmp_path / "copy"))).read(ID)
    assert replace(snapshot, checkpoints=()) == Snapshot(
        SUMMARY, DeploymentRecord(revision=4), {"a.sql": "\udcff"}, {}, LOGS, ()
    )
    assert snapshot.files.keys() == {"copy/state/partition=0/a", "copy/state/partition=0/b"}
    arrays = snapshot.checkpoints[0].state["components"]["view"]["arrays"]
    assert arrays["numbers"].tolist() == [0, 1, 2]
    assert arrays["group"].details == b"details"


@pytest.mark.parametrize("part", ["summary", "state"])
def test_damaged_and_newer_snapshots_are_refused(folder, tmp_path, part):
    path = tmp_path / f"first/snapshots/{ID}.{part}.gz"
    content = path.read_bytes()
    for damaged in (b"", content[:-9], content[:50] + bytes([content[50] ^ 1]) + content[51:]):
        path.write_bytes(damaged)
        with pytest.raises(LostFileError, match="is damaged"):
            folder.read(ID)
    path.write_bytes(gzip.compress(b'{"format": 99}'))
    with pytest.raises(UnknownFormatError):
        folder.read(ID)


@pytest.mark.parametrize(("snapshot_days", "lifetime_days"), [(7, 3), (2, 2)])
def test_snapshot_outlives_neither_the_setting_nor_a_retention(folder, snapshot_days, lifetime_days):
    expiry_ms = TAKEN_MS + lifetime_days * DAY_MS
    assert folder.list_expired(expiry_ms - 1, snapshot_days) == set()
    assert folder.list_expired(expiry_ms, snapshot_days) == {ID}


def test_last_snapshot_before_an_outage_is_needed_until_a_whole_one_follows(folder):
    def take_after(days, tail_gap):
        taken_ms = TAKEN_MS + int(days * DAY_MS)
        summary = replace(SUMMARY, id=format_id(taken_ms / 1_000), taken_ms=taken_ms, tail_gap=tail_gap)
        folder.begin(Snapshot(summary, DeploymentRecord(), {}, {}, LOGS, []), "first")
        folder.finish(summary)

    take_after(0, "")
    take_after(2, "shuffle did not have the records after its checkpoints")
    assert [folder.list_last_before_outage(TAKEN_MS + days * DAY_MS) for days in (0, 2, 3)] == [set(), {ID}, set()]
    take_after(2.1, "")
    assert folder.list_last_before_outage(TAKEN_MS + int(2.2 * DAY_MS)) == set()


def test_unfinished_snapshot_keeps_its_files_for_a_day_or_until_an_erasure(folder, tmp_path):
    (tmp_path / f"first/snapshots/{ID}.summary.gz").unlink()
    with pytest.raises(StorageError, match="has no snapshot"):
        folder.read(ID)
    assert len(folder.read_files(ID)) == 2
    assert folder.list_expired(TAKEN_MS + 1, 7) == set()
    assert folder.list_expired(TAKEN_MS + DAY_MS + 1, 7) == folder.list_before_erasure(TAKEN_MS + 1) == {ID}
