"""Records the last successful backup in the deployment topic. The functions block, and raise `TransportError`."""

from dataclasses import asdict, dataclass

from fluvial.base.transport.deployment import open_worker_records
from fluvial.settings import Settings

_BACKUP_KEY = "last-backup"


@dataclass(frozen=True, slots=True)
class LastBackup:
    """The snapshot of the newest successful backup. It has all records that Kafka had acknowledged by ``complete_through_ms``."""

    snapshot_id: str
    complete_through_ms: int


def read_last_backup(settings: Settings) -> LastBackup | None:
    """Return the last recorded backup, or None."""
    record = open_worker_records(settings).read_newest(_BACKUP_KEY)
    return LastBackup(**record) if record else None


def record_backup(settings: Settings, backup: LastBackup) -> None:
    """Let `fluvial doctor` and the workers know of a backup."""
    open_worker_records(settings).write({_BACKUP_KEY: asdict(backup)})
