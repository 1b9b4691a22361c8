"""Each query of Nexmark equals DuckDB, with disorder, repeated records and restarts."""

import numpy as np
import pytest
from nexmark_events import generate_events
from nexmark_queries import LEFT_OUT, QUERIES, declare_view

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from support.dataflows import Partitions, assert_same_rows, rows_by_sql

BATCHES = 3


@pytest.fixture(scope="module")
def records():
    rng = np.random.default_rng(1)
    [tables] = generate_events(3_000, events_per_second=40)
    tables["side_input"] = tables["side_input"][1_000:1_100]
    return {
        name: rows.take(rng.permutation(len(rows) * 11 // 10) % len(rows)).to_pylist() for name, rows in tables.items()
    }


def test_each_query_is_a_view_or_has_a_reason():
    assert sorted([*QUERIES, *LEFT_OUT]) == sorted(f"q{number}" for number in range(24))


@pytest.mark.trial
@pytest.mark.parametrize("name", QUERIES)
def test_query_equals_sql(name, records):
    [view] = Catalog([Declaration.from_sql(declare_view(name))]).views
    partitions = Partitions(view)
    for batch in range(BATCHES):
        for table, rows in records.items():
            partitions.send(table, rows[batch::BATCHES])
        partitions.refresh(is_backlog=batch == 1)
        partitions.restart()
    partitions.settle()
    assert partitions.rows
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, records))
