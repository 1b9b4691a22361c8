"""Read a whole result table, and compare it with the oracle's rows."""

from collections.abc import Iterable

from fluvial.pipelines.oracle.comparison import (
    TIMEOUT_SECONDS,
    WRITETIME,
    FoundRow,
    TableReader,
    as_table,
    bits,
    identity,
)
from fluvial.pipelines.oracle.oracle import Row
from fluvial.pipelines.oracle.recompute import Values
from fluvial.pipelines.plan.planned import PlannedPipeline


def read_table(contact_points: list[str], port: int, keyspace: str, table: str) -> list[Row]:
    """Return every row of a table as a dict, times as epoch ms, with the write timestamp of `final` as ``writetime``.

    Raises:
        ValueError: two cells of one row were written at different timestamps.
    """
    from cassandra import ConsistencyLevel
    from cassandra.cluster import Cluster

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
        # The driver's default is one replica, which may have missed an acknowledged write.
        reader = TableReader(session, keyspace, table, consistency=ConsistencyLevel.LOCAL_QUORUM)
        return [_stamped(found) for found in reader.rows()]
    finally:
        cluster.shutdown()


def compare(pipeline: PlannedPipeline, oracle_rows: Iterable[Row], table_rows: Iterable[Row]) -> list[str]:
    """Return a line for every row that only one side has, and for every cell that differs in any bit.

    The oracle's rows are merged like in Cassandra: the greatest write timestamp wins.
    """
    wanted = as_table(pipeline, oracle_rows)
    found = {identity(pipeline, row): row for row in table_rows}
    lines = [f"missing: {_name(pipeline, i)}" for i in wanted if i not in found]
    lines += [f"not expected: {_name(pipeline, i)}" for i in found if i not in wanted]
    for i, row in wanted.items():
        other = found.get(i, row)
        for name, value in row.items():
            if name not in other:
                lines.append(f"{_name(pipeline, i)}: no column {name}")
            elif bits(value) != bits(other[name]):
                lines.append(f"{_name(pipeline, i)}: {name} is {other[name]!r}, should be {value!r}")
    return lines


def _stamped(found: FoundRow) -> Row:
    times = set(found.written.values()) - {None}
    if len(times) != 1:
        raise ValueError(f"cells of one row with write timestamps {sorted(map(str, times))}: {found.columns}")
    return {**found.columns, WRITETIME: times.pop()}


def _name(pipeline: PlannedPipeline, found: Values) -> str:
    names = (*pipeline.table.partition_key, *pipeline.table.clustering_columns())
    return " ".join(f"{name}={value!r}" for name, value in zip(names, found, strict=True))
