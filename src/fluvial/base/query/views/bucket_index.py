"""The index of buckets: which time buckets of a view have rows, so that readers can skip the empty ones.

The catalogue of series has only the first and the last hour of a key. One reading from an unset clock puts decades of empty
buckets between them.

An entry for each key and bucket would double the writes of a view with many rare keys. So keys are hashed into `GROUPS`, and an
entry says that some key of a group has had rows in a bucket. Like a Bloom filter, the index can name too many buckets, but never
too few. It contains no ids, and entries are never deleted.

The entries are rows of the catalogue's table, under a name that no view can have. Sinks write them before they commit. They
only count once a marker says that they also cover the rows from before there was an index.
"""

from collections.abc import Sequence
from datetime import date
from functools import cached_property
from typing import Any
from zlib import crc32

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.query.plan import key_text
from fluvial.base.query.tables import CATALOGUE, SHARDS, catalogues_of

GROUPS = 4_096
# Reading this many buckets, even if they are empty, costs about as much as asking the index.
FEW_BUCKETS = 32
_MARKER = "#complete"


def name_index(view: str) -> str:
    """Return the ``table_name`` under which the catalogue has the index of a view."""
    return f"{view}/buckets"


def find_group(text: bytes) -> int:
    """Return the group of a key, from its `key_text` in UTF-8."""
    return crc32(text) % GROUPS


def format_entry(group: int, bucket: date) -> str:
    """Return the ``series`` of an entry. Its shard is the group modulo `SHARDS`."""
    return f"{group:03x},{bucket.isoformat()}"


def parse_bucket(entry: str) -> date:
    """Return the bucket of a result of `format_entry`."""
    return date.fromisoformat(entry.partition(",")[2])


def write_select(keyspace: str) -> str:
    """Return the CQL that lists entries. `bind_marker` or `bind_entries` returns its parameters."""
    return (
        f"SELECT series FROM {protect_name(keyspace)}.{CATALOGUE} "  # noqa: S608 (quoted)
        "WHERE table_name = ? AND shard = ? AND series >= ? AND series <= ?"
    )


def bind_marker(view: str) -> tuple[Any, ...]:
    """Return the parameters that select one row if the index is complete."""
    return name_index(view), 0, _MARKER, _MARKER


def bind_entries(view: str, key: Sequence[Any], first: date, last: date) -> tuple[Any, ...]:
    """Return the parameters that select the entries for the cells of a key, from one bucket to another."""
    group = find_group(key_text(key).encode())
    return name_index(view), group % SHARDS, format_entry(group, first), format_entry(group, last)


def mark_complete(session: Any, keyspace: str, view: str) -> None:
    """Let readers use the index of a view, which must cover all its rows. Blocking."""
    if CATALOGUE in catalogues_of(session, keyspace):
        cql = f"INSERT INTO {protect_name(keyspace)}.{CATALOGUE} (table_name, shard, series) VALUES (?, ?, ?)"  # noqa: S608
        session.execute(prepare_cached(session, cql), (name_index(view), 0, _MARKER))


class BucketIndex:
    """Reads the index of one view, for one query. Its methods block, and raise `DRIVER_ERRORS`."""

    def __init__(self, session: Any, keyspace: str, view: str) -> None:
        self._session = session
        self._keyspace = keyspace
        self._view = view

    @cached_property
    def is_complete(self) -> bool:
        """Whether it covers all rows of the view."""
        return CATALOGUE in catalogues_of(self._session, self._keyspace) and bool(self._select(bind_marker(self._view)))

    def find_buckets(self, key: Sequence[Any], first: date, last: date) -> list[date] | None:
        """Return the buckets in a range that can have rows of a key, ascending; None if that is unknown."""
        if not self.is_complete:
            return None
        return list(map(parse_bucket, self._select(bind_entries(self._view, key, first, last))))

    def _select(self, parameters: Sequence[Any]) -> list[str]:
        statement = prepare_cached(self._session, write_select(self._keyspace))
        return [row[0] for row in self._session.execute(statement.bind(parameters))]
