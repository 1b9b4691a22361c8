"""Chooses the storage for the path or URL of an archive, or of the files of tables."""

from pathlib import Path

from fluvial.base.archive.directory import DirectoryClient
from fluvial.base.archive.local import LocalStorage
from fluvial.base.archive.objects import FileClient, ObjectClient, ObjectStorage
from fluvial.base.archive.profiles import choose_profile
from fluvial.base.archive.storage import ArchiveStorage
from fluvial.paths import local_path, object_url
from fluvial.settings import Clients


def storage_at(location: str | Path | ArchiveStorage) -> ArchiveStorage:
    """Return the storage at a path or URL, without connecting.

    Raises:
        NotLocalError: the URL is of another kind.
        ArchiveError: the URL is invalid, or the package for it is not installed.
    """
    url = object_url(location)
    if not url:
        return LocalStorage(local_path(location)) if isinstance(location, str | Path) else location
    return ObjectStorage(url, _open_client(url, url))


def file_client_at(location: str, folder: str = "") -> FileClient:
    """Return the client for the files below a directory or URL, without connecting. It raises the errors of `storage_at`.

    With ``folder``, it uses the profile (the credentials) of that subfolder instead of the profile of ``location``.
    """
    url = object_url(location)
    return _open_client(url, f"{url}/{folder}") if url else DirectoryClient(local_path(location).absolute())


def open_file_client(clients: Clients, location: str, folder: str = "") -> FileClient:
    """Return the client for the files below a directory or URL, or the substitute that ``clients`` has for tests."""
    return (clients.file_client or file_client_at)(location, folder)


def _open_client(url: str, used_url: str) -> ObjectClient:
    profile = choose_profile(used_url)
    # The clients are imported on demand: httpx is slow to import, and obstore is optional.
    if url.startswith("hdfs:"):
        from fluvial.base.archive.webhdfs import HdfsClient

        return HdfsClient(url, profile.variables)
    from fluvial.base.archive.cloud import CloudClient

    return CloudClient(url, profile)
