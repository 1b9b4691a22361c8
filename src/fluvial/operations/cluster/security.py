"""Certificates, passwords and tokens of a secured local cluster, and the settings of its users.

All are in one folder that only its owner can read.
"""

import base64
import hmac
import json
import os
import secrets
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

ADMIN = "fluvial-admin"
# A user for each service, with the name that `fluvial init --rights create` uses by default.
SERVICES = (
    "init", "gateway", "import", "feed", "worker", "sink", "api", "notifier", "archive", "dead-letters", "erase",
    "audit", "status", "copier",
)  # fmt: skip
USERS = (ADMIN, *(f"fluvial-{service}" for service in SERVICES))
SCRAM = "org.apache.kafka.common.security.scram.ScramLoginModule"
HOST = "127.0.0.1"
BROKER = "fluvial-broker"
# Cassandra's certificate only has this name, as if the addresses of its nodes could change.
CASSANDRA_NAME = "cassandra.fluvial.test"
ISSUER = AUDIENCE = "fluvial-local-cluster"
VALID = timedelta(days=3650)

Sections = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True)
class Security:
    """The secrets in ``folder``, after `create`."""

    folder: Path

    @property
    def ca(self) -> Path:
        """The CA certificate of all servers and clients."""
        return self.folder / "ca.pem"

    @property
    def key_set(self) -> Path:
        """The public key of the tokens, as a JSON Web Key Set."""
        return self.folder / "tokens.json"

    def certificate(self, name: str) -> Path:
        """Return the file with certificate and private key of a user, of `BROKER` or of `CASSANDRA_NAME`."""
        return self.folder / name / "certificate.pem"

    def password(self, user: str) -> str:
        """Return a user's password, which is also the client secret for tokens. All derive from one random secret."""
        digest = hmac.digest((self.folder / "secret").read_bytes(), user.encode(), "sha256")
        return base64.urlsafe_b64encode(digest[:24]).decode()

    def token(self, user: str, lifetime: timedelta = VALID) -> str:
        """Return a signed token (JWT), which Kafka and the registry accept."""
        import jwt

        now = datetime.now(UTC)
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": user, "iat": now, "exp": now + lifetime}
        key = jwt.Key.load((self.folder / "tokens.pem").read_bytes(), "RS256")
        return jwt.encode(claims, key, "RS256", {"kid": "1"})

    def public_key(self) -> str:
        """Return the public key of the tokens in base64 (DER)."""
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

        key = load_pem_private_key((self.folder / "tokens.pem").read_bytes(), None).public_key()
        return base64.b64encode(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).decode()

    def client_tls(self) -> ssl.SSLContext:
        """Return a TLS context that trusts the servers."""
        return ssl.create_default_context(cafile=self.ca)

    def create(self) -> None:
        """Create all secrets, unless a complete set exists."""
        if self.key_set.exists():
            return
        write_private(self.folder / "secret", secrets.token_bytes(32))
        authority = _Authority()
        write_private(self.ca, authority.certificate)
        write_private(self.certificate(BROKER), authority.issue(BROKER, HOST))
        write_private(self.certificate(CASSANDRA_NAME), authority.issue(CASSANDRA_NAME, CASSANDRA_NAME))
        for user in USERS:
            write_private(self.certificate(user), authority.issue(user, user))
        self._create_signing_key()

    def _create_signing_key(self) -> None:
        from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key
        from jwt.algorithms import RSAAlgorithm

        key = generate_private_key(65537, 2048)
        write_private(self.folder / "tokens.pem", _pem(key))
        public = RSAAlgorithm.to_jwk(key.public_key(), as_dict=True)
        write_private(
            self.key_set, json.dumps({"keys": [{**public, "kid": "1", "use": "sig", "alg": "RS256"}]}).encode()
        )

    def settings(self, user: str, servers: Sections) -> dict[str, dict[str, Any]]:
        """Add a user's password and token to the settings of the servers."""
        password, ca = self.password(user), str(self.ca)
        added = {
            "kafka": {
                "security_protocol": "SASL_SSL", "ssl_ca_location": ca, "sasl_mechanism": "SCRAM-SHA-512",
                "sasl_username": user, "sasl_password": password,
            },
            "registry": {"ssl_ca_location": ca, "bearer_token": self.token(user)},
            "cassandra": {
                "ssl_ca_location": ca, "ssl_server_name": CASSANDRA_NAME, "username": user, "password": password,
            },
        }  # fmt: skip
        return {section: {**values, **added.get(section, {})} for section, values in servers.items()}

    def write_settings(self, servers: Sections, certificate_brokers: str, token_url: str) -> None:
        """Write the settings of each user, for fluvial and for Kafka's Java tools.

        There is a file for each login that Kafka supports. ``certificate_brokers`` are the brokers' addresses for clients with
        certificates.
        """
        for user in USERS:
            folder, settings = self.folder / user, self.settings(user, servers)
            write_private(folder / "password.toml", _toml(settings))
            if "kafka" not in servers:
                continue
            kafka = settings["kafka"]
            encrypted = {name: value for name, value in kafka.items() if not name.startswith("sasl_")}
            certificate = {
                "brokers": certificate_brokers, "security_protocol": "SSL",
                "ssl_certificate_location": str(self.certificate(user)),
            }  # fmt: skip
            write_private(folder / "certificate.toml", _toml(settings | {"kafka": encrypted | certificate}))
            token = {
                "sasl_mechanism": "OAUTHBEARER", "oauth_token_url": token_url, "oauth_client_id": user,
                "oauth_client_secret": self.password(user),
            }  # fmt: skip
            write_private(folder / "token.toml", _toml(settings | {"kafka": encrypted | token}))
            login = f'{SCRAM} required username="{user}" password="{self.password(user)}";'
            java = {
                "bootstrap.servers": kafka["brokers"], "security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512",
                "sasl.jaas.config": login, "ssl.truststore.type": "PEM", "ssl.truststore.location": self.ca,
            }  # fmt: skip
            write_private(folder / "java.properties", properties_text(java).encode())


def _toml(sections: Sections) -> bytes:
    """Return settings as TOML: strings and numbers have the same form in JSON."""
    lines = []
    for section, values in sections.items():
        lines += [f"[{section}]", *(f"{name} = {json.dumps(value)}" for name, value in values.items()), ""]
    return "\n".join(lines).encode()


def properties_text(properties: Mapping[str, object]) -> str:
    """Return a Java properties file."""
    return "".join(f"{name}={value}\n" for name, value in properties.items())


class _Authority:
    """A certificate authority. Its private key is never stored."""

    def __init__(self) -> None:
        from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key

        self._key = generate_private_key(SECP256R1())
        self.certificate = self._sign("fluvial-ca", self._key.public_key(), None)

    def issue(self, name: str, host: str) -> bytes:
        """Return a private key and its certificate (PEM), for a common name and a DNS name or IP address."""
        from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key

        key = generate_private_key(SECP256R1())
        return _pem(key) + self._sign(name, key.public_key(), host)

    def _sign(self, name: str, key: Any, host: str | None) -> bytes:
        """Return a certificate, of the authority itself if ``host`` is None."""
        from cryptography import x509
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.serialization import Encoding

        def named(common_name: str) -> x509.Name:
            return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])

        is_ca = host is None
        usage = dict.fromkeys(
            (
                "content_commitment",
                "key_encipherment",
                "data_encipherment",
                "key_agreement",
                "encipher_only",
                "decipher_only",
            ),
            False,
        )
        now = datetime.now(UTC)
        builder = (
            x509.CertificateBuilder(named("fluvial-ca"), named(name), key, x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + VALID)
            .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
            .add_extension(x509.KeyUsage(not is_ca, key_cert_sign=is_ca, crl_sign=is_ca, **usage), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        if host is not None:
            address = x509.IPAddress(ip_address(host)) if host == HOST else x509.DNSName(host)
            builder = builder.add_extension(x509.SubjectAlternativeName([address]), critical=False)
        return builder.sign(self._key, SHA256()).public_bytes(Encoding.PEM)


def _pem(key: Any) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    private: bytes = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return private


def write_private(path: Path, content: bytes) -> None:
    """Write a file, atomically, that only its owner can read."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    partial = path.with_name(path.name + ".partial")
    partial.unlink(missing_ok=True)
    with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as f:
        f.write(content)
    partial.replace(path)
