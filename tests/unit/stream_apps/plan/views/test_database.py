"""The databases of views and of `fluvial sql` choose plans that suit inputs of any size."""

from functools import partial

import pyarrow as pa
import pytest

from fluvial.serving.sql import sandbox_process
from fluvial.stream_apps.plan.views import database as view_database


@pytest.mark.parametrize(
    "open_database",
    [view_database.open_database, partial(sandbox_process.open_database, threads=1)],
    ids=["views", "sql"],
)
def test_asof_join_of_streams_is_no_nested_loop(open_database):
    rows = pa.table({"meter": ["a", "b"], "seen": [1, 2]})
    with open_database(1 << 28) as database, database.cursor() as cursor:
        cursor.register("readings", rows.to_reader())
        cursor.register("meters", rows.to_reader())
        [(_, plan)] = cursor.execute(
            "EXPLAIN (FORMAT JSON) FROM readings ASOF JOIN meters USING (meter, seen)"
        ).fetchall()
    assert "ASOF_JOIN" in plan
