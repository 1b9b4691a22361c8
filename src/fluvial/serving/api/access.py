"""Access control of the API: it authenticates API keys, limits their request rates, and decides what each may read.

The grant of an API key lists the tables that it may read, which here are usually views. It can have a "prefix", which restricts
the caller to series whose key begins with an id, such as that of a sensor, that starts with the prefix. Views without such ids
are closed to that caller.
"""

import time
from base64 import b64decode
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from fluvial.base.query import key_text
from fluvial.base.web.access_log import log_user
from fluvial.base.web.keys import ALL_TABLES, Grant, RateLimiter, name_permission, raw_name
from fluvial.serving.alerts.stored import TABLE as ALERTS
from fluvial.serving.api.problems import ApiError
from fluvial.serving.sql import Permissions
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView

MAX_CREDENTIAL_LENGTH = 1_024
RECHECK_SECONDS = 1.0
# An upgraded keyspace can have events in this Cassandra table, so it is not among "all views".
_LEGACY_EVENTS_TABLE = "sensor_readings"

Authenticate = Callable[[str], Grant | None]


@dataclass(frozen=True, slots=True)
class SeriesById:
    """What the prefix of an API key can restrict: series whose key begins with an id, such as that of a sensor.

    ``tables`` contain such series, and so do the alerts of the views among them. ``event_tables`` are the Cassandra
    tables that hold events instead of results, so that the permission for all views does not include them.
    """

    tables: frozenset[str] = frozenset()
    event_tables: frozenset[str] = frozenset()


NOTHING_BY_ID = SeriesById()


@dataclass(frozen=True, slots=True)
class ReadAccess:
    """What a caller may read: the tables of its grant and, if that has a prefix, only series whose id begins with it."""

    grant: Grant
    by_id: SeriesById
    # Returns the current permissions of the caller's API key.
    renewed: Callable[[], Grant | None]

    @property
    def begin(self) -> str:
        """The beginning of all keys that the caller may read, as text (`fluvial.base.query.key_text`)."""
        return key_text((self.grant.prefix,))

    def may_read(self, table: str) -> bool:
        """Return whether the caller may read a table at all."""
        return self._is_granted(table) and (not self.grant.prefix or table in self.by_id.tables)

    def _is_granted(self, table: str) -> bool:
        if table in self.by_id.event_tables:
            return table in self.grant.tables or ALL_TABLES in self.grant.tables
        return self.grant.may_read(table)

    @property
    def may_read_events(self) -> bool:
        """Whether the caller may read all rows of all tables."""
        return ALL_TABLES in self.grant.tables and not self.grant.prefix

    def check_table(self, table: str) -> None:
        """Check that the caller may read a table.

        Raises:
            ApiError: the API key does not include the table, or has a prefix that cannot restrict it.
        """
        if not self._is_granted(table):
            name = name_permission(table)
            raise ApiError(
                "forbidden", f"the API key has no read access to {name}", where="table",
                hint=f"`fluvial keys add NAME --read {name}` creates one that has",
            )  # fmt: skip
        if not self.may_read(table):
            name = name_permission(table)
            raise ApiError(
                "forbidden", f"the API key is restricted to ids that begin with {self.grant.prefix!r}, but {name} has none",
                where="table", hint="use an API key without a prefix",
            )  # fmt: skip

    def check_series(self, key: Sequence[Any]) -> None:
        """Check that the caller may read a series of a table that it may read.

        Raises:
            ApiError: its id does not begin with the prefix of the API key.
        """
        if not str(key[0] if key else "").startswith(self.grant.prefix):
            raise ApiError(
                "forbidden", f"the API key can only read ids that begin with {self.grant.prefix!r}", where="key",
                hint="remove other ids, or use another API key",
            )  # fmt: skip

    def narrowed(self, prefix: str) -> str | None:
        """Return the longer of a requested key prefix and the caller's own prefix; None if they exclude each other."""
        if prefix.startswith(self.begin):
            return prefix
        return self.begin if self.begin.startswith(prefix) else None

    @property
    def permissions(self) -> Permissions:
        """The caller's restrictions in the form that SQL statements use.

        The prefix is checked for each alert, because a Cassandra partition of alerts mixes all series.
        """
        return Permissions(
            lambda table: self.grant.may_read(table) if table == ALERTS else self.may_read(table),
            self.grant.prefix,
            self.may_read_alert,
        )

    def may_read_alert(self, view: str, key: str) -> bool:
        """Return whether the caller may read an alert on a series of a view."""
        return not self.grant.prefix or (view in self.by_id.tables and key.startswith(self.begin))


class KeyCheck:
    """Checks the caller's API key again during long responses, at most once per `RECHECK_SECONDS`."""

    def __init__(self, access: ReadAccess) -> None:
        self._access = access
        self._due = time.monotonic() + RECHECK_SECONDS

    def __call__(self) -> None:
        """Check that the API key has not changed since the beginning of the response.

        Raises:
            ApiError: it was revoked or changed.
        """
        now = time.monotonic()
        if now < self._due:
            return
        self._due = now + RECHECK_SECONDS
        if self._access.renewed() != self._access.grant:
            raise ApiError(
                "unauthenticated", f"the API key {self._access.grant.name} was revoked or changed", where="Authorization",
                hint="use another API key",
            )  # fmt: skip


class AccessControl:
    """Checks API keys and rate limits.

    Args:
        anyone: what a request without credentials may read; None if it is refused. Credentials are checked in either case.
        by_id: what prefixes can restrict.
    """

    def __init__(
        self,
        authenticate: Authenticate,
        requests_per_second: float,
        anyone: Grant | None,
        by_id: SeriesById = NOTHING_BY_ID,
    ) -> None:
        self._authenticate = authenticate
        self._anyone = anyone
        self.by_id = by_id
        self._rates = RateLimiter(requests_per_second, own=lambda grant: grant.requests_per_second)

    @property
    def open(self) -> bool:
        """Whether requests need no API key."""
        return self._anyone is not None

    def authorize(self, header: str | None) -> ReadAccess:
        """Return what the caller may read.

        Raises:
            ApiError: the API key is missing, invalid or without read access, or there are too many requests.
        """
        access = self.identify(header)
        self.count_request(access.grant)
        return access

    def identify(self, header: str | None) -> ReadAccess:
        """Return what the caller may read, without counting a request.

        Raises:
            ApiError: the API key is missing, invalid or without read access.
        """
        return ReadAccess(self._grant(header), self.by_id, lambda: self._look_up(header))

    def key_name(self, access: ReadAccess) -> str | None:
        """Return the name of the caller's API key, by which work is queued fairly; None for a caller without a key."""
        return None if access.grant is self._anyone else access.grant.name

    def count_request(self, grant: Grant) -> None:
        """Count a request against the rate of its API key.

        Raises:
            ApiError: there are too many requests.
        """
        wait = self._rates.wait_seconds(grant, 1)
        if wait:
            raise ApiError(
                "too-fast", f"{grant.name} exceeds its rate limit", retry_after_seconds=wait, hint="retry later"
            )

    def _look_up(self, header: str | None) -> Grant | None:
        if header is None:
            return self._anyone
        key = _api_key(header)
        return None if key is None else self._authenticate(key)

    def _grant(self, header: str | None) -> Grant:
        if header is None and self._anyone is not None:
            return self._anyone
        hint = "send Authorization: Bearer <key>; `fluvial keys add NAME --read all-views` creates one"
        if self.open:
            hint += ". This API also answers requests without that header"
        if _api_key(header) is None:
            raise ApiError("unauthenticated", "the request has no API key", where="Authorization", hint=hint)
        grant = self._look_up(header)
        if grant is None:
            raise ApiError(
                "unauthenticated", "the API key is unknown, expired or revoked", where="Authorization", hint=hint
            )
        if not grant.tables:
            raise ApiError(
                "forbidden", f"the API key {grant.name} has no read access", where="Authorization",
                hint="`fluvial keys add NAME --read all-views` creates one that has",
            )  # fmt: skip
        return grant


def _api_key(header: str | None) -> str | None:
    """Return the API key of an Authorization header; None if it has none.

    It is a bearer token or, from proxies with single sign-on, the password of Basic authentication. The user name is that of
    the person who is signed in; only the access log uses it.
    """
    if header is None or len(header) > MAX_CREDENTIAL_LENGTH:
        return None
    scheme, _, credentials = header.partition(" ")
    if scheme.lower() == "bearer":
        return credentials.strip()
    if scheme.lower() != "basic":
        return None
    try:
        user, separator, key = b64decode(credentials, validate=True).decode().partition(":")
    except ValueError:
        return None
    log_user(user)
    return key if separator else None


def _is_by_id(view: PlannedView, topics_with_ids: Collection[str]) -> bool:
    """Return whether a view's key begins with the record key of its table, and no row depends on records of another id.

    To combine the records of several ids, as in a rank or a share of the total, it would need a repartition.
    """
    outputs = {column.name: output for column, output in zip(view.columns, view.outputs, strict=True)}
    # The last repartition of an alert only moves finished rows.
    nodes = view.outline_nodes[:-1] if view.declared.alert else view.outline_nodes
    return (
        bool(view.key)
        and all(view.topics[node.traits.place] in topics_with_ids for node in nodes)
        and nodes[-1].traits.partitioning == (outputs[view.key[0]],)
    )


def series_by_id(catalog: Catalog, pseudonyms: str) -> SeriesById:
    """Return the views and tables whose keys start with the id to which gateways apply a key's prefix.

    That id is the record key of an event topic, such as ``sensor_id``. Tables with another first
    key column (a site, a network) contain rows of many ids. If the log contains pseudonyms instead of ids
    (``pseudonyms`` as in `fluvial.settings.GatewaySettings`), no prefix applies.
    """
    hidden = {place.strip() for place in pseudonyms.split(",")}
    ids = {name: (t.key,) for name, t in catalog.event_topics.items() if f"{name}:{t.key}" not in hidden}
    views = {view.name for view in catalog.views if _is_by_id(view, ids)}
    stored = {
        raw_name(name) for name, table in catalog.tables.items() if table.key and ids.get(table.topic) == (table.key,)
    }
    return SeriesById(frozenset(views | stored), frozenset({_LEGACY_EVENTS_TABLE} - catalog.results.keys()))
