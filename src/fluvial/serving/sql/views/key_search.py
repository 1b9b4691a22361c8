"""Finds the keys of a view that begin with a prefix, if the catalogue of series does not list that view. All functions block.

The keys of a small view are scanned in Cassandra. A large view is searched in an index of its saved rows. Either way, the keys
come in the order of their text forms, so any page of results can follow any other.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from fluvial.base.cassandra import DRIVER_ERRORS, max_in_values
from fluvial.base.query.cancellation import check_cancelled
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.pages import AHEAD_WITH_LIMIT
from fluvial.base.query.plan import QueryTable, key_text, parse_key
from fluvial.base.query.table_reader import ABORTED_READS, CqlSelect, KeyRangeReader, read_ahead
from fluvial.base.query.tables import LAST_CHARACTER, all_series, find_least_key, from_driver, no_answer, parse_cell
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.errors import LostFileError, StorageError
from fluvial.serving.sql.store import CassandraStore
from fluvial.serving.sql.views.saved_readers import LazyViewReader
from fluvial.serving.sql.views.workloads import ScanSize

if TYPE_CHECKING:
    from fluvial.serving.sql.views.view_reader import ViewReader

# Cassandra lists this many keys in about the time that it takes to bring the saved rows up to date.
FEW_KEYS = 2_000
# The types of key columns that the index supports: Arrow prints them (almost) as Python prints the driver's values.
_INDEXED_TYPES = frozenset({"text", "tinyint", "smallint", "int", "bigint", "date", "uuid", "boolean"})


@dataclass(frozen=True, slots=True)
class KeySearch:
    """A search for at most ``limit`` keys that begin with ``prefix`` and sort after ``after``.

    ``check`` is called often, and can end the search with an exception.
    """

    prefix: str
    after: str | None
    limit: int
    check: Callable[[], None] = check_cancelled


def search_keys(session: Any, reader: LazyViewReader, table: QueryTable, search: KeySearch) -> list[str] | None:
    """Return the text forms of keys; None if `all_series` must answer, for this table or for a search without a prefix.

    Raises:
        QueryError: Cassandra does not answer, or the prefix is not valid.
    """
    if not search.prefix or not isinstance(table, ViewQueryTable) or table.is_catalogued:
        return None
    if not table.key or any(kind not in _INDEXED_TYPES for _, kind in table.key):
        return None
    low = find_least_key(search.prefix, search.after)
    stored_keys = _list_stored_keys(session, table, search.check)
    first_keys = [] if reader.key_count >= FEW_KEYS else list(islice(stored_keys, FEW_KEYS))
    is_large = max(len(first_keys), reader.key_count) >= FEW_KEYS
    if is_large and (keys := _search_index(session, reader.open(), table, search)) is not None:
        return keys
    matches = (key for key in chain(first_keys, stored_keys) if key >= low and key.startswith(search.prefix))
    return heapq.nsmallest(search.limit, matches)


def _list_stored_keys(session: Any, table: QueryTable, check: Callable[[], None]) -> Iterator[str]:
    for number, (key, _, _) in enumerate(all_series(session, table.keyspace, table=table.name)):
        if number % 1_000 == 0:
            check()
        yield key


def _search_index(session: Any, reader: "ViewReader", table: ViewQueryTable, search: KeySearch) -> list[str] | None:
    """Return the matching keys from the index of the saved rows; None if Cassandra must be scanned instead."""
    rows = reader.read(table.layout, ScanSize(reader.entry_count or _estimate_rows(session, table)), search.check)
    if rows is None or rows.entry_count < FEW_KEYS:  # a recreated result topic is empty until `fluvial apply`
        return None
    low = find_least_key(search.prefix, search.after)
    keys: list[str] = []
    try:
        while len(keys) < search.limit:
            search.check()
            candidates = reader.key_index.list_keys(
                rows, low, search.prefix + LAST_CHARACTER, search.limit, search.check
            )
            keys += candidates.keys if candidates.is_exact else _select_existing(session, table, candidates.keys)
            if len(candidates.keys) < search.limit:
                break
            low = candidates.keys[-1] + "\0"
    except ABORTED_READS:  # a scan finds its way through tombstones
        return None
    except DRIVER_ERRORS as error:
        raise no_answer(table.name, error) from None
    except StorageError as error:
        reader.note_failure(error)
        if isinstance(error, LostFileError):
            reader.discard_files(rows)
        return None
    return keys[: search.limit]


def _estimate_rows(session: Any, table: QueryTable) -> float:
    pages = CassandraStore(session, table.keyspace).scan(table, table.partition_columns)
    return next((len(cells) / share for cells, share in pages if share), 0)


def _select_existing(session: Any, table: QueryTable, keys: Sequence[str]) -> list[str]:
    """Return the keys that have rows in Cassandra."""
    cells = [
        [parse_cell(part, kind, name) for part, (name, kind) in zip(parse_key(key), table.key, strict=True)]
        for key in keys
    ]
    # Keys that differ only in one part share a request.
    varying = max(range(len(table.key)), key=lambda part: len({key[part] for key in cells}))
    groups = defaultdict[tuple[Any, ...], list[Any]](list)
    for key in cells:
        groups[*key[:varying], *key[varying + 1 :]].append(key[varying])
    most = max_in_values(session)
    requests = (
        KeyRange((*others[:varying], sorted(values[at : at + most]), *others[varying:]))
        for others, values in groups.items()
        for at in range(0, len(values), most)
    )
    reader = KeyRangeReader(session, CqlSelect(table, table.partition_columns, is_distinct=True, recovers=False))
    pages = read_ahead(reader.read, requests, AHEAD_WITH_LIMIT)
    existing = {key_text(from_driver(row)) for _, page in pages for row in page.decode_rows()}
    return [key for key in keys if key in existing]
