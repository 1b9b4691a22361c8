"""Object stores for archives: S3, Google Cloud Storage and Azure Blob Storage, through the package ``obstore``."""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any

from fluvial.storage.archive.objects import StoredObject
from fluvial.storage.archive.storage import ArchiveError

try:
    import obstore
    from obstore.exceptions import AlreadyExistsError, BaseError, NotFoundError
    from obstore.store import from_url
except ImportError:
    raise ArchiveError("object stores need the package obstore", hint="install it with: pip install obstore") from None

READ_BYTES = 8 << 20
# The time limit of a request includes its whole body, so it has to grow with the size of a file.
REQUEST_SECONDS = 30.0
SLOWEST_BYTES_PER_SECOND = 50_000
VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
CLIENT_OPTIONS = (
    "allow_http allow_invalid_certificates connect_timeout default_content_type http1_only http2_keep_alive_interval "
    "http2_keep_alive_timeout http2_keep_alive_while_idle http2_only pool_idle_timeout pool_max_idle_per_host proxy_url "
    "proxy_ca_certificate proxy_excludes randomize_addresses read_timeout timeout user_agent"
)


class CloudClient:
    """An `ObjectClient` of a bucket's folder. Credentials come from the usual environment variables."""

    def __init__(self, url: str) -> None:
        """Create the client without connecting.

        Raises:
            ArchiveError: the URL is invalid, or the environment lacks something that the store needs.
        """
        self._url = url
        self._stores: dict[int, Any] = {}
        try:
            self._store = self._store_for(0)
        except (BaseError, ValueError) as e:
            raise ArchiveError(
                f"cannot open {url}: {_message(e)}", hint="check the URL, and the credentials in the environment"
            ) from None

    def _store_for(self, size: int) -> Any:
        """Return a client whose time limit suffices for ``size`` bytes. Similar sizes share one, and its connections."""
        factor = 1 << int(size / SLOWEST_BYTES_PER_SECOND / REQUEST_SECONDS * 2).bit_length()
        if factor not in self._stores:
            options: Any = {"timeout": f"{factor * REQUEST_SECONDS:.0f}s", **_client_options(self._url)}
            self._stores[factor] = from_url(self._url, client_options=options)
        return self._stores[factor]

    def folders(self, path: str) -> list[str]:
        """Return the names of the folders in a folder."""
        with _errors():
            prefixes = obstore.list_with_delimiter(self._store, path)["common_prefixes"]
        return [p.rstrip("/").rpartition("/")[2] for p in prefixes]

    def objects(self, path: str) -> Iterator[StoredObject]:
        """Find the objects in a folder and its folders."""
        with _errors():
            for page in obstore.list(self._store, path or None):
                for o in page:
                    yield StoredObject(o["path"], o["size"], o["e_tag"] or str(o["last_modified"]))

    def metadata(self, path: str) -> Mapping[str, str]:
        """Return the metadata that an object was created with."""
        with _errors():
            attributes: Any = obstore.get(self._store, path, options={"head": True}).attributes
        return dict(attributes)

    def chunks(self, path: str) -> Iterator[bytes]:
        """Read an object."""
        with _errors():
            store = self._store_for(obstore.head(self._store, path)["size"])
            for chunk in obstore.get(store, path).stream(min_chunk_size=READ_BYTES):
                yield bytes(chunk)

    def read(self, path: str, start: int, end: int) -> bytes:
        """Read the bytes ``start`` to ``end`` (exclusive) of an object."""
        with _errors():
            return bytes(obstore.get_range(self._store_for(end - start), path, start=start, end=end))

    def create(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> bool:
        """Upload an object in one request. Return False if it exists."""
        with _errors():
            try:
                obstore.put(
                    self._store_for(_size(data)),
                    path,
                    data,
                    attributes=dict(metadata),
                    mode="create",
                    use_multipart=False,
                )
            except AlreadyExistsError:
                return False
        return True

    def replace(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> None:
        """Create an object or replace it."""
        with _errors():
            obstore.put(self._store_for(_size(data)), path, data, attributes=dict(metadata), use_multipart=False)

    def delete(self, path: str) -> None:
        """Delete an object."""
        with _errors():
            obstore.delete(self._store, path)

    def remove_unfinished(self, path: str) -> None:
        """Do nothing: objects are complete or do not exist."""


def _client_options(url: str) -> dict[str, str]:
    """Return the options of the HTTP client in the environment, such as AWS_ALLOW_HTTP. obstore drops them if it gets any."""
    prefix = VARIABLE_PREFIXES.get(url.partition(":")[0], "")
    variables = {name: prefix + name.upper() for name in CLIENT_OPTIONS.split()}
    return {name: os.environ[variable] for name, variable in variables.items() if variable in os.environ}


def _size(data: IO[bytes]) -> int:
    position = data.tell()
    size = data.seek(0, os.SEEK_END)
    data.seek(position)
    return size


@contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except (NotFoundError, FileNotFoundError) as e:
        raise FileNotFoundError(_message(e)) from None
    except BaseError as e:
        raise OSError(_message(e)) from None


def _message(error: Exception) -> str:
    # The message may include a signed URL, and the whole response.
    return re.sub(r"\?\S+", "", str(error).partition("<?xml")[0].partition("\n")[0]).rstrip(" :")
