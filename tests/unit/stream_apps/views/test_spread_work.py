"""A popular key or a global total does not put most of the work on one task."""

import random
from datetime import timedelta
from functools import cache

import numpy as np
import pyarrow as pa
import pytest

from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions
from fluvial.stream_apps.views.runtime.table_updates import open_table
from support.dataflows import START, TABLES, plan, shared_workspace
from support.tasks import Tasks

TASKS = 8
ROWS = 4_000
# Nine of ten rows have the same k.
INPUTS = {
    "readings": "SELECT site AS k, power AS x FROM readings",
    "orders": "SELECT meter AS k, weight AS x FROM orders",
}
VIEWS = {
    "global total": "SELECT count(*) AS c, max(x) AS m, stddev(x) AS s FROM skewed",
    "popular total": "SELECT k, avg(x) AS a FROM skewed GROUP BY k",
    "global distinct count": "SELECT count(DISTINCT x) AS d FROM skewed",
    "popular distinct count": "SELECT k, count(DISTINCT x) AS d FROM skewed GROUP BY k",
    "rollup of distinct counts": "SELECT k, count(DISTINCT x) AS d FROM skewed GROUP BY ROLLUP (k)",
    "limit": "FROM skewed ORDER BY x LIMIT 5",
    "rank": "FROM skewed QUALIFY rank() OVER (ORDER BY x) <= 5",
    "dense rank": "FROM skewed QUALIFY dense_rank() OVER (ORDER BY x) <= 5",
    "leaderboard": "SELECT k, rank() OVER (ORDER BY x) AS r FROM skewed ORDER BY x LIMIT 5",
}


@cache
def draw_changes(table_name):
    rng = random.Random(0)
    records = []
    for number in range(ROWS):
        key = "popular" if number % 10 else rng.choice("abcde")
        reading = {"meter": f"m{number}", "t": START + timedelta(seconds=number), "site": key, "power": rng.random()}
        order = {"id": number, "version": 0, "meter": key, "weight": rng.random()}
        records.append(reading if table_name == "readings" else order)
    table = open_table(TABLES[table_name], shared_workspace(), 0)
    return table.apply(pa.Table.from_pylist(records, table.schema), np.arange(ROWS))


@pytest.mark.slow
@pytest.mark.parametrize("table", INPUTS)
@pytest.mark.parametrize("name", VIEWS)
def test_busiest_task_has_little_more_than_its_share(name, table):
    tasks = Tasks(plan(VIEWS[name], skewed=INPUTS[table]), TASKS, LogicalPartitions())
    tasks.send(table, 0, draw_changes(table))
    tasks.settle()
    work = tasks.take_work()
    assert tasks.rows
    assert work.max() <= 1.5 * work.mean()
