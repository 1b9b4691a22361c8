"""Random tables with random rows, to compare a bulk load with writes over CQL."""

import random
import time
import uuid
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
from cassandra.metadata import Murmur3Token

from fluvial.base.formats.columnar.columns import double_lists, doubles, longs, spans_from_strings, string_lists
from fluvial.sinks.bulk import sstable
from fluvial.sinks.bulk.loader import BulkLoader
from fluvial.sinks.bulk.ring import read_ring
from fluvial.sinks.bulk.row_format import TimeBase
from fluvial.sinks.bulk.schema import ORDERED_AS, STORED_TYPES, read_schema
from fluvial.sinks.bulk.streaming import stream_sstable
from fluvial.sinks.rows import InsertPlan, RowBatches, RowTimestamps, row_batches
from fluvial.sinks.tables import prepare_insert
from fluvial.stream_apps.declare.tables import Table

ROWS = 3_000
INTEGER_BITS = {"bigint": 64, "int": 32, "smallint": 16, "tinyint": 8, "timestamp": 44, "date": 18}
TEXTS = {
    "text": ["", "a", "a\0", "ab", "B", "é", "\uffff", "😀", "x" * 300],
    "blob": [b"", b"\0", b"\0\0", b"\x7f", b"\x80", b"\xff"],
    "decimal": ["0", "-1.50", "12345678901234567890.123"],
    "varint": ["0", "-129", str(2**100)],
    "uuid": [str(uuid.UUID(int=number)) for number in (0, 2**127)],
}


def draw_column(rng, cql_type, null_share):
    is_valid = np.array([rng.random() >= null_share for _ in range(ROWS)])

    def draw(values):
        return rng.choices(values, k=ROWS)

    if bits := INTEGER_BITS.get(cql_type):
        return longs(draw([-(2 ** (bits - 1)), -1, 0, 1, 2 ** (bits - 1) - 1]), is_valid)
    if cql_type == "boolean":
        return longs(draw([0, 1]), is_valid)
    if cql_type in ("double", "float"):
        return doubles(draw([0.0, -0.0, -1.5, -2.5, float("inf")]), is_valid)
    if texts := TEXTS.get(cql_type):
        return spans_from_strings([text if valid else None for text, valid in zip(draw(texts), is_valid, strict=True)])
    return double_lists(draw([[], [1.5, -2]])) if "double" in cql_type else string_lists(draw([[], ["7", "-1"]]))


@dataclass
class RandomTable:
    session: object
    plan: InsertPlan
    columns: dict
    timestamps: RowTimestamps
    now_ms: int

    def encode(self) -> list[RowBatches]:
        """Return the rows in slices, which share some primary keys."""
        return [
            row_batches(self.plan, self.columns, rows, self.timestamps, now_ms=self.now_ms, rows_per_batch=100)
            for rows in np.array_split(np.arange(ROWS), 3 if self.timestamps.replaces else 1)
        ]

    async def load(self) -> bool:
        return await BulkLoader(self.session, self.plan, 30, time.monotonic).try_load(self.encode(), self.now_ms)

    def read(self, selection='*, writetime("v 0")') -> list[tuple]:
        """Return the rows in the order of the table."""
        names = ", ".join(f'"{name}"' for name, _ in self.plan.columns)
        return [tuple(row) for row in self.execute(f"SELECT {selection.replace('*', names)} FROM {{}}")]

    def execute(self, cql):
        return self.session.execute(cql.format(f"{self.plan.keyspace}.{self.plan.name}"), timeout=60)


def create_random_table(session, keyspace, seed, *, retention_days=0, replaces=True) -> RandomTable:
    """Create a table with columns of all types. Three consecutive seeds use each type for clustering; 0 uses none."""
    rng = random.Random(seed)
    key = {"key": "text", **({"flag": "boolean"} if seed % 2 else {})}
    clustering = {f"c_{cql_type}": cql_type for cql_type in list(ORDERED_AS)[seed % 3 :: 3] if seed}
    regular = {f"{'vVé'[number % 3]} {number}": cql_type for number, cql_type in enumerate(STORED_TYPES)}
    types = key | clustering | regular
    name = f"t_{uuid.uuid4().hex[:12]}"
    definitions = ", ".join(f'"{column}" {cql_type}' for column, cql_type in types.items())
    primary_key = ", ".join([f"({', '.join(key)})", *clustering])
    order = ", ".join(f"{column} {'DESC' if seed % 2 else 'ASC'}" for column in clustering)
    options = f"WITH CLUSTERING ORDER BY ({order})" if order else ""
    session.execute(
        f"CREATE TABLE {keyspace}.{name} ({definitions}, PRIMARY KEY ({primary_key})) {options}", timeout=60
    )
    plan = prepare_insert(session, keyspace, Table(name, tuple(key), tuple(clustering), retention_days))

    columns = {column: draw_column(rng, cql_type, 0.2 * (column in regular)) for column, cql_type in types.items()}
    columns["key"] = spans_from_strings([f"ké{rng.randrange(100 if clustering else 2 * ROWS)}" for _ in range(ROWS)])
    now_ms = int(time.time() * 1000)
    written = np.array([rng.randrange(3) << 44 | offset for offset in rng.sample(range(ROWS), ROWS)])
    expires_ms = np.full(ROWS, now_ms + retention_days * 86_400_000) if retention_days else None
    return RandomTable(session, plan, columns, RowTimestamps(written, expires_ms, replaces), now_ms)


async def stream_row_deletions(session, plan: InsertPlan, keys: list[bytes], clustering: bytes) -> None:
    """Store a deleted row in each of many partitions, far faster than CQL. ``clustering`` has values of fixed width."""
    schema = replace(read_schema(session, plan), regular=())
    # Flags, no empty clustering values; the sizes of this row and the previous one, and both times of the deletion.
    row = b"\x30\0" + clustering + b"\x03\0\0\0"
    tokens = np.array([Murmur3Token.hash_fn(key) for key in keys])
    order = np.argsort(tokens)
    partitions = [len(key).to_bytes(2) + key + sstable._NOT_DELETED + row + sstable._END_OF_PARTITION for key in keys]
    file = sstable.SSTable(
        sstable._encode_header(schema, TimeBase(1, int(time.time()))),
        tokens[order],
        np.ones(len(keys), np.int64),
        pa.array(partitions, pa.large_binary()),
        order,
    )
    for node, is_replica in read_ring(session, plan.keyspace).assign(file.tokens).items():
        await stream_sstable(node, schema.id, file.select(is_replica), 300)
