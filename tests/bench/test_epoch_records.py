"""The records of an epoch follow from the tasks, and neither from the views nor from the partitions."""

import pyarrow as pa
import pytest
from epoch_records import BUNDLES, ORIGIN_MARKS, PACKS, TASK_MARKS, CountedTasks

TABLE = "CREATE TABLE orders (id BIGINT PRIMARY KEY, city VARCHAR NOT NULL);"
VIEW = "CREATE MATERIALIZED VIEW v{0} AS SELECT city, count(*) + {0} AS n FROM orders GROUP BY city;"
ORDERS = pa.table({"id": range(10), "city": ["Oslo", "Bergen"] * 5})


@pytest.mark.parametrize(("views", "partitions", "tasks"), [(1, 1, 3), (6, 16, 3), (3, 256, 64)])
def test_epoch_has_one_record_for_each_pair_of_tasks(views, partitions, tasks):
    sql = TABLE + "".join(map(VIEW.format, range(views)))
    counts = CountedTasks(sql, partitions, tasks).run_epoch({"orders": ORDERS})
    assert counts.changed_rows == 2 * views
    assert counts.records == {PACKS: tasks, ORIGIN_MARKS: 1, TASK_MARKS: tasks, BUNDLES: tasks**2}
    assert counts.size_bytes[BUNDLES] < tasks**2 * (20 + 30 * views) + 1_000 * views * len(ORDERS)
    assert counts.size_bytes[PACKS] < tasks * (100 + 16 * partitions) + 100 * len(ORDERS)
