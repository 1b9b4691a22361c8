"""Reads a whole table of Cassandra with the plain driver."""

from datetime import UTC, datetime, timedelta
from typing import Any

from cassandra import ConsistencyLevel
from cassandra.cluster import Cluster
from cassandra.query import SimpleStatement

TIMEOUT_SECONDS = 60
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def read_table(contact_points: list[str], port: int, keyspace: str, table: str) -> list[dict[str, Any]]:
    """Return every row of a table as a dict, times as epoch ms, with the write timestamp of its cells as ``writetime``."""
    cluster = Cluster(
        contact_points,
        port=port,
        connect_timeout=TIMEOUT_SECONDS,
        control_connection_timeout=TIMEOUT_SECONDS,
        protocol_version=4,  # all servers have it, so none is negotiated
        schema_metadata_enabled=False,
    )
    try:
        session = cluster.connect()
        cluster.refresh_keyspace_metadata(keyspace, max_schema_agreement_wait=0)
        cluster.refresh_table_metadata(keyspace, table, max_schema_agreement_wait=0)
        described = cluster.metadata.keyspaces[keyspace].tables[table]
        names = list(described.columns)
        regular_names = set(names) - {column.name for column in described.primary_key}
        selectors = [*(f'"{name}"' for name in names), *(f'writetime("{name}")' for name in regular_names)]
        # The driver's default is one replica, which may have missed an acknowledged write.
        statement = SimpleStatement(
            f'SELECT {", ".join(selectors)} FROM "{keyspace}"."{table}"',
            consistency_level=ConsistencyLevel.LOCAL_QUORUM,
        )
        return [_stamped(names, tuple(row)) for row in session.execute(statement, timeout=TIMEOUT_SECONDS)]
    finally:
        cluster.shutdown()


def plain(cell: Any) -> Any:
    """Return a timestamp as epoch ms, and other cells as they are."""
    if isinstance(cell, datetime):
        return (cell.replace(tzinfo=UTC) - _EPOCH) // timedelta(milliseconds=1)
    return cell


def _stamped(names: list[str], cells: tuple[Any, ...]) -> dict[str, Any]:
    row = dict(zip(names, map(plain, cells), strict=False))
    times = set(cells[len(names) :]) - {None}
    assert len(times) == 1, f"cells of one row with write timestamps {sorted(times)}: {row}"
    return row | {"writetime": times.pop()}
