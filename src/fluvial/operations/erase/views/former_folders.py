"""Names the folders that a deployment has left in ``storage.url`` when it lost Kafka, or just its checkpoint topic.

An erasure never changes them. They look like those of a live deployment with the same worker group on another cluster, and they
may have the only copy of tables that are not restored yet.
"""

from fluvial.errors import StorageUnavailableError
from fluvial.operations.erase.remaining import Remaining
from fluvial.stream_apps.checkpoints.storage import FileStorage

_UNTIL = (
    "you delete it, after a complete `fluvial storage backup`. "
    "If a deployment on another Kafka cluster uses it, keep it, and erase the id there"
)


def list_former_folders(storage: FileStorage) -> list[Remaining]:
    """Return the other folders of the worker group that have tables or the state of views. Blocking."""
    try:
        others = [other for other in storage.list_other_deployments() if _has_rows(other)]
    except StorageUnavailableError as error:  # the permissions may end at the deployment's own folder
        return [Remaining(f"any former folder beside {storage} ({error.message})", _UNTIL)]
    return [Remaining(f"folder {other}", _UNTIL) for other in others]


def _has_rows(storage: FileStorage) -> bool:
    return any(storage.list_folders(f"{storage.root}/{name}") for name in ("tables", "state"))
