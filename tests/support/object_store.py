"""Object stores on free loopback ports, for archives. Clients get test credentials and never look for the machine's own."""

import base64
import hashlib
import hmac
import json
import shutil
import socket
import subprocess
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from email.utils import formatdate
from threading import Thread
from typing import Any

from fluvial.base.archive.profiles import select_variables

NOWHERE = "http://127.0.0.1:9"
# The emulator's documented account, which is the same everywhere.
ACCOUNT = "devstoreaccount1"
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="


@dataclass(frozen=True, slots=True)
class ObjectServer:
    """A running server: the start of its URLs, the environment of its clients, and a function that creates a bucket."""

    url: str
    environment: dict[str, str]
    create: Callable[[str], None]

    def as_profile(self, url: str, **variables: str) -> dict[str, str]:
        """Return its environment as the profile of a URL, with some variables replaced."""
        own = select_variables(url, self.environment) | variables | {"URL": url}
        unused = ("AWS_EC2_METADATA_DISABLED",)  # it is for boto3
        return {f"FLUVIAL_STORE_OTHER__{name}": value for name, value in own.items() if name not in unused}

    def enable_versioning(self, url: str) -> None:
        """Let the bucket of an S3 URL keep deleted objects."""
        body = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
        headers = {"Content-Length": str(len(body)), "Content-Type": "application/xml"}
        _put(f"{self.environment['AWS_ENDPOINT']}/{url.split('/')[2]}?versioning", headers, body)

    def new_folder(self) -> str:
        """Create a bucket, and return the URL of a folder in it."""
        bucket = f"archive{uuid.uuid4().hex[:12]}"
        self.create(bucket)
        return f"{self.url}{bucket}/some/folder"


@dataclass
class BucketRules:
    """What Amazon enforces and the server in this process does not. ``region`` and ``key_id`` are those of all its buckets."""

    region: str = "us-east-1"
    key_id: str = "test"
    # True as under Object Lock, and False as in servers that do not know the header.
    needs_checksums: bool | None = None
    allows_deletions: bool = True

    def refuse(self, request: dict[str, Any]) -> tuple[str, str, str] | None:
        """Return the status, the code and the message with which a request for an object fails."""
        method = request["REQUEST_METHOD"]
        authorization = request.get("HTTP_AUTHORIZATION")
        if authorization is None:  # a test creates a bucket
            return None
        if f"Credential={self.key_id}/" not in authorization or "HTTP_X_AMZ_SECURITY_TOKEN" in request:
            return "403 Forbidden", "InvalidAccessKeyId", "The key does not exist."
        if f"/{self.region}/s3/" not in authorization:
            return "301 Moved Permanently", "PermanentRedirect", "Use the endpoint of the bucket."
        if method == "PUT" and self.needs_checksums not in (None, "HTTP_X_AMZ_CHECKSUM_SHA256" in request):
            problem = "required with Object Lock" if self.needs_checksums else "not supported"
            return "400 Bad Request", "InvalidRequest", f"A checksum header is {problem}."
        if not self.allows_deletions and (method == "DELETE" or request["QUERY_STRING"].startswith("delete")):
            return "403 Forbidden", "AccessDenied", "A policy denies deletions."
        return None


@contextmanager
def s3_server(transfer_seconds: float = 0.0, rules: BucketRules | None = None) -> Iterator[ObjectServer]:
    """Run an S3 server in this process. Uploads and downloads take ``transfer_seconds``, as on a slow line."""
    s3 = _s3_application()

    def application(request: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if refusal := rules and rules.refuse(request):
            status, code, message = refusal
            request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
            start_response(status, [("Content-Type", "application/xml")])
            # Like Amazon's, it repeats what the request was signed with.
            details = f"{request['HTTP_AUTHORIZATION']} {request.get('HTTP_X_AMZ_SECURITY_TOKEN')}"
            elements = f"<Code>{code}</Code><Message>{message}</Message><CanonicalRequest>{details}</CanonicalRequest>"
            return [f'<?xml version="1.0" encoding="UTF-8"?>\n<Error>{elements}</Error>'.encode()]
        if request["REQUEST_METHOD"] in ("GET", "PUT") and "/" in request["PATH_INFO"].strip("/"):
            time.sleep(transfer_seconds)
        return s3(request, start_response)

    with _served(application) as endpoint:
        environment = {
            "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT": endpoint, "AWS_ALLOW_HTTP": "true", "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_METADATA_ENDPOINT": NOWHERE, "NO_PROXY": "127.0.0.1",
        }  # fmt: skip
        yield ObjectServer("s3://", environment, lambda bucket: _put(f"{endpoint}/{bucket}", {}))


@contextmanager
def gcs_server() -> Iterator[ObjectServer]:
    """Run a server with Google's XML API in this process. The API is that of S3, but some headers have other names."""
    s3 = _s3_application()

    def application(request: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        request["HTTP_AUTHORIZATION"] = "anyone"  # without this header, reads are anonymous
        for name in [name for name in request if name.startswith("HTTP_X_GOOG_META_")]:
            request[name.replace("GOOG", "AMZ")] = request.pop(name)
        if (generation := request.pop("HTTP_X_GOOG_IF_GENERATION_MATCH", None)) is not None:
            assert generation == "0"  # the object must not exist
            request["HTTP_IF_NONE_MATCH"] = "*"

        def start(status: str, headers: list[tuple[str, str]], *error: Any) -> Any:
            renamed = [(name.lower().replace("x-amz-meta-", "x-goog-meta-"), value) for name, value in headers]
            return start_response(status, [*renamed, ("x-goog-generation", "1")], *error)

        return s3(request, start)

    with _served(application) as endpoint:
        # Without a key, or with GOOGLE_SKIP_SIGNATURE, the client would request a token from the metadata server to write.
        key = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
        key["gcs_base_url"] = endpoint  # obstore before 0.9 ignores GOOGLE_BASE_URL, and would ask Google
        nowhere = NOWHERE.removeprefix("http://")
        environment = {
            "GOOGLE_BASE_URL": endpoint, "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(key), "GOOGLE_ALLOW_HTTP": "true",
            "GCE_METADATA_HOST": nowhere, "GCE_METADATA_IP": nowhere, "NO_PROXY": "127.0.0.1",
        }  # fmt: skip
        yield ObjectServer("gs://", environment, lambda bucket: _put(f"{endpoint}/{bucket}", {}))


def _s3_application() -> Callable[..., Iterable[bytes]]:
    from moto.moto_server.werkzeug_app import create_backend_app

    return create_backend_app("s3")


@contextmanager
def _served(application: Callable[..., Iterable[bytes]]) -> Iterator[str]:
    """Serve a WSGI application in this process, and return its URL."""
    from moto.moto_server.werkzeug_app import MotoRequestHandler
    from werkzeug.serving import make_server

    server = make_server("127.0.0.1", 0, application, threaded=True, request_handler=MotoRequestHandler)
    thread = Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def azure_is_installed() -> bool:
    """Return whether the npm package azurite is installed."""
    return shutil.which("azurite-blob") is not None


@contextmanager
def azure_server() -> Iterator[ObjectServer]:
    """Run Azure's emulator of its blob storage."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    options = ["--inMemoryPersistence", "--skipApiVersionCheck", "--disableTelemetry", "--silent"]
    command = ["azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", str(port), *options]
    endpoint = f"http://127.0.0.1:{port}/{ACCOUNT}"
    environment = {
        "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT, "AZURE_STORAGE_ACCOUNT_KEY": KEY, "AZURE_STORAGE_ENDPOINT": endpoint,
        "AZURE_ALLOW_HTTP": "true", "AZURE_MSI_ENDPOINT": NOWHERE, "NO_PROXY": "127.0.0.1",
    }  # fmt: skip

    def create(container: str) -> None:
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-12-02"}
        signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items())
        signed += f"/{ACCOUNT}/{ACCOUNT}/{container}\nrestype:container"
        signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), signed.encode(), hashlib.sha256)).decode()
        headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature}"
        _put(f"{endpoint}/{container}?restype=container", headers)

    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            while process.poll() is None and not _listens(port):
                time.sleep(0.05)
            yield ObjectServer("az://", environment, create)
        finally:
            process.terminate()


def _listens(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def _put(url: str, headers: dict[str, str], body: bytes | None = None) -> None:
    request = urllib.request.Request(url, body, method="PUT", headers={"Content-Length": "0"} | headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request):
        pass
