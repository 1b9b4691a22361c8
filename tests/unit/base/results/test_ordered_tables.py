"""Tables with the options ``order``, ``time`` and ``bucket`` have the rows of their query, in its order."""

import math
import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration, testing
from fluvial.base.results.layout import ROW, ROW_ID, ViewLayout, can_be_ordered, carrier_type
from fluvial.base.results.rows import cells_to_fields, fields_to_cells, restore_rows, store_rows
from fluvial.base.results.values import read_values
from fluvial.operations.audit.views.reference import ViewReference, list_rows
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.dataflow.dataflow import name_results
from fluvial.stream_apps.views.messages.result_records import ViewChanges, changes_to_records
from support.dataflows import TABLES, Partitions, plan_declared, random_records, reference_database
from support.released_plans import in_version
from support.view_values import VALUES

ORDERED_TYPES = list(filter(can_be_ordered, VALUES))
MORE_VALUES = {"DOUBLE": ("'-0.0'", "0", "'-nan'"), "FLOAT": ("'-0.0'",), "BLOB": ("repeat('a', 70000)",)}
TOTALS = "SELECT meter, sum(amount) AS total, max(placed) AS seen FROM orders GROUP BY meter"


def sort_cells(layout, cells):
    """Return rows in the order of Cassandra's clustering columns, within the order of their keys."""

    def rank(cell, cql_type):
        if cql_type in ("decimal", "varint"):
            return Decimal(cell)
        return (math.isnan(cell), 0 if math.isnan(cell) else cell) if isinstance(cell, float) else cell

    numbers = list(range(len(cells)))
    for name, direction in reversed([*((name, "asc") for name in layout.partition_key), *layout.clustering_order]):
        ranks = [rank(cell, layout.cql_types[name]) for cell in cells[name].to_pylist()]
        numbers.sort(key=ranks.__getitem__, reverse=direction == "desc")
    return cells.take(pa.array(numbers, pa.int64()))


def print_rows(rows):
    return reference_database().from_arrow(rows).select("COLUMNS(*)::VARCHAR").fetchall()


def select_values(sql_type, order):
    texts = (*VALUES[sql_type], *MORE_VALUES.get(sql_type, ()), "NULL")
    rows = ", ".join(f"(({value})::{sql_type})" for value in texts)
    query = f"FROM (VALUES {rows}) SELECT col0::{carrier_type(sql_type)} AS x ORDER BY col0 {order}"
    return reference_database().sql(query).to_arrow_table()


def store_and_decode(layout, values):
    return fields_to_cells(layout, cells_to_fields(layout, store_rows(layout, values, np.arange(len(values)), 0)))


@pytest.mark.parametrize("direction", ["asc", "desc"])
@pytest.mark.parametrize("sql_type", ORDERED_TYPES)
def test_cells_are_sorted_like_their_values_with_nulls_last(sql_type, direction):
    layout = ViewLayout("v", (("x", sql_type),), (), None, None, 1, has_options=True, order=(("x", direction),))
    values = select_values(sql_type, direction)

    cells = store_and_decode(layout, values)

    assert all(cell is not None and len(str(cell).encode()) <= 4200 for cell in cells["x"].to_pylist())
    assert sort_cells(layout, cells)[ROW_ID].to_pylist() == list(range(len(values)))
    assert print_rows(restore_rows(layout, cells)) == print_rows(values)


@pytest.mark.parametrize("sql_type", ORDERED_TYPES)
def test_keys_have_their_own_types_and_equal_values_share_a_partition(sql_type):
    layout = ViewLayout("v", (("x", sql_type),), ("x",), None, None, 0, has_options=True)
    values = select_values(sql_type, "asc")

    cells = store_and_decode(layout, values)

    assert layout.cql_types["x"] == replace(layout, key=()).cql_types["x"]
    assert all(cell not in (None, "", b"") and len(str(cell).encode()) <= 1024 for cell in cells["x"].to_pylist())
    assert not {"-0.0", "-nan"} & {text for (text,) in print_rows(cells.select(["x"]))}
    assert print_rows(restore_rows(layout, cells)) == print_rows(values)


@pytest.mark.parametrize("direction", ["asc", "desc"])
@pytest.mark.parametrize("bucket", ["day", "month", "year"])
def test_an_own_bucket_has_the_cells_of_an_added_one(bucket, direction):
    instant = "TIMESTAMP WITH TIME ZONE"
    added = ViewLayout("v", (("x", instant),), (), "x", bucket, 0, has_options=True, order=(("x", direction),))
    own = replace(added, columns=(*added.columns, (bucket, instant)), has_own_bucket=True)
    times = reference_database().from_arrow(select_values(instant, direction))
    values = times.select(f"x, date_trunc('{bucket}', x) AS {bucket}").to_arrow_table()

    cells = store_and_decode(own, values)

    assert cells[bucket] == store_and_decode(added, values)[bucket]
    assert print_rows(restore_rows(own, cells)) == print_rows(values)


def test_a_row_that_moves_to_another_own_bucket_is_another_row_for_readers():
    layout = ViewLayout("v", (("day", "DATE"),), (), "day", "day", 0, has_options=True, has_own_bucket=True)
    days = pa.table({"day": pa.array([1, 2], pa.date32())})

    before, after = read_values(layout, store_rows(layout, days, np.array([7, 7]), 0), [ROW])[ROW]

    assert before != after


def plan(options, select):
    [view] = Declaration.from_sql(f"CREATE MATERIALIZED VIEW v WITH ({options}) AS {select}").views
    return plan_declared(view)


def write_table(view, orders):
    """Return the cells that Cassandra keeps while orders arrive one by one, and the primary keys that it has ever had."""
    layout = view.layout
    partitions = Partitions(view)
    rows = {}
    primary_keys = set()
    for order in orders:
        partitions.send("orders", [order])
        while partitions.is_dirty:
            for (_, partition), changes in partitions.refresh(is_backlog=False).items():
                records, is_deletion = changes_to_records(
                    ViewChanges(view, name_results(view, changes), 0, partition, 0)
                )
                cells = fields_to_cells(layout, records.columns)
                keys = list(map(repr, cells.select([*layout.partition_key, *layout.clustering]).to_pylist()))
                primary_keys.update(keys)
                rows |= {keys[number]: cells[number : number + 1] for number in np.flatnonzero(~is_deletion)}
                for number in np.flatnonzero(is_deletion):  # of one version, the deletion wins
                    del rows[keys[number]]
    return pa.concat_tables(rows.values()), primary_keys


@pytest.mark.parametrize(
    ("options", "is_descending"),
    [("key = 'meter', order = 'placed DESC'", True), ("order = 'placed'", False), ("key = 'meter'", True)],
)
def test_times_within_a_millisecond_are_in_order(options, is_descending):
    view = plan(options, "SELECT meter, placed, count(*) AS orders FROM orders GROUP BY ALL")
    times = [datetime(1969, 7, 1, tzinfo=UTC) + timedelta(microseconds=number // 2) for number in range(4_000)]
    ids = np.random.default_rng(1).integers(-(2**63), 2**63, len(times))
    rows = pa.table({ID: ids, SIGN: [1] * len(ids), "meter": ["a"] * len(ids), "placed": times, "orders": ids})

    def publish(version):
        records, _ = changes_to_records(ViewChanges(in_version(view, version), rows, 0, 0, 0))
        return fields_to_cells(view.layout, records.columns)

    cells = sort_cells(view.layout, publish(6))
    assert restore_rows(view.layout, cells)["placed"].to_pylist() == sorted(times, reverse=is_descending)
    assert len(cells[ROW_ID].unique()) == len(ids)
    assert publish(5)[ROW_ID].to_pylist() == ids.tolist()


def test_a_stateless_view_of_0_4_keeps_its_ids():
    view = plan("key = 'meter', order = 't DESC'", "SELECT meter, t FROM readings")

    assert view.has_microsecond_ids
    assert not view.as_deployed([in_version(view, 5).digest]).has_microsecond_ids


def test_a_time_that_changes_within_its_millisecond_leaves_one_row():
    view = plan("key = 'meter', order = 'seen DESC'", TOTALS)
    times = [datetime(2026, 1, 1, microsecond=number, tzinfo=UTC) for number in (1, 2)]
    update = pa.table({ID: [7, 7], SIGN: [-1, 1], "meter": ["a", "a"], "total": [1, 2], "seen": times})

    former, _ = changes_to_records(ViewChanges(view, update[:1].set_column(1, SIGN, [[1]]), 0, 0, 0))
    records, is_deletion = changes_to_records(ViewChanges(view, update, 0, 0, 1))

    deleted_id, added_id = records.columns[ROW_ID].values
    assert is_deletion.tolist() == [True, False]
    assert former.columns[ROW_ID].values[0] == deleted_id != added_id


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "select", "order", "max_primary_keys"),
    [
        ("order = 'total DESC, meter'", f"{TOTALS} ORDER BY total DESC, meter LIMIT 2", "total DESC, meter", 2),
        ("order = 'seen, meter'", f"{TOTALS} ORDER BY total DESC, meter LIMIT 3", "seen, meter", 3),
        (
            "order = 'weight DESC, id'",
            "SELECT meter, weight, id FROM orders QUALIFY row_number() OVER (PARTITION BY meter ORDER BY weight DESC, id) <= 2",
            "meter NULLS FIRST, weight DESC, id",
            8,
        ),
        ("key = '', order = 'weight, amount DESC, id'", "FROM orders", "weight, amount DESC, id", 40),
        ("key = 'weight', order = 'placed, id'", "FROM orders", "weight NULLS FIRST, placed, id", 40),
    ],
    ids=["top", "top in another order", "top of each key", "moving", "moving between keys"],
)
def test_updates_and_deletions_keep_the_order(options, select, order, max_primary_keys):
    view = plan(options, select)
    orders = random_records(random.Random(max_primary_keys), 36)["orders"]
    reference = ViewReference(reference_database().cursor(), TABLES.values(), [view.declared])
    reference.add_records("orders", pa.Table.from_pylist(orders))
    expected = reference_database().from_arrow(reference.compute("v")).order(order).to_arrow_table()

    cells, primary_keys = write_table(view, orders)

    assert list_rows(restore_rows(view.layout, sort_cells(view.layout, cells))) == list_rows(expected)
    assert len(primary_keys) <= max_primary_keys


def test_a_test_run_returns_rows_in_their_order_also_to_readers():
    declaration = Declaration.from_sql("""
        CREATE TABLE uses (tag VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'tag', time = 't', retention = '1 year');
        CREATE MATERIALIZED VIEW counts AS SELECT tag, count(*) AS n FROM uses GROUP BY tag;
        CREATE MATERIALIZED VIEW best WITH (order = 'n DESC', alert = true) AS FROM counts ORDER BY n DESC LIMIT 2;
        CREATE MATERIALIZED VIEW top WITH (order = 'n DESC') AS FROM counts ORDER BY n DESC LIMIT 2;
        CREATE MATERIALIZED VIEW reader WITH (order = 'n') AS FROM top;""")

    tables = testing.run(declaration, [{"tag": tag, "t": "2026-03-01T10:00:00Z"} for tag in "abbccc"]).tables

    assert tables["top"] == tables["best"] == tables["reader"][::-1] == [{"tag": "c", "n": 3}, {"tag": "b", "n": 2}]
