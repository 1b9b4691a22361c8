"""The entry to lookups, for the API, SQL and the library.

`KeyLookups` has a `ViewLookup` for each view of a keyspace, which has a `PreparedLookup` for each shape of query (its columns and
order). They are prepared at their first use, and again when their view has been edited. If a query is no lookup, the result is
None, and the caller uses the general reader.

For a table with buckets, this module also reads the catalogue of series, and the index that says which buckets can have rows. A
view has a read block while `fluvial apply` replaces its rows, or once it is removed.
"""

from collections.abc import Mapping, Sequence
from datetime import date
from functools import lru_cache, partial
from typing import Any

from cassandra import ConsistencyLevel, InvalidRequest, ReadFailure, ReadTimeout

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.cassandra.names import protect_name
from fluvial.base.query.key_lookups.decoding import UnusualValueError, decode_column, decode_numbers, split_cells
from fluvial.base.query.key_lookups.prepared import PreparedLookup
from fluvial.base.query.key_lookups.rows import LookupRows
from fluvial.base.query.key_lookups.statements import BlockingSession, Select, run_blocking
from fluvial.base.query.plan import Query, key_text
from fluvial.base.query.tables import CATALOGUE, catalogues_of, describe_stored, find_catalogue_shard, no_answer
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views import bucket_index
from fluvial.base.query.views.read_blocks import is_known_readable, require_readable
from fluvial.base.results.plain_keys import find_plain_cells

# The most prepared shapes of one view. Clients can name any columns in any order.
MAX_SHAPES = 200
_CACHED_SESSIONS = 8
# The most entries that a lookup reads from the index of buckets.
_MAX_ENTRIES = 400


class ViewLookup:
    """The lookups of one version of a view."""

    def __init__(self, session: BlockingSession, table: ViewQueryTable) -> None:
        self.table = table
        self.max_keys = session.max_keys
        self._session = session
        self._prepared: dict[tuple[Any, ...], PreparedLookup] = {}
        self._hours = [
            Select(
                session,
                f"SELECT first_seen, last_seen FROM {protect_name(table.keyspace)}.{catalogue} "  # noqa: S608 (quoted)
                "WHERE table_name = ? AND shard = ? AND series = ?",
            )
            for catalogue in catalogues_of(session.driver, table.keyspace)
        ]
        has_index = CATALOGUE in catalogues_of(session.driver, table.keyspace)
        self._index = Select(session, f"{bucket_index.write_select(table.keyspace)} LIMIT ?") if has_index else None

    def accepts_keys(self, keys: Sequence[Sequence[Any]]) -> bool:
        """Return whether a query of these keys can be a lookup. It can then also be planned without blocking."""
        layout = self.table.layout
        if not layout.key:
            return (layout.shards <= 1 or not layout.bucket) and not any(keys)
        return 0 < len(keys) <= self.max_keys and all(find_plain_cells(layout, key) for key in keys)

    async def read(self, query: Query, consistency: str | None = None) -> LookupRows | None:
        """Return the rows of a query with accepted keys; None if it is no lookup.

        Raises:
            QueryError: Cassandra does not answer, or the view is blocked.
        """
        shape = (query.columns, query.order, query.prefers_view_order)
        if query.after is not None:
            return None
        try:
            prepared = self._prepared.get(shape) or self._prepare(shape, query)
            rows = await prepared.read(query, ConsistencyLevel.name_to_value[consistency] if consistency else None)
        except UnusualValueError, ReadFailure, ReadTimeout, InvalidRequest:  # the general reader copes with tombstones
            return None
        except DRIVER_ERRORS as error:
            raise no_answer(self.table.name, error) from None
        if not is_known_readable(self._session.driver, self.table):
            await self._session.call(require_readable, self._session.driver, self.table)
        return rows

    def _prepare(self, shape: tuple[Any, ...], query: Query) -> PreparedLookup:
        if len(self._prepared) >= MAX_SHAPES:
            self._prepared = {}
        prepared = self._prepared[shape] = PreparedLookup(self._session, query, self._find_hours, self._find_buckets)
        return prepared

    async def _find_hours(self, key: tuple[Any, ...], level: int | None) -> tuple[int, int] | None:
        """Return the range of epoch ms in which the catalogue has seen rows of a key, or None if it has seen none."""
        if not self._hours:
            raise UnusualValueError
        text = key_text(key)
        hours = []
        for select in self._hours:
            page = await select.execute((self.table.name, find_catalogue_shard(text), text), level)
            hours += decode_column(partial(decode_numbers, "timestamp"), split_cells(page))
        first = min((hour for hour in hours[0::2] if hour is not None), default=None)
        last = max((hour for hour in hours[1::2] if hour is not None), default=None)
        return None if first is None or last is None or first > last else (first, last)

    async def _find_buckets(
        self, key: tuple[Any, ...], first: date, last: date, level: int | None
    ) -> list[date] | None:
        """Return the buckets from ``first`` to ``last`` that can have rows of a key; None if they are unknown or too many."""
        name = self.table.name
        if self._index is None or not (await self._index.execute((*bucket_index.bind_marker(name), 1), level)).rows:
            return None
        page = await self._index.execute((*bucket_index.bind_entries(name, key, first, last), _MAX_ENTRIES), level)
        if page.rows == _MAX_ENTRIES:
            return None
        return [bucket_index.parse_bucket(entry.decode()) for entry in split_cells(page) if entry]


class KeyLookups:
    """The lookups of all views of a keyspace."""

    def __init__(self, session: BlockingSession, keyspace: str) -> None:
        self._session = session
        self._keyspace = keyspace
        # By the name of a table: the driver's description, which it replaces after each change, and its lookups.
        self._known: dict[str, tuple[Any, ViewLookup | None]] = {}

    def find_name(self, name: str) -> str | None:
        """Return the name of a table, in whichever case it is given."""
        tables = self._list_tables()
        return (
            name if name in tables else next((other for other in list(tables) if other.lower() == name.lower()), None)
        )

    async def find_view(self, name: str) -> ViewLookup | None:
        """Return the lookups of a view; None if Cassandra has no view of this name."""
        stored = self._list_tables().get(name)
        if stored is None:
            return None
        known = self._known.get(name)
        if known is None or known[0] is not stored:
            known = self._known[name] = stored, await self._session.call(self._describe, stored)
        return known[1]

    def _list_tables(self) -> Mapping[str, Any]:
        keyspace = self._session.driver.cluster.metadata.keyspaces.get(self._keyspace)
        return keyspace.tables if keyspace else {}

    def _describe(self, stored: Any) -> ViewLookup | None:
        table = describe_stored(self._keyspace, stored)
        # DuckDB finds the types, once.
        return ViewLookup(self._session, table) if isinstance(table, ViewQueryTable) and table.arrow_types else None


@lru_cache(_CACHED_SESSIONS)
def _open_blocking(session: Any, keyspace: str) -> KeyLookups:
    return KeyLookups(BlockingSession(session), keyspace)


def look_up(session: Any, query: Query) -> LookupRows | None:
    """Return the rows of a query of a view; None if it is no lookup. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    view = run_blocking(_open_blocking(session, query.table.keyspace).find_view(query.table.name))
    if view is None or view.table is not query.table or not view.accepts_keys(query.keys):
        return None
    return run_blocking(view.read(query))
