"""The applied declarations and the last backup, in the deployment topic.

All functions block, and raise `TransportError`.
"""

import json
import logging
import zlib
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.transport.deployment import open_worker_records
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import list_python_files, list_sql_files

log = logging.getLogger(__name__)

# Below Kafka's usual limit for a record.
MAX_DECLARATION_BYTES = 900_000
_DECLARATIONS_KEY = "declarations"
_BACKUP_KEY = "last-backup"
_UNRECORDED = "snapshots will lack these declarations until the next `fluvial apply`"


@dataclass(frozen=True, slots=True)
class LastBackup:
    """The newest backup that has succeeded; see `SnapshotSummary`."""

    snapshot_id: str
    complete_through_ms: int


def read_declaration_files(settings: Settings) -> dict[str, str]:
    """Return the present texts of the loaded declarations by name, with surrogates for bytes that are not UTF-8."""
    paths = [*list_sql_files(settings), *list_python_files(settings)]
    return {str(path): path.read_bytes().decode(errors="surrogateescape") for path in paths if path.is_file()}


def read_applied_declarations(settings: Settings) -> dict[str, str]:
    """Return what `record_declarations` has last got, or nothing."""
    record = open_worker_records(settings).read_newest(_DECLARATIONS_KEY)
    return dict(json.loads(zlib.decompress(b64decode(record["files"])))) if record else {}


def record_declarations(settings: Settings, files: Mapping[str, str]) -> None:
    """Remember the texts that are in force, because the files will be edited before the next snapshot is taken.

    A failure is only logged.
    """
    with Housekeeping(log, _UNRECORDED).attempt():
        if settings.storage.url and files != read_applied_declarations(settings):
            _write_declarations(settings, files)


def _write_declarations(settings: Settings, files: Mapping[str, str]) -> None:
    packed = b64encode(zlib.compress(json.dumps(files).encode())).decode()
    is_too_large = len(packed) > MAX_DECLARATION_BYTES
    if is_too_large:
        log.warning("the declarations are too large for snapshots, so an undo needs them from version control")
    open_worker_records(settings).write_fenced({_DECLARATIONS_KEY: None if is_too_large else {"files": packed}})


def record_first_declarations(settings: Settings) -> None:
    """Remember the present files, unless others have been applied."""
    # `fluvial init` needs no permission to write there.
    with Housekeeping(log, _UNRECORDED).attempt():
        if settings.storage.url and not read_applied_declarations(settings):
            _write_declarations(settings, read_declaration_files(settings))


def read_last_backup(settings: Settings) -> LastBackup | None:
    """Return what `record_backup` has last got."""
    record = open_worker_records(settings).read_newest(_BACKUP_KEY)
    return LastBackup(**record) if record else None


def record_backup(settings: Settings, backup: LastBackup) -> None:
    """Let `fluvial doctor` and the workers know of a backup."""
    open_worker_records(settings).write({_BACKUP_KEY: asdict(backup)})
