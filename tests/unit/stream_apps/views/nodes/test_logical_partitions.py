"""Any number of tasks publish the rows, ids and partitions that the partitions of division 0 would."""

import random
from dataclasses import replace
from datetime import date
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration, function
from fluvial.base.formats.avro.sql_types import IS_TRUNCATION, SOURCE_MS, TOMBSTONE
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.division import Division
from fluvial.base.results.layout import PARTITION
from fluvial.base.transport.other_partitioners import crc32_partition, fnv1a_partition
from fluvial.base.transport.partitioner import partition_for
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.placement import explain_unsafe_ids, has_alerts_in_one_task
from fluvial.stream_apps.views.messages.result_records import ViewChanges, changes_to_records
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions, list_fitting_partitioners
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import (
    ORDERS,
    START,
    TABLES,
    assert_same_rows,
    declare,
    plan,
    random_records,
    rows_by_sql,
    shared_workspace,
)
from support.expiring import ExpiringCluster, declare_expiring
from support.random_views import Grammar, IncrementalGrammar, draw_view
from support.released_plans import in_version
from support.seeds import split_seeds
from support.tasks import Tasks
from support.view_runs import naming

pytestmark = pytest.mark.slow
PARTITIONERS = {
    "murmur2": lambda key, count: int(partition_for(spans_from_strings([key]), count)[0]),
    "crc32": crc32_partition,
    "fnv1a": fnv1a_partition,
}
# None of these has its key among its columns.
VIEWS = {
    "events": "SELECT unnest(tags) AS tag FROM readings",
    "changing table": "SELECT weight FROM orders WHERE amount > 0",
    "fold": "SELECT max(n) AS m FROM readings GROUP BY meter, date_trunc('hour', t)",
    "total": "SELECT count(*) AS c FROM readings GROUP BY meter",
    "reduce": "SELECT arg_max(n, t) AS m FROM readings GROUP BY meter",
    "merge": "SELECT max(weight) AS m FROM orders GROUP BY meter",
    "median": "SELECT median(n) AS m FROM readings GROUP BY meter",
    "running": "SELECT sum(n) OVER (PARTITION BY meter ORDER BY t) AS s FROM readings",
    "leaders": "SELECT n FROM readings QUALIFY row_number() OVER (PARTITION BY meter ORDER BY t) <= 2",
    "join": "SELECT n, weight FROM readings JOIN orders USING (meter)",
    "outer join": "SELECT a.weight, b.amount FROM orders a LEFT JOIN orders b ON a.version = b.id",
    "full join": "SELECT n, weight FROM readings r FULL JOIN orders o ON r.meter = o.meter AND n = 1 + id % (n + 1)",
    "union": "SELECT n FROM readings UNION ALL SELECT count(*) FROM orders GROUP BY meter",
    "shared step": "WITH c AS (SELECT meter, median(n) AS m FROM readings GROUP BY ALL) "
    "SELECT m FROM c UNION ALL SELECT median(m) FROM c GROUP BY meter",
    "scan": "SELECT c + 1 AS d FROM counts",
    "clock": "SELECT weight FROM orders WHERE placed > now() - INTERVAL 2 HOURS",
}
COUNTS = "SELECT meter, count(*) AS c FROM orders GROUP BY ALL"
UNUSED_WINDOW = (
    "SELECT id FROM (SELECT id, lag(id) OVER (PARTITION BY x ORDER BY id) "
    "FROM (SELECT *, version::TINYINT AS x FROM orders))"
)


def compare_with_partitions(view, logical_partitions, task_count, seed=0):
    """Return the rows of a view, and its input."""
    records = random_records(random.Random(seed))
    runs = [Tasks(view, logical_partitions.count), Tasks(view, task_count, logical_partitions)]
    choose = PARTITIONERS[logical_partitions.partitioner]
    tables = [
        open_table(one, shared_workspace(), logical_partition)
        for one in view.tables.values()
        for logical_partition in range(logical_partitions.count)
    ]
    for begin, end in ((0, 40), (40, 60), (60, 72)):
        for table in tables:
            name = table.declared.name
            batch = records[name][begin:end]
            own = [
                row
                for row in batch
                if choose(str(row[table.declared.key]).encode(), logical_partitions.count) == table.partition
            ]
            changes = table.apply(pa.Table.from_pylist(own, table.schema), begin + np.arange(len(own)))
            for run in runs:
                run.send(name, table.partition, changes)
        with naming(view):
            for run in runs:
                for flow in run.flows.values():
                    flow.set_clock(int(START.timestamp() + 180 * end) * 1000)
                run.settle()
            runs[1].restart()
            assert runs[1].rows.keys() == runs[0].rows.keys()
    assert_same_rows(*([(str(identity), *row) for identity, row in run.rows.items()] for run in runs))
    return runs[1].rows, records


@pytest.mark.parametrize("name", VIEWS)
def test_logical_partition_reaches_the_result_without_its_key(name):
    rows, _ = compare_with_partitions(plan(VIEWS[name], counts=COUNTS), LogicalPartitions(3), task_count=2)
    assert any(logical_partition for logical_partition, _ in rows)


@pytest.mark.parametrize("seed", split_seeds(range(24), default=1, unit=0, ci=6))
def test_tasks_publish_what_partitions_would(seed):
    rng = random.Random(seed)
    select, earlier = draw_view(seed, (1, 1, 2)[seed % 3], (Grammar, IncrementalGrammar)[seed % 2])
    view = in_version(plan(select, **earlier), rng.choice([1, 5, 6, 6]))
    logical_partitions = LogicalPartitions(rng.choice([1, 3, 4]), rng.choice(list(PARTITIONERS)))
    assert not any(map(explain_unsafe_ids, view.parts))
    compare_with_partitions(view, logical_partitions, rng.choice([2, 5]), seed)


@pytest.mark.parametrize("count", [1, 3])
def test_row_that_an_update_moves_to_another_task_gets_another_id(count):
    view = plan(UNUSED_WINDOW)
    rows, records = compare_with_partitions(view, LogicalPartitions(count), task_count=4)
    assert_same_rows(rows.values(), rows_by_sql(view, records))
    assert explain_unsafe_ids(view) is None
    assert "window function" in explain_unsafe_ids(in_version(view, 5))


@pytest.mark.parametrize(("select", "is_in_one_task"), [("SELECT meter, id FROM orders", True), (COUNTS, False)])
def test_alerts_are_in_one_task_only_if_a_row_can_change_its_key(select, is_in_one_task):
    declaration = Declaration.from_sql(f"CREATE MATERIALIZED VIEW v WITH (alert = true, key = 'meter') AS {select};")
    [view] = Catalog([replace(declaration, tables=tuple(TABLES.values()))]).views
    compare_with_partitions(view, LogicalPartitions(2), task_count=5)
    assert has_alerts_in_one_task(view.with_division(Division(1, 5))) == is_in_one_task
    assert not has_alerts_in_one_task(view)


def test_key_keeps_the_id_that_its_partition_has_given_it():
    def store(table, version, keys):
        records = pa.Table.from_pylist([{"id": key, "version": version} for key in keys], table.schema)
        changes = table.apply(records, np.arange(len(keys)))
        return {(row["id"], row[SIGN]): row[ID] for row in changes.to_pylist()}

    old = open_table(ORDERS, shared_workspace(), 3)
    first_ids = store(old, 1, [1, 2])
    tasks = [open_table(replace(ORDERS, division=Division(1, 2)), shared_workspace(), task) for task in (0, 1)]
    tasks[0].restore(arrays_of(old.state()))
    new_id = store(tasks[1], 2, [9])[9, 1]
    assert store(tasks[0], 2, [9, 2]) == {(2, -1): first_ids[2, 1], (2, 1): first_ids[2, 1], (9, 1): new_id}


@pytest.mark.parametrize(("logical_partitions", "expected"), [(None, [0]), ([2, 2], [2]), ([1, 2], [1, 2])])
def test_records_have_the_logical_partitions_of_their_rows_and_the_versions_of_their_division(
    logical_partitions, expected
):
    view = in_version(plan("SELECT id, weight FROM orders"), 6).with_division(Division(1, 8, version_base=1000))
    update = {ID: [5, 5], SIGN: [-1, 1], "id": [1, 1], "weight": [1.0, 2.0]} | (
        {PARTITION: logical_partitions} if logical_partitions else {}
    )
    records, is_deletion = changes_to_records(ViewChanges(view, pa.table(update), 0, partition=7, offset=19))
    assert records.columns["source_partition"].values.tolist() == expected
    assert set(records.columns["source_offset"].values) == {1019}
    assert is_deletion.tolist() == [True, False][-len(expected) :]


@pytest.mark.parametrize("name", PARTITIONERS)
def test_stored_keys_tell_their_partitioner(name):
    keys = [key for key in range(100) if PARTITIONERS[name](b"%d" % key, 3) == 1]
    dates = [date.fromordinal(date(1970, 1, 1).toordinal() + key) for key in keys]
    for values in (keys, list(map(str, keys)), dates, [Decimal(key).scaleb(-2) for key in keys]):
        assert list_fitting_partitioners(pa.array(values), 1, 3) == {name}
    assert not list_fitting_partitioners(pa.array(range(100)), 1, 3)


@pytest.mark.parametrize(
    "select",
    [
        "SELECT time_bucket(INTERVAL 20 MINUTE, t) AS b, median(n) AS m FROM readings GROUP BY meter, b",
        "SELECT t, sum(n) OVER (PARTITION BY meter ORDER BY t) AS s FROM readings",
        "SELECT m + 1 AS above FROM peaks",
    ],
    ids=["median", "running", "scan"],
)
def test_logical_partitions_last_through_restarts_expiry_and_erasure(select, monkeypatch):
    """With as many logical as real partitions, each row must be published by its logical partition."""
    published = []

    def note_changes(*fields):
        changes = ViewChanges(*fields)
        published.extend(
            (logical_partition, changes.partition) for logical_partition in changes.rows[PARTITION].to_pylist()
        )
        return changes

    monkeypatch.setattr("fluvial.stream_apps.views.runtime.outputs.ViewChanges", note_changes)
    cluster = ExpiringCluster(declare_expiring(select, {"peaks": "SELECT max(n) AS m FROM readings GROUP BY meter"}))
    for stage in cluster._stages.values():
        for runner in (runner for view in stage.operators_of(ViewOperator) for runner in view.runners):
            runner.set_logical_partitions(LogicalPartitions(3))
    cluster.send_four_hours(seed=1)
    cluster.check_rows()
    for meter in "abd":
        cluster.erase("meter", meter)
    cluster.run()
    assert set(published) == {(1, 1), (2, 2)}


@function
def double_it(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize(
    "select",
    ["SELECT double_it(version) AS d FROM orders", "SELECT sum(double_it(n)) AS s FROM readings GROUP BY meter"],
)
def test_logical_partition_passes_functions_and_the_exchange_that_checks_them(select):
    [view] = Catalog([replace(declare(select), functions=(double_it,))]).views
    rows, _ = compare_with_partitions(view, LogicalPartitions(3), task_count=2)
    assert any(logical_partition for logical_partition, _ in rows)


def test_truncated_key_keeps_its_id():
    def store(table, time_ms, record):
        defaults = {TOMBSTONE: False, IS_TRUNCATION: False, SOURCE_MS: time_ms}
        changes = table.apply(pa.Table.from_pylist([defaults | record], table.schema), np.array([time_ms]))
        return [(row[SIGN], row[ID]) for row in changes.to_pylist()]

    text = "CREATE TABLE t (id BIGINT PRIMARY KEY) WITH (external = 'shop.t', format = 'debezium');"
    [declared] = Declaration.from_sql(text).tables
    old = open_table(declared, shared_workspace(), 3)
    [(_, row_id)] = store(old, 1, {"id": 7})
    task = open_table(replace(declared, division=Division(1, 2)), shared_workspace(), 0)
    task.restore(arrays_of(old.state()))
    assert store(task, 2, {TOMBSTONE: True, IS_TRUNCATION: True}) == [(-1, row_id)]
    assert store(task, 3, {"id": 7}) == [(1, row_id)]
