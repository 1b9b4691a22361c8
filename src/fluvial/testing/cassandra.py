"""Simulated Cassandra: three replicas, with write timestamps and expiry of cells, and the session that the sink uses.

Each replica receives a write independently: on time, after the client's timeout, or only by a repair. A write succeeds
when as many replicas as the consistency level requires have acknowledged it in time.
"""

import hashlib
import math
import random
import re
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from itertools import combinations
from types import SimpleNamespace
from typing import Any, Literal
from uuid import UUID

from cassandra import OperationTimedOut, Unavailable, WriteTimeout, WriteType
from cassandra.policies import HostDistance

from fluvial.base.formats.avro.sql_values import decode_integer
from fluvial.stream_apps.plan.results import TableSpec
from fluvial.testing.loop import NO_PROCESS, Process, VirtualLoop

Key = tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Cell:
    """A value with its write timestamp (µs) and its expiry (virtual seconds, None: never). Null is a tombstone."""

    written: int
    value: bytes
    expires: float | None
    is_null: bool = False

    def supersedes(self, other: "Cell") -> bool:
        """Return whether this cell replaces the other one. Equal timestamps are resolved as in Cassandra."""
        return self._rank > other._rank

    @property
    def _rank(self) -> tuple[int, bool, bool, float, bytes]:
        return self.written, self.is_null, self.expires is not None, self.expires or 0.0, self.value


RowCells = dict[str, Cell]
# Among the cells of a row: its tombstone, which hides the cells that were written up to the same timestamp.
TOMBSTONE = "(deleted)"


@dataclass(frozen=True, slots=True)
class _Statement:
    """A prepared statement. A DELETE has its timestamp before the ``columns``, an INSERT after them."""

    table: TableSpec
    columns: tuple[str, ...]
    kind: Literal["insert", "expiring insert", "delete"]


class Replica:
    """A node with its copy of all tables."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.up = True
        self.rows: dict[str, dict[Key, RowCells]] = {}

    def merge(self, table: str, key: Key, cells: RowCells) -> None:
        """Merge a row: the last write of each cell wins. Rows are never changed in place, because replicas share them."""
        rows = self.rows.setdefault(table, {})
        row = rows.get(key)
        if row is None:
            rows[key] = cells
        elif row is not cells:
            merged = {**row, **{n: c for n, c in cells.items() if n not in row or c.supersedes(row[n])}}
            rows[key] = cells if merged == cells else row if merged == row else merged


@dataclass(frozen=True, slots=True)
class ReplicaConditions:
    """Latencies in seconds, and probabilities of faults per replica and write."""

    latency: tuple[float, float] = (0.001, 0.02)
    slow: float = 0.0
    slow_seconds: tuple[float, float] = (0.5, 8.0)
    lost: float = 0.0
    #: Probability that a partition accepts no writes, as if it were too large or being compacted.
    hot: float = 0.0


class SimulatedCassandra:
    """A cluster of three nodes with replication factor 3."""

    def __init__(
        self, loop: VirtualLoop, rng: random.Random, conditions: ReplicaConditions, tables: Sequence[TableSpec]
    ) -> None:
        self.loop = loop
        self.rng = rng
        self.conditions = conditions
        self.tables = {t.name: t for t in tables}
        self.replicas = [Replica(f"node{i}") for i in (1, 2, 3)]
        self.required_acks = 2  # a quorum
        self._hot: dict[bytes, bool] = {}
        self.statements: dict[bytes, _Statement] = {}

    # --- writing

    def prepare(self, query: str) -> bytes:
        """Parse an INSERT or DELETE statement and return its id."""
        unquoted = query.replace('"', "")
        if delete := re.fullmatch(r"DELETE FROM (?:\w+\.)?(\w+) USING TIMESTAMP \? WHERE (.*)", unquoted):
            statement = _Statement(self.tables[delete[1]], tuple(re.findall(r"(\w+) = \?", delete[2])), "delete")
        else:
            insert = re.fullmatch(r"INSERT INTO \w+\.(\w+) \((.*)\) VALUES .* TIMESTAMP \?( AND TTL \?)?", unquoted)
            assert insert, query
            columns = tuple(insert[2].split(", "))
            statement = _Statement(self.tables[insert[1]], columns, "expiring insert" if insert[3] else "insert")
        query_id = hashlib.sha256(query.encode()).digest()[:16]
        self.statements[query_id] = statement
        return query_id

    def write(
        self, process: Process, body: bytes, timeout: float, on_response: Callable[[BaseException | None], None]
    ) -> None:
        """Write the rows of a BATCH. In the process, call ``on_response`` with the coordinator's error or None."""
        responded = [False]

        def respond(error: BaseException | None) -> None:
            if not responded[0]:
                responded[0] = True
                self.loop.call_later(self._latency(), on_response, error, context=process.context)

        self.loop.call_later(self._latency(), self._coordinate, body, respond, context=NO_PROCESS)
        self.loop.call_later(timeout, respond, OperationTimedOut(), context=NO_PROCESS)

    def _coordinate(self, body: bytes, respond: Callable[[BaseException | None], None]) -> None:
        if sum(r.up for r in self.replicas) < self.required_acks:
            respond(Unavailable("simulated", required_replicas=self.required_acks, alive_replicas=0))
            return
        rows = self._rows(body)
        self.loop.call_later(
            1.5, respond, WriteTimeout("simulated", write_type=WriteType.UNLOGGED_BATCH), context=NO_PROCESS
        )
        if any(self._is_hot(key[0]) for _, key, _ in rows):
            return
        acknowledged = [0]

        def apply(replica: Replica) -> None:
            if not replica.up:
                return
            for table, key, cells in rows:
                replica.merge(table, key, cells)
            acknowledged[0] += 1
            if acknowledged[0] == self.required_acks:
                respond(None)

        for replica in self.replicas:
            if not replica.up or self.rng.random() < self.conditions.lost:
                continue
            slow = self.rng.random() < self.conditions.slow
            delay = self.rng.uniform(*self.conditions.slow_seconds) if slow else self._latency()
            self.loop.call_later(delay, apply, replica, context=NO_PROCESS)

    def _is_hot(self, key: bytes) -> bool:
        if key not in self._hot:
            self._hot[key] = self.rng.random() < self.conditions.hot
        return self.conditions.hot > 0 and self._hot[key]

    def _latency(self) -> float:
        return self.rng.uniform(*self.conditions.latency)

    def _rows(self, body: bytes) -> list[tuple[str, Key, RowCells]]:
        """Decode the rows of a BATCH message."""
        rows, at = [], 0
        while at < len(body):
            kind, n = struct.unpack_from(">BH", body, at)
            assert kind == 1
            statement = self.statements[body[at + 3 : at + 3 + n]]
            table, names = statement.table, statement.columns
            at += 3 + n
            (count,) = struct.unpack_from(">H", body, at)
            at += 2
            values: list[bytes | None] = []
            for _ in range(count):
                (n,) = struct.unpack_from(">i", body, at)
                at += 4
                values.append(body[at : at + n] if n >= 0 else None)
                at += max(n, 0)
            timestamp = values.pop(0 if statement.kind == "delete" else len(names))
            # Sinks leave nulls unset.
            columns = {name: value for name, value in zip(names, values, strict=False) if value is not None}
            written = int.from_bytes(timestamp or b"", "big", signed=True)
            ttl = int.from_bytes(values[-1] or b"", "big") if statement.kind == "expiring insert" else None
            key = tuple(columns[name] for name in (*table.partition_key, *dict(table.clustering)))
            if statement.kind == "delete":
                columns = {TOMBSTONE: b""}
            expires = None if ttl is None else self.loop.time() + ttl
            rows.append((table.name, key, {name: Cell(written, value, expires) for name, value in columns.items()}))
        return rows

    # --- reading

    def merged(self, table: str, replicas: Sequence[Replica]) -> dict[Key, RowCells]:
        """Return the merged rows of some replicas."""
        merged = Replica("merged")
        for replica in replicas:
            for key, cells in replica.rows.get(table, {}).items():
                merged.merge(table, key, cells)
        return merged.rows.get(table, {})

    def read(self, table: str, replicas: Sequence[Replica]) -> dict[Key, RowCells]:
        """Return the merged live rows of some replicas, and repair outdated ones, as a quorum read does."""
        return self.live(self._merge_and_repair(table, replicas))

    def _merge_and_repair(self, table: str, replicas: Sequence[Replica]) -> Mapping[Key, RowCells]:
        first, *others = (replica.rows.get(table, {}) for replica in replicas)
        if all(other == first for other in others):
            return first
        rows = self.merged(table, replicas)
        for replica in replicas:
            for key, cells in rows.items():
                replica.merge(table, key, cells)
        return rows

    def views(self, readers: int) -> dict[str, dict[str, dict[Key, RowCells]]]:
        """Return what each combination of ``readers`` replicas would answer, without repairing any.

        The result has the live rows by the names of the replicas, and then by table.
        """
        return {
            " and ".join(r.name for r in chosen): {t: self.live(self.merged(t, chosen)) for t in self.tables}
            for chosen in combinations(self.replicas, readers)
        }

    def live(self, rows: Mapping[Key, RowCells]) -> dict[Key, RowCells]:
        """Return rows without their expired and deleted cells."""
        now = self.loop.time()
        return {key: live_cells for key, cells in rows.items() if (live_cells := _live_cells(cells, now))}

    def read_quorum(self, table: str) -> dict[Key, RowCells] | None:
        """Read a table from two available replicas. Return None if fewer are up."""
        up = [r for r in self.replicas if r.up]
        return self.read(table, self.rng.sample(up, 2)) if len(up) >= 2 else None

    def repair(self) -> None:
        """Synchronize all replicas."""
        for table in self.tables:
            self.read(table, self.replicas)


class _ResponseFuture:
    """A response, which never arrives before the callbacks are set."""

    def add_callbacks(self, callback: Callable[[Any], None], errback: Callable[[BaseException], None]) -> None:
        self._callbacks = callback, errback

    def set(self, error: BaseException | None) -> None:
        callback, errback = self._callbacks
        callback(None) if error is None else errback(error)


class SimulatedSession:
    """Driver session that writes to a `SimulatedCassandra`."""

    def __init__(self, cassandra: SimulatedCassandra, process: Process, keyspace: str) -> None:
        self._cassandra = cassandra
        self._process = process
        self.client_protocol_handler: Any = None
        names = [replica.name for replica in cassandra.replicas]
        tables = {name: _table_metadata(t) for name, t in cassandra.tables.items()}
        metadata = SimpleNamespace(
            keyspaces={keyspace: SimpleNamespace(tables=tables)},
            all_hosts=lambda: [SimpleNamespace(datacenter="datacenter1") for _ in names],
            get_replicas=lambda keyspace, key: [SimpleNamespace(endpoint=name) for name in names],
        )
        self.cluster = SimpleNamespace(metadata=metadata, shutdown=lambda: None)

    def get_execution_profile(self, name: Any) -> Any:
        """Return a profile in which all nodes are local."""
        policy = SimpleNamespace(distance=lambda _: HostDistance.LOCAL)
        return SimpleNamespace(load_balancing_policy=policy, request_timeout=None)

    def prepare(self, query: str) -> Any:
        return SimpleNamespace(query_id=self._cassandra.prepare(query))

    def execute_async(self, statement: Any, timeout: float) -> _ResponseFuture:
        response = _ResponseFuture()
        rows = statement._statements_and_parameters
        self._cassandra.write(self._process, bytes(rows.body), timeout, response.set)
        return response


def _table_metadata(table: TableSpec) -> Any:
    columns = {n: SimpleNamespace(name=n, cql_type=kind) for n, kind in table.columns.items()}
    return SimpleNamespace(
        columns=columns,
        partition_key=[columns[n] for n in table.partition_key],
        clustering_key=[columns[n] for n in dict(table.clustering)],
    )


class VersionWatch:
    """A reader at QUORUM that records in `regressions` when a row changes back to an older version, which must never happen."""

    def __init__(self, cassandra: SimulatedCassandra) -> None:
        self.regressions: list[str] = []
        self._cassandra = cassandra
        self._seen: dict[tuple[str, Key], int] = {}

    def read_tables(self) -> None:
        """Read all tables once, and compare the version of each row with the newest one seen before."""
        for table in self._cassandra.tables:
            for key, cells in (self._cassandra.read_quorum(table) or {}).items():
                version = max(cell.written for cell in cells.values())
                newest = self._seen.get((table, key), -1)
                if version < newest:
                    self.regressions.append(f"{table} {key}: a reader saw version {newest}, then {version}")
                self._seen[table, key] = max(newest, version)


_DECODERS: dict[str, Callable[[bytes], Any]] = {
    **dict.fromkeys(("tinyint", "smallint", "int", "bigint", "timestamp"), decode_integer),
    "text": bytes.decode,
    "blob": bytes,
    "float": lambda data: struct.unpack(">f", data)[0],
    "double": lambda data: struct.unpack(">d", data)[0],
    "boolean": lambda data: data != b"\0",
    "date": lambda data: int.from_bytes(data, "big") - (1 << 31),
    "uuid": lambda data: str(UUID(bytes=data)),
    "varint": lambda data: str(decode_integer(data)),
    "decimal": lambda data: format(Decimal(f"{decode_integer(data[4:])}e{-decode_integer(data[:4])}"), "f"),
}


def python_value(data: bytes, cql_type: str) -> Any:
    """Decode a CQL value. Timestamps are epoch ms, dates are days since the epoch, UUIDs and long numbers are texts."""
    if cql_type in _DECODERS:
        return _DECODERS[cql_type](data)
    assert cql_type.startswith("frozen<list<"), f"unexpected CQL type {cql_type}"
    items, at = [], 4  # the number of items, then each with its length
    while at < len(data):
        end = at + 4 + int.from_bytes(data[at : at + 4], "big")
        items.append(python_value(data[at + 4 : end], cql_type.removeprefix("frozen<list<").removesuffix(">>")))
        at = end
    return items


def _live_cells(cells: RowCells, now: float) -> RowCells:
    deleted_at = cells[TOMBSTONE].written if TOMBSTONE in cells else -math.inf
    return {
        name: cell
        for name, cell in cells.items()
        if not cell.is_null and cell.written > deleted_at and (cell.expires is None or cell.expires > now)
    }
