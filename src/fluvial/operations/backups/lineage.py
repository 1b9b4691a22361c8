"""Records which deployments were restored from one another, so that they can share one backup folder.

A deployment on a new Kafka has a new folder. Its "lineage" names the folders of the deployments that it continues.

A restore records it when it has finished, and each backup gets a copy. So a backup accepts the successor of its deployment, but
no empty or half restored one. All functions block, and raise `StorageError`.
"""

import json
import logging
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise

from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.upgrade.backups import read_legacy_source
from fluvial.stream_apps.checkpoints.storage import FileStorage

log = logging.getLogger(__name__)

# This file has the folder of the first deployment that a backup is of.
SOURCE_FILE = "_snapshots-of"
# Each of its files has a whole lineage, and is named after its length. None is replaced, because a store may refuse that.
_FOLDER = "_lineage"


@dataclass(frozen=True, slots=True)
class LineageEntry:
    """The deployment with this `FileStorage.root` has all that its predecessor had stored until ``since_ms``."""

    root: str
    since_ms: int = 0


def read_lineage(storage: FileStorage) -> list[LineageEntry]:
    """Return the lineage of a deployment's folder or of a backup. Its last entry is the deployment that writes there."""
    folder = f"{storage.root}/{_FOLDER}"
    names = [path.rpartition("/")[2] for path in storage.list_sizes(folder)]
    if length := max((int(name) for name in names if name.isdecimal()), default=0):
        path = f"{folder}/{length}"
        try:
            return [LineageEntry(one["root"], one["since_ms"]) for one in json.loads(storage.get(path) or b"")]
        except ValueError, KeyError, TypeError:  # a restore must go on
            log.warning("%s/%s is damaged, so the newest deployment of that folder is not known", storage.url, path)
    # The folder of a deployment may have been opened by its URL.
    return [LineageEntry(_read_source(storage) or "/".join(str(storage).split("/")[-2:]))]


def is_backup(storage: FileStorage) -> bool:
    """Return whether `fluvial storage backup` has made a folder. Otherwise, it may be that of a deployment."""
    return bool(_read_source(storage))


def _read_source(storage: FileStorage) -> str:
    content = storage.get(f"{storage.root}/{SOURCE_FILE}") or read_legacy_source(storage)
    return (content or b"").decode(errors="replace")


def write_lineage(storage: FileStorage, lineage: Sequence[LineageEntry]) -> None:
    """Let a folder have a lineage that continues its present one."""
    if len(lineage) > 1:
        content = json.dumps([asdict(entry) for entry in lineage]).encode()
        storage.overwrite(f"{storage.root}/{_FOLDER}/{len(lineage)}", content)


def find_last_snapshot_ms(storage: FileStorage) -> int:
    """Return when the newest snapshot of a folder was taken, or 0."""
    return max((summary.taken_ms for summary in SnapshotFolder(storage).list_summaries()), default=0)


def continues(deployment: FileStorage, backup: FileStorage) -> bool:
    """Return whether a deployment is the one of a backup, or was restored from all that the backup has.

    A copy that was restored for a test no longer continues it once the original has been backed up again.
    """
    source_root = read_lineage(backup)[-1].root
    if source_root == deployment.root:
        return True
    return any(
        predecessor.root == source_root and find_last_snapshot_ms(backup) <= successor.since_ms
        for predecessor, successor in pairwise(read_lineage(deployment))
    )


def find_entry(lineage: Sequence[LineageEntry], taken_ms: int) -> LineageEntry:
    """Return the deployment that has taken a snapshot in a backup."""
    return next((entry for entry in reversed(lineage) if entry.since_ms < taken_ms), lineage[0])
