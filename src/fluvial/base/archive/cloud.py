"""Object stores for archives: S3, Google Cloud Storage and Azure Blob Storage, through the package ``obstore``.

The credentials, the region and the endpoint come from a profile: the environment variables that apply to the URL.
"""

import html
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from threading import Lock
from typing import IO, Any

from fluvial.base.archive.objects import StoredObject
from fluvial.base.archive.profiles import StoreProfile, choose_profile, select_variables
from fluvial.base.archive.storage import ArchiveError
from fluvial.secret_texts import FOUND_SECRETS, MASKED, mask_credentials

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
CLIENT_OPTIONS = (
    "allow_http allow_invalid_certificates connect_timeout default_content_type http1_only http2_keep_alive_interval "
    "http2_keep_alive_timeout http2_keep_alive_while_idle http2_only pool_idle_timeout pool_max_idle_per_host proxy_url "
    "proxy_ca_certificate proxy_excludes randomize_addresses read_timeout timeout user_agent"
)
MAX_EXPLANATION_LENGTH = 300

_CHECKSUM_VARIABLE = "AWS_CHECKSUM_ALGORITHM"
_MISSING_CHECKSUM = re.compile(r"checksum|Content-?MD5", re.IGNORECASE)
# A policy forbids the request, or the object is under a retention.
_FORBIDDEN = re.compile(r"403 Forbidden|AccessDenied|Immutable|ObjectLocked|WORM")
_WRONG_REGION = re.compile(r"incorrectly configured region|PermanentRedirect|AuthorizationHeaderMalformed")
_RESPONSE_BODY = re.compile(r"\ufeff?<(\?xml|Error|!DOCTYPE|html)|\n", re.IGNORECASE)
_environment_lock = Lock()


class CloudClient:
    """Lists, reads and writes the objects below a URL (an `ObjectClient`). Paths are relative, and failures raise OSError."""

    def __init__(self, url: str, profile: StoreProfile | None = None) -> None:
        """Create the client without connecting. By default, it has the profile of ``url``.

        Raises:
            ArchiveError: the URL is invalid, or the environment lacks something that the store needs.
        """
        self._url = url
        self._profile = profile or choose_profile(url)
        self._stores: dict[tuple[int, bool], Any] = {}
        # Object Lock requires checksums, but some compatible servers reject them. A custom endpoint only gets them once it has
        # asked for one.
        has_endpoint = any(name.startswith("AWS_ENDPOINT") for name in self._profile.variables)
        self._sends_checksums = url.startswith("s3:") and not has_endpoint
        FOUND_SECRETS.update(self._profile.secrets)
        try:
            self._store = self._store_for(0)
        except (BaseError, ValueError) as e:
            variables = f"the variables {self._profile.name_variable('…')}" if self._profile.name else "the credentials"
            raise ArchiveError(
                f"cannot open {url}: {self._explain(e)}", hint=f"check the URL, and {variables} in the environment"
            ) from None

    def _store_for(self, size: int) -> Any:
        """Return a client whose time limit suffices for ``size`` bytes. Similar sizes share one, and its connections."""
        factor = 1 << int(size / SLOWEST_BYTES_PER_SECOND / REQUEST_SECONDS * 2).bit_length()
        key = (factor, self._sends_checksums)
        if key not in self._stores:
            self._stores[key] = self._open_store(factor * REQUEST_SECONDS)
        return self._stores[key]

    def _open_store(self, timeout_seconds: float) -> Any:
        profile = self._profile
        config: Any = {name.lower(): value for name, value in profile.own.items() if not _name_client_option(name)}
        if self._sends_checksums and _CHECKSUM_VARIABLE not in profile.variables:
            config[_CHECKSUM_VARIABLE.lower()] = "sha256"
        # obstore drops the options in the environment if it gets any.
        options: Any = {"timeout": f"{timeout_seconds:.0f}s"}
        options |= {option: value for name, value in profile.variables.items() if (option := _name_client_option(name))}
        standard = select_variables(self._url, os.environ) if profile.name else {}
        with _hiding({name: value for name, value in standard.items() if name not in profile.inherited}):
            return from_url(self._url, config=config, client_options=options)

    def folders(self, path: str) -> list[str]:
        """Return the names of the folders in a folder."""
        with self._errors():
            prefixes = obstore.list_with_delimiter(self._store, path)["common_prefixes"]
        return [p.rstrip("/").rpartition("/")[2] for p in prefixes]

    def objects(self, path: str) -> Iterator[StoredObject]:
        """Find the objects in a folder and its folders."""
        with self._errors():
            for page in obstore.list(self._store, path or None):
                for o in page:
                    yield StoredObject(o["path"], o["size"], o["e_tag"] or str(o["last_modified"]))

    def metadata(self, path: str) -> Mapping[str, str]:
        """Return the metadata that an object was created with."""
        with self._errors():
            attributes: Any = obstore.get(self._store, path, options={"head": True}).attributes
        return dict(attributes)

    def chunks(self, path: str) -> Iterator[bytes]:
        """Read an object."""
        with self._errors():
            store = self._store_for(obstore.head(self._store, path)["size"])
            for chunk in obstore.get(store, path).stream(min_chunk_size=READ_BYTES):
                yield bytes(chunk)

    def read(self, path: str, start: int, end: int) -> bytes:
        """Read the bytes ``start`` to ``end`` (exclusive) of an object."""
        with self._errors():
            return bytes(obstore.get_range(self._store_for(end - start), path, start=start, end=end))

    def create(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> bool:
        """Upload an object in one request. Return False if it exists."""
        with self._errors():
            try:
                self._upload(path, data, metadata, "create")
            except AlreadyExistsError:
                return False
        return True

    def replace(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> None:
        """Create an object or replace it."""
        with self._errors():
            self._upload(path, data, metadata, "overwrite")

    def _upload(self, path: str, data: IO[bytes], metadata: Mapping[str, str], mode: Any) -> None:
        start = data.tell()
        size = data.seek(0, os.SEEK_END)
        data.seek(start)
        can_add_checksum = self._url.startswith("s3:") and not self._sends_checksums
        try:
            obstore.put(self._store_for(size), path, data, attributes=dict(metadata), mode=mode, use_multipart=False)
        except BaseError as error:
            if not (can_add_checksum and _MISSING_CHECKSUM.search(_read_explanation(str(error)))):
                raise
            self._sends_checksums = True
            data.seek(start)
            self._upload(path, data, metadata, mode)

    def delete(self, path: str) -> None:
        """Delete an object. Raises PermissionError if a policy or a retention forbids that."""
        with self._errors():
            obstore.delete(self._store, path)

    def is_versioned(self, path: str) -> bool:
        """Return whether the store is known to keep an object after its deletion, as it does under Object Lock."""
        if self._url.startswith("gs:"):  # all its objects have a generation
            return False
        with self._errors():
            return obstore.head(self._store, path)["version"] not in (None, "null")

    def remove_unfinished(self, path: str) -> None:
        """Do nothing: objects are complete or do not exist."""

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (NotFoundError, FileNotFoundError) as e:
            raise FileNotFoundError(self._explain(e)) from None
        except BaseError as e:
            message = self._explain(e)
            raise (PermissionError(message) if _FORBIDDEN.search(message) else OSError(message)) from None

    def _explain(self, error: Exception) -> str:
        """Return what the client and the store say about a failure, without signed URLs and secrets."""
        summary = _RESPONSE_BODY.split(str(error), maxsplit=1)[0]
        message = ": ".join(filter(None, (summary.rstrip(" :"), _read_explanation(str(error)))))
        message = mask_credentials(re.sub(r"\?\S+", "", message))
        for secret in self._profile.secrets:
            message = re.sub(rf"(?<![\w-]){re.escape(secret)}(?![\w-])", MASKED, message)
        if not _WRONG_REGION.search(message):
            return message
        advice = f"set {self._profile.name_variable('AWS_REGION')} to the region of the bucket"
        if not self._profile.name:
            advice += ", or give the bucket a profile: docs/reference/storage.md#several-accounts-or-regions"
        return f"{message} ({advice})"


def _name_client_option(variable: str) -> str | None:
    """Return the option of the HTTP client that a variable such as AWS_ALLOW_HTTP sets."""
    option = variable.partition("_")[2].lower()
    return option if option in CLIENT_OPTIONS.split() else None


@contextmanager
def _hiding(variables: Mapping[str, str]) -> Iterator[None]:
    """Keep some variables from obstore, which reads the environment whenever it creates a store, and has no way to unset one.

    It skips values that are not UTF-8. Removing the variables and adding them again would move the whole environment in memory,
    while the threads of C libraries may be reading it. `os.environ` does not change.
    """
    with _environment_lock:
        try:
            for name in variables:
                os.putenv(name, b"\xff")
            yield
        finally:
            for name, value in variables.items():
                os.putenv(name, value)


def _read_explanation(error_text: str) -> str:
    """Return the code and the message of an XML response. Its other elements may repeat the signed request."""
    elements = (re.search(rf"<{name}>([^<\n]+)", error_text) for name in ("Code", "Message"))
    return ": ".join(html.unescape(element[1]) for element in elements if element)[:MAX_EXPLANATION_LENGTH]
