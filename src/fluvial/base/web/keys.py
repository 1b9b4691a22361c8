"""API keys: who may publish to and read from what, and at which rate.

The file holds no key, only SHA-256 digests. A key is 256 random bits and cannot be guessed, so a slow hash would only
slow down the gateway. The file is read again when it changes. Rates are limited by a token bucket per key that holds
one second's worth.
"""

import fcntl
import hashlib
import hmac
import json
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from fluvial.base.formats.versions import KEY_FILE
from fluvial.base.upgrade.key_files import upgrade_keys
from fluvial.errors import FluvialError

KEY_FORMAT = re.compile(r"flv_([0-9a-f]{8})_([A-Za-z0-9_-]{43})")
NAME_FORMAT = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

# Permissions to read, besides the name of one view. No view can have one of these names.
ALL_VIEWS = "all-views"
# Tables have columns that no view shows, so `ALL_VIEWS` does not include them.
ALL_TABLES = "all-tables"
STATUS_PERMISSION = "deployment-status"
TABLE_PREFIX = "table:"

# Begins the `raw_name` of a table.
RAW_PREFIX = "raw:"


def raw_name(table: str) -> str:
    """Return the name by which readers refer to the rows of a table, even if a view has the same name."""
    return RAW_PREFIX + table.lower()


def name_permission(name: str) -> str:
    """Return the permission to read a view, or a table that is given by its `raw_name`."""
    return TABLE_PREFIX + name.removeprefix(RAW_PREFIX) if name.startswith(RAW_PREFIX) else name


class ApiKeyError(FluvialError):
    """A key cannot be created, found or read."""


@dataclass(frozen=True, slots=True)
class Grant:
    """Permissions of a caller. Empty ``topics`` mean all topics; but with ``tables`` and no topics, the caller can only read.

    ``prefix`` is the required beginning of each event's record key. ``tables`` has the permissions to read: names of views,
    ``table:NAME``, `ALL_VIEWS`, `ALL_TABLES` or `STATUS_PERMISSION`. A rate of 0 means the server's default.
    """

    name: str
    topics: tuple[str, ...] = ()
    prefix: str = ""
    events_per_second: float = 0.0
    tables: tuple[str, ...] = ()
    requests_per_second: float = 0.0

    def may_publish(self, topic: str) -> bool:
        """Whether events may be published to a topic."""
        return topic in self.topics or not (self.topics or self.tables)

    def may_read(self, table: str) -> bool:
        """Whether a view may be read, or a table that is given by its `raw_name`."""
        if table.startswith(RAW_PREFIX):
            return ALL_TABLES in self.tables or name_permission(table) in map(str.lower, self.tables)
        return table in self.tables or ALL_VIEWS in self.tables


ANONYMOUS = Grant("anyone")
ANONYMOUS_READER = Grant("anyone", tables=(ALL_VIEWS, ALL_TABLES))


@dataclass(frozen=True, slots=True)
class StoredKey:
    """An API key as it is stored, with only its digest. ``created``, ``revoked`` and ``expires`` are ISO 8601 times."""

    id: str
    digest: str
    name: str
    topics: tuple[str, ...]
    prefix: str
    events_per_second: float
    created: str
    revoked: str | None = None
    tables: tuple[str, ...] = ()
    requests_per_second: float = 0.0
    expires: str | None = None

    @property
    def grant(self) -> Grant:
        """The permissions of the key."""
        return Grant(self.name, self.topics, self.prefix, self.events_per_second, self.tables, self.requests_per_second)

    @property
    def expired(self) -> bool:
        """Whether the key's expiry date has passed."""
        return self.expires is not None and datetime.fromisoformat(self.expires) <= datetime.now(UTC)

    @property
    def valid(self) -> bool:
        """Whether the key is neither revoked nor expired."""
        return self.revoked is None and not self.expired


class KeyFile:
    """The keys of one deployment, in a JSON file that only its owner can read."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._stamp: tuple[int, int, int] | None = None
        self._keys: dict[str, StoredKey] = {}

    def grant(self, key: str) -> Grant | None:
        """Return the permissions of a key, or None if it is not valid; every wrong key takes the same time."""
        match = KEY_FORMAT.fullmatch(key)
        stored = self._read().get(match[1]) if match else None
        digest = digest_key(key)
        same = hmac.compare_digest(digest, stored.digest if stored else digest_key(""))
        return stored.grant if stored and same and stored.valid else None

    def all(self) -> list[StoredKey]:
        """Return all keys, oldest first."""
        return sorted(self._read().values(), key=lambda k: k.created)

    def add(
        self,
        name: str,
        topics: tuple[str, ...],
        prefix: str = "",
        events_per_second: float = 0.0,
        *,
        tables: tuple[str, ...] = (),
        requests_per_second: float = 0.0,
        expires: datetime | None = None,
    ) -> str:
        """Create a key and return it. Only its digest is stored, so it cannot be shown again. By default it never expires.

        Raises:
            ApiKeyError: the name is in use or invalid, or the key would have no permissions.
        """
        if not topics and not tables:
            raise ApiKeyError(f"the key {name} would have no permissions", hint="add --publish TABLE or --read VIEW")
        if not NAME_FORMAT.fullmatch(name):
            raise ApiKeyError(
                f"{name!r} is not a valid key name", hint="use letters, digits, dots and dashes; at most 64"
            )
        key = generate_key()
        number = key.split("_")[1]
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        until = None if expires is None else expires.astimezone(UTC).isoformat(timespec="milliseconds")
        stored = StoredKey(
            number,
            digest_key(key),
            name,
            topics,
            prefix,
            events_per_second,
            now,
            None,
            tables,
            requests_per_second,
            until,
        )
        if stored.expired:
            raise ApiKeyError(f"the key {name} would already have expired", hint="use a later time, e.g. --expires 90d")
        with self._exclusive():
            if any(k.name == name and k.valid for k in self._read().values()):
                raise ApiKeyError(f"a key named {name} already exists", hint=f"first run `fluvial keys revoke {name}`")
            self._write(stored)
        return key

    def revoke(self, name: str) -> StoredKey:
        """Revoke a key by its name or id.

        Raises:
            ApiKeyError: there is no such key, or it is already revoked.
        """
        with self._exclusive():
            named = [k for k in self._read().values() if name in (k.name, k.id) and k.revoked is None]
            chosen = min(
                named, key=lambda k: k.expired, default=None
            )  # an expired key may have a successor of the same name
            if chosen is None:
                raise ApiKeyError(f"there is no key {name}", hint="`fluvial keys list` shows all keys")
            gone = replace(chosen, revoked=datetime.now(UTC).isoformat(timespec="milliseconds"))
            self._write(gone)
        return gone

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Lock the file: concurrent changes could lose a new key or restore a revoked one."""
        lock = self._path.with_name(f"{self._path.name}.lock")
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with open(os.open(lock, os.O_CREAT | os.O_RDONLY, 0o644)) as file:
                with suppress(OSError):  # some network file systems have no locks
                    fcntl.flock(file, fcntl.LOCK_EX)
                yield
        except OSError as e:
            raise ApiKeyError(f"cannot change {self._path}: {e}", hint="run this as the owner of the file") from None

    def _write(self, key: StoredKey) -> None:
        keys = self._read() | {key.id: key}
        new = self._path.with_suffix(f".{os.getpid()}.new")
        with open(os.open(new, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600), "w") as file:
            with suppress(OSError):  # root may create keys for a gateway of another user
                os.fchown(file.fileno(), self._path.stat().st_uid, self._path.stat().st_gid)
            json.dump(KEY_FILE.add_version({"keys": list(map(asdict, keys.values()))}), file, indent=1)
            file.flush()
            os.fsync(file.fileno())
        new.replace(self._path)

    def _read(self) -> dict[str, StoredKey]:
        try:
            stat = self._path.stat()
        except FileNotFoundError:
            self._keys, self._stamp = {}, None
            return self._keys
        # File times can have a resolution of milliseconds, and a new file may reuse the inode of a deleted one.
        stamp = (stat.st_mtime_ns, stat.st_ino, stat.st_size)
        if stamp != self._stamp:
            self._keys = _parsed(self._path)
            self._stamp = stamp
        return self._keys


def _parsed(path: Path) -> dict[str, StoredKey]:
    try:
        data: dict[str, Any] = KEY_FILE.parse(path.read_text(), str(path))
        field_names = [field.name for field in fields(StoredKey)]
        for key in data["keys"]:
            KEY_FILE.require_known_fields(dict(key), field_names, str(path))
        keys = [
            StoredKey(**{**key, "topics": tuple(key["topics"]), "tables": tuple(key.get("tables", ()))})
            for key in upgrade_keys(data)
        ]
    except OSError as e:
        raise ApiKeyError(f"cannot read {path}: {e}", hint="run this as the owner of the file") from None
    except (ValueError, KeyError, TypeError) as e:
        raise ApiKeyError(f"{path} is not a valid key file: {e}", hint="restore or delete it") from None
    return {k.id: k for k in keys}


def generate_key() -> str:
    """Return a new key in the `KEY_FORMAT`, whose first group is its id."""
    return f"flv_{secrets.token_hex(4)}_{secrets.token_urlsafe(32)}"


def digest_key(key: str) -> str:
    """Return what is kept of a key in order to recognize it."""
    return hashlib.sha256(key.encode()).hexdigest()


class RateLimiter:
    """Allows each key ``default`` events per second (0: unlimited), or its ``own`` rate, in bursts of one second.

    A batch that is larger than a burst is allowed when the bucket is full; the next batch then waits longer.
    """

    def __init__(
        self,
        default: float,
        clock: Callable[[], float] = time.monotonic,
        own: Callable[[Grant], float] = lambda grant: grant.events_per_second,
    ) -> None:
        self._default = default
        self._clock = clock
        self._own = own
        self._buckets: dict[str, tuple[float, float]] = {}

    def wait_seconds(self, grant: Grant, events: int) -> float:
        """Take ``events`` from the key's bucket and return 0; or take nothing and return how long to wait."""
        wait = self.missing_seconds(grant, events)
        if not wait and self._rate(grant):
            tokens, then = self._buckets[grant.name]
            self._buckets[grant.name] = (tokens - events, then)
        return wait

    def missing_seconds(self, grant: Grant, events: int) -> float:
        """Return how long it takes until ``events`` can be taken; 0 if they can be taken now."""
        rate = self._rate(grant)
        if not rate:
            return 0.0
        now = self._clock()
        tokens, then = self._buckets.get(grant.name, (rate, now))
        tokens = min(rate, tokens + (now - then) * rate)
        self._buckets[grant.name] = (tokens, now)
        needed = min(events, rate)
        return max((needed - tokens) / rate, 0.001) if tokens < needed else 0.0

    def _rate(self, grant: Grant) -> float:
        return self._own(grant) or self._default
