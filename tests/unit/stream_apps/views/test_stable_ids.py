"""A step that computes many rows again only passes on those that have changed."""

import pytest

from support.dataflows import Partitions
from support.view_runs import plan_catalog

MANY_ROWS = {
    "recursion": "WITH RECURSIVE n(i) AS (SELECT id FROM orders UNION ALL SELECT i + 1000 FROM n WHERE i < 1000) FROM n",
    "lateral": "SELECT l.* FROM orders a, LATERAL (SELECT DISTINCT id FROM orders b WHERE b.id > a.id) l WHERE a.id = 0",
    "rollup": "SELECT id, median(weight) FROM orders GROUP BY ROLLUP (id)",
}


def add_orders(partitions, ids):
    """Return the rows of the view by their ids."""
    partitions.send("orders", [{"id": number, "version": 1, "weight": 1.0} for number in ids])
    partitions.settle()
    return dict(partitions.rows)


@pytest.mark.slow
@pytest.mark.parametrize("name", MANY_ROWS)
def test_new_rows_leave_the_ids_of_the_others(name):
    partitions = Partitions(*plan_catalog({"v": MANY_ROWS[name]}).views)
    before = add_orders(partitions, range(30))
    after = add_orders(partitions, range(30, 35))
    assert before.items() < after.items()


@pytest.mark.slow
def test_single_row_keeps_its_id_when_it_changes():
    select = "SELECT count(*) FROM orders WHERE coalesce(meter, 'A') COLLATE NOCASE = 'a'"
    partitions = Partitions(*plan_catalog({"v": select}).views)
    [row_id] = add_orders(partitions, [1])
    assert add_orders(partitions, [2]) == {row_id: (2,)}
