"""Stored rows in other partitions, and under other rules."""

import random
from datetime import UTC, date, datetime
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.transport.partitioner import partition_for
from fluvial.deployment.changes.views import rewriting
from fluvial.library.events import encode_table_rows
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.changing import HIDDEN_COUNT
from fluvial.stream_apps.views.tables.stored import StoredTable

COLUMNS = tuple(SqlColumn(name, "BIGINT") for name in ("id", "version", "value"))
EVENTS = SqlTable("t", "t", COLUMNS, identity=("id",))
CHANGING = SqlTable("t", "t", COLUMNS, primary_key=("id",), version=("version",))


def store(declared: SqlTable, rows: list[dict], partition: int = 0, offsets: list[int] | None = None) -> StoredTable:
    table = open_table(declared, open_workspace("", 256, 1024), partition)
    if rows:
        table.apply(pa.Table.from_pylist(rows, table.schema), np.array(offsets or range(len(rows))))
    return table


def read_values(table: StoredTable) -> list[int]:
    return [value for rows in table.scan() for value in rows["value"].to_pylist()]


@pytest.mark.parametrize("seed", range(4))
def test_count_leaves_out_deleted_keys_also_after_a_restore_or_an_erasure(seed):
    chance = random.Random(seed)
    table = store(CHANGING, [])
    for step in range(25):
        rows = [
            {"id": chance.randrange(12), "version": chance.randrange(step + 2), TOMBSTONE: chance.random() < 0.4}
            for _ in range(4)
        ]
        table.apply(pa.Table.from_pylist(rows, table.schema), 4 * step + np.arange(4))
        action = chance.choice(["restore", "restore without the count", "erase", "continue"])
        if action == "erase":
            table.erase(lambda stored: stored["id"].to_numpy() < 3)
        elif action != "continue":
            state = table.state()
            table.restore({name: state[name] for name in state if name != HIDDEN_COUNT or action == "restore"})
        assert table.count_rows() == len(read_values(table))


@pytest.mark.parametrize(
    ("declared", "moved", "published_later", "values"),
    [
        (EVENTS, {}, {}, [1]),
        (CHANGING, {"version": 1}, {"version": 1}, [2]),
        (CHANGING, {"version": 2}, {"version": 1}, [1]),
        (CHANGING, {"version": 2, TOMBSTONE: True}, {"version": 1}, []),
        (CHANGING, {"version": 2}, {TOMBSTONE: True}, []),
    ],
)
@pytest.mark.parametrize("destination", [0, 1])
def test_moved_rows_precede_those_of_their_new_partition(declared, moved, published_later, values, destination):
    rows = {1 - destination: {"id": 7, "value": 1} | moved, destination: {"id": 7, "value": 2} | published_later}
    sources = [store(declared, [rows[number]], number) for number in range(2)]
    targets = [store(declared, [], number) for number in range(2)]
    rewriting.redistribute(sources, targets, lambda part, _: np.full(len(part), destination))
    assert read_values(targets[destination]) == values
    assert read_values(targets[1 - destination]) == []


@pytest.mark.parametrize(
    ("sql_type", "value"),
    [
        ("VARCHAR", "ü"),
        ("VARCHAR", None),
        ("SMALLINT", -3),
        ("BOOLEAN", True),
        ("FLOAT", 0.1),
        ("BLOB", b"\xff"),
        ("DECIMAL(9,2)", Decimal("1.50")),
        ("UUID", "0e8f1f0c-2a52-4c6b-9d55-6f1a8b7c9d01"),
        ("DATE", date(2024, 3, 30)),
        ("TIMESTAMP WITH TIME ZONE", datetime(2024, 3, 30, microsecond=1_234, tzinfo=UTC)),
    ],
)
@pytest.mark.parametrize("identity", [("id",), ("id", "value")])
def test_rows_go_where_producers_send_their_keys(sql_type, value, identity):
    time = "id" if isinstance(value, datetime) else None
    declared = SqlTable("t", "t", (SqlColumn("id", sql_type), COLUMNS[2]), time=time, identity=identity)
    schema = table_schema(declared)
    rows = [{"id": value, "value": 1}]
    [stored] = store(declared, rows).scan()
    choose = rewriting.partition_like_producers(declared, schema, 10_000)
    assert choose(stored, 0) == partition_for(encode_table_rows(rows, schema, 1).keys, 10_000)


@pytest.mark.parametrize(
    ("offsets", "values", "read_from"), [([1, 2, 8], [0, 1], 5), ([-2, -1, 8], [0, 1], 8), ([-3, -2, -1], [0, 1, 2], 9)]
)
def test_the_log_never_repeats_events_that_have_lost_their_offsets(offsets, values, read_from):
    source = store(EVENTS, [{"id": n, "value": n} for n in range(3)], offsets=offsets)
    target = store(EVENTS, [])
    assert rewriting.copy_events_before(source.scan(), target, 5, 9) == read_from
    assert read_values(target) == values
