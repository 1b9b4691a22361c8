"""The files of one deployment in ``storage.url``. Each is written once, under a name that is never used again.

    GROUP/ID/tables/NAME/partition=N/     the files of a table, and its lists (`table_lists`)
    GROUP/ID/state/partition=N/           those of views, by the partition of the checkpoint topic
    GROUP/ID/views/NAME/                  the saved rows of a view, which only snapshots link (`views.saved.folder`)
    GROUP/ID/_deployment                  the "marker": all processes have agreed on this folder (`registration`)
    GROUP/ID/_stamps/                     what tells this folder from its earlier copies (`stamps`)

``ID`` is derived from the id of the checkpoint topic. So only links in that topic decide about a folder's files, whichever
deployments share the URL.

`FileStorage` reads, writes, lists and deletes these files, in a directory or an object store.
"""

import io
import re
import uuid
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from fluvial.base.archive.directory import DirectoryClient
from fluvial.base.archive.objects import FileClient, VersioningClient
from fluvial.base.formats.versions import STORAGE_FOLDER
from fluvial.base.transport.fencing import require_lease
from fluvial.errors import LostFileError, StorageUnavailableError
from fluvial.stream_apps.checkpoints.snapshots import StoredFile

MARKER = "_deployment"
SHARED_HINT = (
    "give all workers, APIs and commands the same storage.url; a directory must be mounted on all their machines"
)
LOST_HINT = "a view's file: run `fluvial apply --rebuild VIEW`; a table's file: run `fluvial storage restore BACKUP`"
_PARTITION_FOLDER = re.compile(r".*/partition=(?P<partition>\d+)(?=/|$)")


class DeletionRefusedError(StorageUnavailableError):
    """A permission, a policy or a retention of the store forbids deleting a file."""


def escape_name(name: str) -> str:
    """Return a name as one part of a path, in characters that no store treats specially."""
    return re.sub(r"[^A-Za-z0-9_.-]|^\.", lambda match: f"({match[0].encode().hex()})", name)


def locate_partition(path: str) -> tuple[str, int]:
    """Return the partition's folder that a path is in, and its number; -1 if there is none."""
    match = _PARTITION_FOLDER.match(path)
    return (match[0], int(match["partition"])) if match else ("", -1)


def choose_link_partition(path: str, partitions: int) -> int:
    """Return the partition of the checkpoint topic whose links keep a file. For saved rows, it is the first."""
    return max(locate_partition(path)[1], 0) % partitions


class FileStorage:
    """The deployment's folder in the storage. Paths are relative to the URL.

    Methods are thread-safe and blocking. All requests may raise `StorageUnavailableError`.

    Attributes:
        root: the folder of the deployment.
        was_marked: whether this process has seen the marker.
    """

    def __init__(self, url: str, client: FileClient, root: str) -> None:
        self.url = url
        self.root = root
        self.was_marked = False
        self._client = client

    def __str__(self) -> str:
        return f"{self.url}/{self.root}"

    @property
    def views_folder(self) -> str:
        """The folder with the saved rows of all views."""
        return f"{self.root}/views"

    def table_folder(self, table: str, partition: int) -> str:
        """Return the folder of a table's partition."""
        return f"{self.root}/tables/{escape_name(table)}/partition={partition}"

    def state_folder(self, partition: int) -> str:
        """Return the folder for the views in a partition of the checkpoint topic."""
        return f"{self.root}/state/partition={partition}"

    def list_table_folders(self) -> list[str]:
        """Return the folders of all partitions of all tables."""
        folders = [folder for table in self.list_folders(f"{self.root}/tables") for folder in self.list_folders(table)]
        return [folder for folder in folders if locate_partition(folder)[0] == folder]

    def list_other_deployments(self) -> list["FileStorage"]:
        """Return the folders of worker groups with the same name: of other clusters, or of a deleted checkpoint topic."""
        roots = self.list_folders(self.root.rpartition("/")[0])
        return [FileStorage(self.url, self._client, root) for root in roots if root != self.root]

    def owns(self, path: str) -> bool:
        """Return whether a file is in the folder of this deployment."""
        return path.startswith(f"{self.root}/")

    def mark(self) -> None:
        """Write the marker."""
        self.put(f"{self.root}/{MARKER}", b"fluvial\n")

    def has_marker(self) -> bool:
        """Return whether the marker exists. Raises `UnknownFormatError` if it names a newer layout of the folder."""
        marker = self.get(f"{self.root}/{MARKER}")
        if marker is None:
            return False
        with suppress(ValueError):  # the marker of the first layout is not JSON
            STORAGE_FOLDER.parse(marker, str(self))
        self.was_marked = True
        return True

    def require_marker(self) -> None:
        """Raise `StorageUnavailableError` without the marker, to tell an unmounted directory or a wrong URL from a lost file."""
        if not self.has_marker():
            raise StorageUnavailableError(f"storage.url lacks the folder of this deployment, {self}", hint=SHARED_HINT)

    def probe(self) -> None:
        """Try all requests that a worker needs."""
        folder = f"{self.root}/_probes"
        path = f"{folder}/{uuid.uuid4().hex}"
        self.put(path, b"probe")
        self.get(path)
        self.list_sizes(folder)
        self.delete(path)

    def fetch(self, file: StoredFile) -> bytes:
        """Return the verified content of a file. Raises `LostFileError` if it is missing or damaged."""
        content = self.get(file.name)
        if content is None:
            self.require_marker()
            content = self.get(file.name)  # the directory may have been mounted just now
        if content is None:
            raise LostFileError(f"the file {self.url}/{file.name} is missing", hint=LOST_HINT)
        if len(content) != file.stored_bytes or zlib.crc32(content) != file.checksum:
            raise LostFileError(f"the file {self.url}/{file.name} is damaged: wrong checksum", hint=LOST_HINT)
        return content

    @property
    def can_read_ranges(self) -> bool:
        """Whether the storage is a directory. In an object store, each range would be a request of its own."""
        return isinstance(self._client, DirectoryClient)

    def read_ranges(self, path: str, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        """Return the unverified bytes between ascending begins and ends of a file in a directory."""
        assert isinstance(self._client, DirectoryClient)
        with self._translate_errors("read", path):
            return self._client.read_ranges(path, ranges)

    def put(self, path: str, content: bytes) -> None:
        """Create a file, unless it exists: clients repeat a request whose response was lost."""
        require_lease()
        with self._translate_errors("write", path):
            if not self._client.create(path, io.BytesIO(content), {}) and self.get(path) is None:
                raise OSError("the upload was discarded")

    def overwrite(self, path: str, content: bytes) -> None:
        """Write a file in place of any that has its path, and read it back. It only deletes one that differs."""
        self.put(path, content)
        if self.get(path) == content:
            return
        self.delete(path)
        self.put(path, content)
        if self.get(path) != content:
            self.delete(path)  # a damaged list would hide the previous one
            raise StorageUnavailableError(
                f"{self.url}/{path} differs from what was just written to it", hint="check that storage and its disks"
            )

    def get(self, path: str) -> bytes | None:
        """Return the content of a file; None if it does not exist."""
        with self._translate_errors("read", path), suppress(FileNotFoundError):
            return b"".join(self._client.chunks(path))
        return None

    def list_sizes(self, folder: str) -> dict[str, int]:
        """Return the sizes of the files in a folder and its folders, by path."""
        with self._translate_errors("list", folder):
            return {file.path: file.size for file in self._client.objects(folder)}

    def list_folders(self, folder: str) -> list[str]:
        """Return the paths of the folders in a folder."""
        with self._translate_errors("list", folder):
            return sorted(f"{folder}/{name}" for name in self._client.folders(folder))

    def delete(self, path: str) -> None:
        """Delete a file, if it exists. Raises `DeletionRefusedError` if that is forbidden."""
        require_lease()
        with self._translate_errors("delete", path), suppress(FileNotFoundError):
            self._client.delete(path)

    def is_versioned(self, path: str) -> bool:
        """Return whether the store is known to keep a file after its deletion, as a noncurrent version."""
        with self._translate_errors("read", path):
            return isinstance(self._client, VersioningClient) and self._client.is_versioned(path)

    @contextmanager
    def _translate_errors(self, action: str, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            is_refusal = action == "delete" and isinstance(error, PermissionError)
            raise (DeletionRefusedError if is_refusal else StorageUnavailableError)(
                f"cannot {action} {self.url}/{path}: {error.strerror or error}",
                hint="check the storage, its permissions, and the credentials in the environment; `fluvial doctor` tests them",
            ) from None
