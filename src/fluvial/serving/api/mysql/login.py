"""The login of MySQL clients, with an API key as the password and any user name.

Only digests of the keys are stored, so the server needs the password itself. MySQL's default method, ``caching_sha2_password``,
has an exchange for that, which clients support without options: over TLS, or encrypted with the server's RSA key.
"""

import itertools
import secrets
from collections.abc import AsyncGenerator, Callable
from functools import cache
from typing import Any

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from mysql_mimic.auth import AuthPlugin, Forbidden, IdentityProvider, Success, User

from fluvial.serving.api.problems import ApiError

_SEND_PASSWORD, _ASK_FOR_PUBLIC_KEY = b"\x04", b"\x02"
_NONCE_BYTES = 20
_RSA_BITS = 2_048


class ApiKeyLogin(AuthPlugin):  # type: ignore[misc]
    """The login of one connection. ``accept`` gets the password, and raises `ApiError` if it is no key with read access."""

    name = client_plugin_name = "caching_sha2_password"

    def __init__(self, accept: Callable[[str], None], is_encrypted: Callable[[], bool]) -> None:
        self._accept = accept
        self._is_encrypted = is_encrypted

    async def auth(self, auth_info: Any = None) -> AsyncGenerator[Any, Any]:
        """Yield the messages to the client, and then the decision."""
        if auth_info is None:
            nonce = new_nonce()
            auth_info = yield nonce + b"\0"
        else:
            nonce = auth_info.handshake_auth_data[:_NONCE_BYTES]
        password = b""
        if auth_info.data.strip(b"\0"):
            password = (yield _SEND_PASSWORD).data
            # MariaDB's client sends it unencrypted if it would have liked TLS. Without TLS, the server is on loopback.
            if not self._is_encrypted() and (password == _ASK_FOR_PUBLIC_KEY or len(password) == _RSA_BITS // 8):
                encrypted = (yield _public_key()).data if password == _ASK_FOR_PUBLIC_KEY else password
                password = _decrypt(encrypted, nonce)
        try:
            self._accept(password.rstrip(b"\0").decode(errors="replace"))
        except ApiError as error:
            yield Forbidden(f"{error.message}; the password is an API key: `fluvial keys add NAME --read all-views`")
        else:
            yield Success(auth_info.username)


class OneLogin(IdentityProvider):  # type: ignore[misc]
    """All user names have the same login."""

    def __init__(self, login: Any) -> None:
        self._login = login

    def get_plugins(self) -> list[Any]:
        """Return the login."""
        return [self._login]

    async def get_user(self, username: str) -> Any:
        """Return a user of any name."""
        return User(username, auth_plugin=self._login.name)


def new_nonce() -> bytes:
    """Return a challenge. Some clients read it as text."""
    return secrets.token_urlsafe(_NONCE_BYTES)[:_NONCE_BYTES].encode()


@cache
def _private_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65_537, key_size=_RSA_BITS)


def _public_key() -> bytes:
    public_key = _private_key().public_key()
    return public_key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def _decrypt(encrypted: bytes, nonce: bytes) -> bytes:
    digest = hashes.SHA1()  # noqa: S303 (the protocol prescribes it)
    try:
        masked = _private_key().decrypt(encrypted, padding.OAEP(padding.MGF1(digest), digest, None))
    except ValueError:
        return b""
    return bytes(a ^ b for a, b in zip(masked, itertools.cycle(nonce)))
