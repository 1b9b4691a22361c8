"""Compares the table of a pipeline with recomputed rows. It is read at a consistency level, or from each replica separately."""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from cassandra import ConsistencyLevel, InvalidRequest
from cassandra.query import SimpleStatement

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.diagnostics.progress import ProgressMeter
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import bucket_from_ms
from fluvial.base.transport.groups import GroupPosition
from fluvial.errors import AuditError
from fluvial.operations.audit.log import AuditReader
from fluvial.operations.audit.options import AuditSelection
from fluvial.operations.audit.plain_reading import parse
from fluvial.operations.audit.results import AuditedRows, ReadView
from fluvial.pipelines.audit.recompute import Recomputed
from fluvial.pipelines.oracle.comparison import (
    NODE_LOCAL,
    AuditContext,
    FoundRow,
    Identity,
    TableComparison,
    TableReader,
    plain,
)
from fluvial.pipelines.oracle.split_windows import WindowPart
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.settings import CassandraSettings

MONTH_MS = 31 * DAY_MS
NODE_TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 0.2


def views(session: Any, cassandra: CassandraSettings, *, consistency: str, replicas: bool) -> list[ReadView]:
    """Return the views to read: one for a consistency level, or one for each node of the data centre.

    A node is read at NODE_LOCAL if it supports that, otherwise at LOCAL_ONE, which it may forward to another node.

    Raises:
        AuditError: a node does not answer.
    """
    if not replicas:
        return [ReadView(consistency, ConsistencyLevel.name_to_value[consistency])]
    hosts = [h for h in session.cluster.metadata.all_hosts() if h.datacenter == cassandra.local_datacenter]
    return [_view(session, host) for host in sorted(hosts, key=lambda h: str(h.address))]


def _view(session: Any, host: Any) -> ReadView:
    # The query only shows whether the node supports this consistency level: system tables are always local.
    probe = SimpleStatement("SELECT key FROM system.local", consistency_level=NODE_LOCAL)
    deadline = time.monotonic() + NODE_TIMEOUT_SECONDS
    while True:
        try:
            session.execute(probe, host=host, timeout=NODE_TIMEOUT_SECONDS)
            return ReadView(str(host.address), NODE_LOCAL, host, alone=True)
        except InvalidRequest:
            return ReadView(str(host.address), ConsistencyLevel.LOCAL_ONE, host)
        except DRIVER_ERRORS as e:
            # A new session connects to one node first, and to the others in the background.
            if time.monotonic() > deadline:
                raise AuditError(
                    f"Cassandra node {host.address} does not answer: {e}",
                    hint="start the node (`fluvial status --all` lists them), or omit --replicas",
                ) from None
            time.sleep(RETRY_SECONDS)


class AuditedTable:
    """A pipeline's table, read through one view.

    Raises:
        AuditError: the table does not exist.
    """

    def __init__(self, session: Any, keyspace: str, pipeline: PlannedPipeline, view: ReadView) -> None:
        self._session = session
        self._keyspace = keyspace
        self._pipeline = pipeline
        self._view = view
        try:
            self._reader = TableReader(
                session, keyspace, pipeline.table.name, consistency=view.consistency, host=view.host
            )
        except LookupError:
            raise AuditError(
                f"table {keyspace}.{pipeline.table.name} does not exist", hint="run `fluvial init`"
            ) from None
        self._everywhere = view.host is None or self._has_all()

    def rows(self, selection: AuditSelection, recomputed: Recomputed) -> Iterator[FoundRow]:
        """Yield the rows of the selected keys, from the partitions that can have selected windows.

        Raises:
            AuditError: Cassandra does not answer, or too few of its nodes.
        """
        sample, key = recomputed.sample, self._pipeline.key
        try:
            for found in self._candidates(selection, recomputed):
                if sample is None or sample.would_hold(tuple(found.columns[name] for name in key)):
                    yield found
        except DRIVER_ERRORS as e:
            raise AuditError(
                f"cannot read {self._keyspace}.{self._pipeline.table.name} from {self._view.name}: {e}",
                hint="check the nodes with `fluvial status`; a lower --consistency needs fewer of them",
            ) from None

    def owns(self, identity: Identity) -> bool:
        """Return whether the view's node is a replica of a row; always True if any node may answer."""
        if self._view.host is None or self._everywhere:
            return True
        metadata = self._session.cluster.metadata
        replicas: list[Any] = metadata.get_replicas(self._keyspace, self._routing_key(identity))
        return self._view.host in replicas

    def _has_all(self) -> bool:
        """Return whether each node of the data centre has a replica of every row."""
        metadata, datacenter = self._session.cluster.metadata, self._view.host.datacenter
        nodes = sum(h.datacenter == datacenter for h in metadata.all_hosts())
        some = metadata.get_replicas(self._keyspace, b"any")
        return bool(sum(h.datacenter == datacenter for h in some) >= nodes)

    def _routing_key(self, identity: Identity) -> bytes:
        values = dict(zip(self._pipeline.key, identity[0], strict=True))
        if kind := self._pipeline.table.bucket:
            values[kind] = bucket_from_ms(identity[1], kind)
        key: bytes = self._reader.prepared.bind([values[name] for name in self._reader.partition_key]).routing_key
        return key

    def _candidates(self, selection: AuditSelection, recomputed: Recomputed) -> Iterator[FoundRow]:
        if recomputed.sample is None and selection.span.begin is None and selection.span.end is None:
            yield from self._reader.rows()
            return
        for partition in self._reader.partitions():
            if self._may_hold(tuple(partition), selection, recomputed):
                yield from self._reader.partition(tuple(partition))

    def _may_hold(self, partition: tuple[Any, ...], selection: AuditSelection, recomputed: Recomputed) -> bool:
        """Return whether a partition may contain selected rows, judging by its key."""
        named = dict(zip(self._reader.partition_key, map(plain, partition), strict=True))
        if kind := self._pipeline.table.bucket:
            begin, span = named.pop(kind).days_from_epoch * DAY_MS, selection.span
            end = begin + (DAY_MS if kind == "day" else MONTH_MS)
            if (span.end is not None and begin >= span.end) or (span.begin is not None and end <= span.begin):
                return False
        if recomputed.sample is None:
            return True
        if set(self._pipeline.key) <= named.keys():
            return recomputed.sample.would_hold(tuple(named[name] for name in self._pipeline.key))
        shared = [name for name in self._pipeline.key if name in named]
        places = [self._pipeline.key.index(name) for name in shared]
        shared_values = tuple(named[name] for name in shared)
        return any(tuple(key[i] for i in places) == shared_values for key in recomputed.sample.keys)


@dataclass(frozen=True, slots=True)
class ComparedRows(AuditedRows):
    """``split`` are the windows with events in several partitions that no replay has combined."""

    split: Mapping[Identity, Collection[WindowPart]] = field(default_factory=dict)


def compare_table(
    table: AuditedTable,
    view: ReadView,
    selection: AuditSelection,
    recomputed: Recomputed,
    circumstances: AuditContext,
    limit: int,
    meter: ProgressMeter,
    selected: Callable[[int | None], bool],
) -> ComparedRows:
    """Read a table and compare it with the recomputed rows.

    Rows are skipped if they are not expected and their source partition is not ``selected``.

    Raises:
        AuditError: Cassandra does not answer.
    """
    comparison = TableComparison(recomputed.pipeline, recomputed.parts, circumstances, limit=limit)
    for found in table.rows(selection, recomputed):
        identity = comparison.identity(found)
        if identity[1] not in selection.span:
            continue
        meter.add()
        if (selected(found.columns["source_partition"]) or comparison.expects(identity)) and table.owns(identity):
            comparison.row(found)
    comparison.finish(table.owns)
    return ComparedRows(
        recomputed.pipeline.name,
        view,
        None if recomputed.sample is None else len(recomputed.sample),
        dict(comparison.outcomes),
        dict(comparison.generations),
        comparison.cells,
        comparison.problems,
        tuple(comparison.differences),
        comparison.split,
    )


def identity_schema(pipeline: PlannedPipeline, result_schema: Mapping[str, Any]) -> Any:
    """Return the part of a result row's schema that identifies the row, parsed for decoding."""
    names = (*pipeline.key, "window_start")
    fields = [f for f in result_schema["fields"] if f["name"] in names]
    return parse({**result_schema, "fields": fields})


def unwritten_rows(
    log: AuditReader, pipeline: PlannedPipeline, schema: Any, behind: list[GroupPosition]
) -> Collection[Identity]:
    """Return the rows in the result topic that the sink has not committed yet."""
    stretches = [GroupPosition(p.topic, p.partition, p.committed, max(p.committed, p.begin), p.end) for p in behind]
    return {_identity(pipeline, row) for row in log.rows(stretches, schema)}


def dead_lettered_rows(
    log: AuditReader, pipeline: PlannedPipeline, schema: Any, dead_letters: list[GroupPosition]
) -> Collection[Identity]:
    """Return the rows that the sink could not write, from its dead letters."""
    return {_identity(pipeline, row) for row in log.dead_rows(dead_letters, schema)}


def _identity(pipeline: PlannedPipeline, row: Mapping[str, Any]) -> Identity:
    return tuple(row[name] for name in pipeline.key), row["window_start"]
