"""The gateway's HTTP and gRPC endpoints on real sockets, with an ingest service that needs no Kafka."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import uvicorn

from fluvial.base.web.http_server import HttpServer
from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.grpc_service import grpc_server, set_serving
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.ingest import IngestService
from fluvial.services.gateway import _bind
from fluvial.settings import GatewaySettings
from support.gateway_ingest import HeldPublisher, ingest_service

GRANTS = {"Bearer all": Grant("all"), "Bearer readings": Grant("readings", ("iot.readings",))}


@dataclass
class Endpoints:
    """The running servers. ``http`` is (host, port), ``grpc`` is a channel target."""

    http: tuple[str, int]
    grpc: str
    publisher: HeldPublisher
    ingest_service: IngestService
    server: uvicorn.Server


@asynccontextmanager
async def endpoints(
    settings: GatewaySettings | None = None,
    authenticate: Callable[[str | None], Grant | None] = GRANTS.get,  # type: ignore[assignment]
    publisher: Any = None,
    **options: Any,
) -> AsyncIterator[Endpoints]:
    """Serve HTTP and gRPC as the gateway does. ``options`` are those of `ingest_service`."""
    settings = settings or GatewaySettings()
    publisher = publisher or HeldPublisher()
    service = ingest_service(publisher, **{"max_in_flight_bytes": settings.max_in_flight_bytes, **options})

    async def ready() -> str | None:
        return None

    app = http_app(service, authenticate, ready, max_body_bytes=settings.max_body_bytes)
    server = HttpServer(app, "http://127.0.0.1:0", settings)
    serving = asyncio.create_task(server.serve())
    await asyncio.to_thread(service.topics["iot.readings"].warm_up)
    rpc, health = grpc_server(
        service, authenticate, window_bytes=settings.window_bytes, max_message_bytes=settings.max_body_bytes,
        max_connections=settings.max_connections, least_ping_seconds=0.2,
    )  # fmt: skip
    port = _bind(rpc, settings.model_copy(update={"grpc_target": "127.0.0.1:0"}))
    await rpc.start()
    await set_serving(health, True)
    while not server.started:  # noqa: ASYNC110 – uvicorn has no event for it
        await asyncio.sleep(0.01)
    try:
        yield Endpoints(server.servers[0].sockets[0].getsockname()[:2], f"127.0.0.1:{port}", publisher, service, server)
    finally:
        if isinstance(publisher, HeldPublisher):
            publisher.release()
        server.should_exit = True
        await rpc.stop(0)
        await serving


class Authority:
    """A certificate authority that writes its certificates and their keys to PEM files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.key, self.certificate = _certificate("the tests' CA", None)
        self.ca = self._write("ca.pem", self.certificate)

    def signed(self, name: str) -> tuple[Path, Path]:
        """Return the files of a new certificate and its key, valid for a server at 127.0.0.1 and for clients."""
        from cryptography.hazmat.primitives import serialization as s

        key, certificate = _certificate(name, (self.key, self.certificate))
        pem = key.private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.NoEncryption())
        (self.folder / f"{name}.key").write_bytes(pem)
        return self._write(f"{name}.pem", certificate), self.folder / f"{name}.key"

    def _write(self, name: str, certificate: Any) -> Path:
        from cryptography.hazmat.primitives import serialization as s

        (self.folder / name).write_bytes(certificate.public_bytes(s.Encoding.PEM))
        return self.folder / name


def _certificate(name: str, issuer: tuple[Any, Any] | None) -> tuple[Any, Any]:
    import datetime
    import ipaddress

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import NameOID

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    issuer_key, issuer_certificate = issuer or (key, None)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer_certificate.subject if issuer_certificate is not None else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - day)
        .not_valid_after(now + day)
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
    if issuer is None:
        unused = ("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement")
        flags = dict.fromkeys((*unused, "encipher_only", "decipher_only"), False)
        builder = builder.add_extension(x509.KeyUsage(key_cert_sign=True, crl_sign=True, **flags), critical=True)
    return key, builder.sign(issuer_key, hashes.SHA256())


def channel(target: str, **credentials: Any) -> Any:
    """Return a gRPC channel. The paths ``root``, ``chain`` and ``key`` enable mutual TLS."""
    if not credentials:
        return grpc.aio.insecure_channel(target)
    contents = {n: p.read_bytes() if p else None for n, p in credentials.items()}
    tls = grpc.ssl_channel_credentials(contents["root"], contents.get("key"), contents.get("chain"))
    return grpc.aio.secure_channel(target, tls)
