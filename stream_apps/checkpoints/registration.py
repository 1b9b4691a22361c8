"""Makes sure that all processes of a deployment use one storage. Equal URLs don't prove it: a directory may be local to each.

The first processes put a file with a random token into their storage, and publish it in the checkpoint topic. The storage of the
first token there gets the "marker", a file that says that all have agreed on this folder. The token and the marker move with the
folder, so the URL may change.
"""

import asyncio
import json

from fluvial.base.formats.versions import STORAGE_REGISTRATION
from fluvial.base.transport.publisher import Publisher
from fluvial.errors import StorageError
from fluvial.stream_apps.checkpoints.index import ReadTopic, write_keys
from fluvial.stream_apps.checkpoints.storage import SHARED_HINT, FileStorage

_KEY_PREFIX = b"@storage|by-"
_TOKEN_FILE = "_id"  # noqa: S105 -- no secret
_PARTITION = 0


def require_same_storage(storage: FileStorage | None, read: ReadTopic) -> None:
    """Raise `StorageError` if the deployment keeps its files elsewhere. Blocking; it writes nothing."""
    if storage is not None and storage.has_marker():
        return
    records = read({_PARTITION: (0, None)})
    first_value = next((record.value for record in records if record.key.startswith(_KEY_PREFIX)), None)
    if first_value is None:
        return
    registered = STORAGE_REGISTRATION.parse(first_value, "the checkpoint topic")
    if storage is None:
        raise StorageError(
            f"storage.url is not set, but this deployment keeps its files in {registered['url']}", hint=SHARED_HINT
        )
    if _read_token(storage) != registered["token"]:
        raise StorageError(
            f"storage.url lacks the files of this deployment: {storage} is not the folder that was set up in "
            f"{registered['url']}",
            hint=f"{SHARED_HINT}. If the files are lost, run `fluvial storage restore BACKUP`",
        )


async def register_storage(storage: FileStorage, read: ReadTopic, publisher: Publisher, topic: str, token: str) -> None:
    """Write the marker into a storage, unless the deployment uses another storage. ``token`` is a random text.

    Raises:
        StorageError, PublishError, CheckpointError: the deployment has another storage, or a server does not answer.
    """
    await asyncio.to_thread(require_same_storage, storage, read)
    if storage.was_marked:
        return
    await asyncio.to_thread(storage.put, f"{storage.root}/{_TOKEN_FILE}", token.encode())
    value = json.dumps({"token": await asyncio.to_thread(_read_token, storage), "url": storage.url})
    await write_keys(publisher, topic, _PARTITION, [_KEY_PREFIX + token.encode()], value.encode())
    await asyncio.to_thread(require_same_storage, storage, read)
    await asyncio.to_thread(storage.mark)
    storage.was_marked = True


def _read_token(storage: FileStorage) -> str:
    return (storage.get(f"{storage.root}/{_TOKEN_FILE}") or b"").decode(errors="replace")
