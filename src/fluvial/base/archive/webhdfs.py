"""HDFS for archives, over its REST interface WebHDFS, which needs no Hadoop or Java on this machine.

Metadata of a file is in its extended attributes. A file is uploaded under a hidden name and then renamed, which HDFS does
atomically and only if the new name does not exist.
"""

import functools
import getpass
import json
import os
import re
import ssl
import time
import uuid
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

import httpx

from fluvial.base.archive.objects import StoredObject
from fluvial.base.archive.storage import UNFINISHED_PREFIX, ArchiveError
from fluvial.base.diagnostics import failpoints

HTTP_PORT = 9870
ATTRIBUTE = "user.fluvial"
READ_BYTES = 8 << 20
TIMEOUT = httpx.Timeout(60, connect=10)
# The pauses between attempts. They add up to about a minute, within which another NameNode takes over.
RETRY_SECONDS = (0.1, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 20.0)
TEMPORARY = ("StandbyException", "RetriableException", "SafeModeException")


class TemporaryError(OSError):
    """The server cannot be reached, or is starting or on standby."""


class HdfsClient:
    """An `ObjectClient` of a folder in HDFS.

    WEBHDFS_URL has the HTTP addresses of the NameNodes, or of a gateway such as HttpFS; the default is port 9870 of the host
    in the archive's URL. WEBHDFS_TOKEN_FILE has a delegation token as the server returned it. It is read for each request, so
    it can be replaced. Without a token, the user is HADOOP_USER_NAME, or that of the process.
    """

    def __init__(self, url: str, environ: Mapping[str, str] = os.environ, http: httpx.Client | None = None) -> None:
        """Create the client without connecting. ``url`` is ``hdfs://HOST[:PORT]/FOLDER``; the port is not used.

        Raises:
            ArchiveError: the server or the user is unknown.
        """
        server, _, folder = url.removeprefix("hdfs://").partition("/")
        host = server.partition(":")[0]
        self._root = "/" + folder
        addresses = environ.get("WEBHDFS_URL") or (host and f"http://{host}:{HTTP_PORT}")
        if not addresses:
            raise ArchiveError(f"{url} has no host", hint="add the NameNode's, or set WEBHDFS_URL")
        self._servers = deque(server.strip().rstrip("/") for server in addresses.split(","))
        self._token = environ.get("WEBHDFS_TOKEN_FILE")
        self._user = "" if self._token else environ.get("HADOOP_USER_NAME") or _process_user()
        self._http = http or httpx.Client(timeout=TIMEOUT, verify=_ssl_context())
        weakref.finalize(self, self._http.close)  # an archive is not closed explicitly
        self._connected = False

    def folders(self, path: str) -> list[str]:
        """Return the names of the folders in a folder."""
        return [status["pathSuffix"] for status in self._list(path) if status["type"] == "DIRECTORY"]

    def objects(self, path: str) -> Iterator[StoredObject]:
        """Find the files in a folder and its folders."""
        for status in self._list(path):
            inner = f"{path}/{status['pathSuffix']}".lstrip("/")
            if status["type"] == "DIRECTORY":
                yield from self.objects(inner)
            else:
                yield StoredObject(inner, status["length"], str(status["modificationTime"]))

    def metadata(self, path: str) -> Mapping[str, str]:
        """Return the metadata that a file was created with, empty if it has none."""
        attributes = self._call("GET", "GETXATTRS", path, encoding="text").json()["XAttrs"]
        values = {a["name"]: a["value"] for a in attributes}
        return dict(part.split("=", 1) for part in values.get(ATTRIBUTE, "").strip('"').split())

    def chunks(self, path: str) -> Iterator[bytes]:
        """Read a file."""
        size = self._call("GET", "GETFILESTATUS", path).json()["FileStatus"]["length"]
        for start in range(0, size, READ_BYTES):
            yield self.read(path, start, min(start + READ_BYTES, size))

    def read(self, path: str, start: int, end: int) -> bytes:
        """Read the bytes ``start`` to ``end`` (exclusive) of a file."""
        return self._call("GET", "OPEN", path, offset=start, length=end - start).content

    def create(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> bool:
        """Upload a file and rename it. Return False if it exists."""
        unfinished = self._upload(path, data, metadata)
        self._call("PUT", "MKDIRS", path.rpartition("/")[0])
        failpoints.hit("archive.before-rename")
        created: bool = self._call("PUT", "RENAME", unfinished, destination=f"{self._root}/{path}").json()["boolean"]
        if not created:
            self._call("DELETE", "DELETE", unfinished)
        return created

    def replace(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> None:
        """Upload a file, and replace the existing one at once.

        HttpFS ignores the option to overwrite, and answers false if the file exists. Deleting it first could lose it.
        """
        unfinished = self._upload(path, data, metadata)
        answer = self._call("PUT", "RENAME", unfinished, destination=f"{self._root}/{path}", renameoptions="OVERWRITE")
        if answer.content and not answer.json()["boolean"]:
            self._call("DELETE", "DELETE", unfinished)
            raise ArchiveError(
                f"{self._servers[0]} has not replaced {self._root}/{path}: HttpFS cannot replace files",
                hint="set WEBHDFS_URL to the NameNodes for this command",
            )

    def delete(self, path: str) -> None:
        """Delete a file."""
        self._call("DELETE", "DELETE", path)

    def remove_unfinished(self, path: str) -> None:
        """Remove the uploads that dead processes left in a partition's folder."""
        for status in self._list(path):
            if status["pathSuffix"].startswith(UNFINISHED_PREFIX):
                self._call("DELETE", "DELETE", f"{path}/{status['pathSuffix']}")

    def _list(self, path: str) -> list[dict[str, Any]]:
        try:
            statuses: list[dict[str, Any]] = self._call("GET", "LISTSTATUS", path).json()["FileStatuses"]["FileStatus"]
        except FileNotFoundError:
            return []
        return statuses

    def _upload(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> str:
        """Upload a file under a hidden name in the partition's folder, and return its path."""
        partition_folder = re.match(r".*/partition=\d+(?=/)", path)
        folder = partition_folder[0] if partition_folder else path.rpartition("/")[0]

        def upload() -> str:
            unfinished = f"{folder}/{UNFINISHED_PREFIX}{uuid.uuid4().hex}"
            data.seek(0)
            location = self._request("PUT", "CREATE", unfinished, {"overwrite": "false"}).headers["Location"]
            headers = {"Content-Type": "application/octet-stream"}
            _send_checked(lambda: self._http.put(location, content=data, headers=headers))
            return unfinished

        unfinished = self._retry(upload)
        if metadata:
            value = " ".join(f"{name}={value}" for name, value in metadata.items())
            options = {"xattr.name": ATTRIBUTE, "xattr.value": value, "flag": "CREATE"}
            self._call("PUT", "SETXATTR", unfinished, **options)
        return unfinished

    def _call(self, method: str, operation: str, path: str, **parameters: str | int) -> httpx.Response:
        return self._retry(lambda: self._request(method, operation, path, parameters))

    def _request(self, method: str, operation: str, path: str, parameters: Mapping[str, str | int]) -> httpx.Response:
        server = self._servers[0]
        url = f"{server}/webhdfs/v1{quote(f'{self._root}/{path}'.rstrip('/'))}"
        query = {"op": operation, **self._identity(), **parameters}
        try:
            # Uploads send their data to the address of the redirection.
            response = _send_checked(
                lambda: self._http.request(method, url, params=query, follow_redirects=method == "GET")
            )
        except TemporaryError:
            if self._servers[0] == server:
                self._servers.rotate(-1)
            raise
        self._connected = True
        return response

    def _identity(self) -> dict[str, str]:
        if not self._token:
            return {"user.name": self._user}
        try:
            return {"delegation": json.loads(Path(self._token).read_bytes())["Token"]["urlString"]}
        except OSError, ValueError, KeyError, TypeError:
            raise OSError(f"WEBHDFS_TOKEN_FILE: {self._token} has no response of GETDELEGATIONTOKEN") from None

    def _retry[R](self, call: Callable[[], R]) -> R:
        """Try all servers; if one has answered before, also wait for another one to take over."""
        waits = [0.0] * (len(self._servers) - 1) + list(RETRY_SECONDS if self._connected else ())
        for seconds in waits:
            try:
                return call()
            except TemporaryError:
                time.sleep(seconds)
        return call()


@functools.cache
def _ssl_context() -> ssl.SSLContext:
    """Return the trusted certificates. Loading them takes longer than most requests, and each archive has a client."""
    return httpx.create_ssl_context()


def _process_user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:
        raise ArchiveError("the user of HDFS is unknown", hint="set HADOOP_USER_NAME") from None


def _send_checked(send: Callable[[], httpx.Response]) -> httpx.Response:
    try:
        response = send()
    except httpx.TransportError as e:
        raise TemporaryError(f"the server does not answer: {e or type(e).__name__}") from None
    if not response.is_error:
        return response
    if response.headers.get("WWW-Authenticate", "").startswith("Negotiate"):
        raise OSError("the server requires Kerberos: set WEBHDFS_TOKEN_FILE to a file with a delegation token")
    try:
        remote = response.json()["RemoteException"]
        kind, message = remote["exception"], remote["message"].partition("\n")[0]
    except ValueError, KeyError, TypeError:
        kind, message = "", f"{response.status_code} {response.reason_phrase}"
    errors = {"FileNotFoundException": FileNotFoundError, **dict.fromkeys(TEMPORARY, TemporaryError)}
    raise errors.get(kind, OSError)(message)
