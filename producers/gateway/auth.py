"""Authenticates the gateway's clients by their Authorization header: with API keys and, if configured, JWTs.

The result is a `Grant`, which names the client and says to which topics, and with which prefix of record keys, it may publish.

The public keys of a JWT issuer come from a PEM file, or from a JSON Web Key Set (RFC 7517) in a file or at a URL. Issuers
replace their keys regularly. So a file is read again when it changes, and a URL every few minutes.
"""

import hmac
import json
import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import jwt

from fluvial.base.web.keys import ANONYMOUS, KEY_FORMAT, Grant, KeyFile, digest_key
from fluvial.errors import SettingsError
from fluvial.settings import GatewaySettings

log = logging.getLogger(__name__)

ALGORITHMS = ("RS256", "ES256", "EdDSA")
# How often keys are read again, and how soon after an unknown key. Requests with the old keys do not wait for it.
REFRESH_SECONDS, UNKNOWN_KEY_SECONDS = 300.0, 30.0
FETCH_SECONDS = 10.0
# For the key that `fluvial run --serve` prints. No stored key can have this name.
TEMPORARY_GRANT = Grant("run --serve")

# Keys by id. A PEM file has one key, whose id is unknown (None).
Keys = Mapping[str | None, Any]


class IssuerKeys:
    """The current keys of an issuer. ``fetch`` returns the content of a URL."""

    def __init__(
        self,
        source: str,
        fetch: Callable[[str], bytes] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Read the keys. ``source`` is a path or an https URL.

        Raises:
            SettingsError: there is no usable key. At a URL, the keys may also become available later.
        """
        self._source = source
        self._fetch = fetch or _fetched
        self._clock = clock
        self._is_url = "://" in source
        self._stamp: tuple[int, int] | None = None
        self._keys: Keys = {}
        self._reading = threading.Lock()
        if self._is_url and not source.startswith("https://"):
            raise SettingsError(f"gateway.jwt_public_key: {source} is not an https URL", hint="use https://…")
        try:
            self._read()
        except (OSError, ValueError, httpx.HTTPError) as e:
            if not self._is_url:
                raise SettingsError(
                    f"gateway.jwt_public_key: {source}: {e}",
                    hint="use a PEM file that begins with BEGIN PUBLIC KEY, or a JSON Web Key Set",
                ) from None
            self._log_failure(e)

    def find(self, key_id: str | None) -> Any:
        """Return the key of a token, or None. Keys are refreshed in the background."""
        known = None in self._keys or key_id in self._keys
        age = self._clock() - self._read_at
        if (
            age >= REFRESH_SECONDS
            or (not known and age >= UNKNOWN_KEY_SECONDS)
            or (not self._is_url and self._changed())
        ):
            self._refresh()
        keys = self._keys
        if None in keys:
            return keys[None]
        if key_id is None and len(keys) == 1:
            return next(iter(keys.values()))
        return keys.get(key_id)

    def _refresh(self) -> None:
        if not self._reading.acquire(blocking=False):
            return
        if self._is_url:
            threading.Thread(target=self._try_to_read, daemon=True).start()
        else:
            self._try_to_read()

    def _try_to_read(self) -> None:
        try:
            self._read()
        except (OSError, ValueError, httpx.HTTPError) as e:
            self._log_failure(e)
        finally:
            self._reading.release()

    def _log_failure(self, error: Exception) -> None:
        log.warning("gateway.jwt_public_key: %s: %s; the earlier keys stay valid", self._source, error)

    def _read(self) -> None:
        self._read_at = self._clock()
        if self._is_url:
            self._keys = parse_keys(self._fetch(self._source))
            return
        self._stamp = self._stat()
        self._keys = parse_keys(Path(self._source).read_bytes())

    def _stat(self) -> tuple[int, int]:
        found = Path(self._source).stat()
        return found.st_mtime_ns, found.st_ino

    def _changed(self) -> bool:
        try:
            return self._stat() != self._stamp
        except OSError:
            return False


def parse_keys(content: bytes) -> Keys:
    """Return the keys of a PEM file or of a JSON Web Key Set. Keys of other types are skipped.

    Raises:
        ValueError: there is no key of type RSA, P-256 or Ed25519.
    """
    text = content.decode()
    if not text.lstrip().startswith("{"):
        return {None: _load_pem_key(text)}
    listed = json.loads(text).get("keys")
    keys: dict[str | None, Any] = {}
    for one in listed if isinstance(listed, list) else ():
        try:
            key = jwt.PyJWK(one)
        except jwt.PyJWTError, ValueError, TypeError, AttributeError:
            continue
        if key.algorithm_name in ALGORITHMS and one.get("use", "sig") == "sig":
            keys[key.key_id or ""] = key
    if not keys:
        raise ValueError("the JSON Web Key Set has no key for RS256, ES256 or EdDSA")
    return keys


def _fetched(url: str) -> bytes:
    answer = httpx.get(url, timeout=FETCH_SECONDS, follow_redirects=False)
    answer.raise_for_status()
    return answer.content


def _load_pem_key(text: str) -> jwt.Key:
    for algorithm in ALGORITHMS:
        with suppress(jwt.PyJWTError, ValueError, TypeError):
            return jwt.Key.load(text, algorithm)
    raise ValueError("not a public key of type RSA, P-256 or Ed25519")


CLOCK_DIFFERENCE_SECONDS = 30
SCHEME = "bearer "
MAX_CREDENTIAL_LENGTH = 8192


def authenticator(settings: GatewaySettings, key_digest: str | None = None) -> Callable[[str | None], Grant | None]:
    """Return the function that checks Authorization headers with these settings.

    ``key_digest`` is that of a further key, which is in no file and may publish to all topics.

    Raises:
        SettingsError: the JWT settings are incomplete, or the public key cannot be read.
    """
    keys = KeyFile(settings.keys_file)
    if settings.auth == "none":
        # Some senders, such as Telegraf, always send a token. So only one in the form of an API key is checked.
        return lambda header: keys.grant(key[0]) if (key := KEY_FORMAT.search(header or "")) else ANONYMOUS
    tokens = _token_check(settings)

    def authenticate(header: str | None) -> Grant | None:
        if header is None or header[: len(SCHEME)].lower() != SCHEME or len(header) > MAX_CREDENTIAL_LENGTH:
            return None
        credential = header[len(SCHEME) :].strip()
        if credential.count(".") == 2 and tokens is not None:
            return tokens(credential)
        if key_digest is not None and hmac.compare_digest(digest_key(credential), key_digest):
            return TEMPORARY_GRANT
        return keys.grant(credential)

    return authenticate


def _token_check(settings: GatewaySettings) -> Callable[[str], Grant | None] | None:
    """Return the function that verifies a JWT, or None if JWTs are not configured."""
    given = (settings.jwt_public_key, settings.jwt_issuer, settings.jwt_audience)
    if not any(given):
        return None
    path, issuer, audience = given
    if path is None or issuer is None or audience is None:
        raise SettingsError(
            "gateway.jwt_public_key, jwt_issuer and jwt_audience must be set together", hint="set all three, or none"
        )
    keys = IssuerKeys(path)

    def check(token: str) -> Grant | None:
        try:
            key = keys.find(jwt.get_unverified_header(token).get("kid"))
            if key is None:
                return None
            claims = jwt.decode(
                token, key, list(ALGORITHMS), issuer=issuer, audience=audience, leeway=CLOCK_DIFFERENCE_SECONDS,
                options={"require": ["exp", "iss", "aud", "sub"]},
            )  # fmt: skip
        except jwt.PyJWTError, ValueError, TypeError:
            return None
        return _grant(claims)

    return check


def _grant(claims: dict[str, Any]) -> Grant | None:
    """Return what a token allows by its claims ``topics`` (a list, required) and ``prefix``; None if they are invalid."""
    topics, prefix = claims.get("topics"), claims.get("prefix", "")
    if not isinstance(topics, list) or not topics or not isinstance(prefix, str):
        return None
    return Grant(f"jwt:{claims['sub']}", tuple(str(t) for t in topics), prefix)
