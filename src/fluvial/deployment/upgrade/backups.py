"""Recognises the backups of release 0.4, which have a single copy of each table instead of snapshots."""

from fluvial.stream_apps.checkpoints.storage import FileStorage

# It names the deployment. Without this file, 0.4 refuses the folder, in which it would delete the files of older snapshots.
_SOURCE_FILE = "_backup-of"


def read_legacy_source(backup: FileStorage) -> bytes | None:
    """Return the name of the deployment's folder that a backup of release 0.4 was made from; None for other backups. Blocking."""
    return backup.get(f"{backup.root}/{_SOURCE_FILE}")


def end_legacy_backup(backup: FileStorage) -> None:
    """Keep release 0.4 from continuing a backup that gets snapshots. Blocking."""
    if read_legacy_source(backup) is not None:
        backup.delete(f"{backup.root}/{_SOURCE_FILE}")
