"""Different keys, identities and rows stay apart although their hashes are equal."""

from datetime import timedelta

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import _NULL_HASH, hash_rows
from support.dataflows import START, Partitions, assert_same_rows, reference_database, rows_by_sql
from support.released_plans import in_version

pytestmark = pytest.mark.slow
# Found by sorting the hashes of a million values of a.
PAIRS = [{"a": 797138, "b": 44780879}, {"a": 348720, "b": 1}]
NULL_AND_ITS_HASH = [{"a": 1, "b": None}, {"a": 1, "b": _NULL_HASH}]
TABLES = """
CREATE TABLE events (a BIGINT NOT NULL, b BIGINT, t TIMESTAMPTZ NOT NULL, n BIGINT)
WITH (key = 'a', time = 't', identity = 'a, b, t');
CREATE TABLE changing (a BIGINT, b BIGINT, t TIMESTAMPTZ, n BIGINT PRIMARY KEY);
"""
IN_TIME = "OVER (PARTITION BY a, b ORDER BY t)"
VIEWS = {
    "identity": "FROM events",
    "fold": "SELECT a, b, date_trunc('day', t) AS day, sum(n) AS total FROM events GROUP BY ALL",
    "accumulate": "SELECT a, b, sum(n) AS total FROM events GROUP BY ALL",
    "reduce": "SELECT a, b, arg_max(n, t) AS latest FROM events GROUP BY ALL",
    "leaders": f"FROM events QUALIFY rank() {IN_TIME} <= 2",
    "top": f"FROM changing QUALIFY rank() {IN_TIME} <= 2",
    "lag": f"SELECT n, lag(t) {IN_TIME} AS previous FROM changing",
    "running": f"SELECT n, sum(n) {IN_TIME} AS total FROM changing",
    "nearest": "SELECT e.n, c.t FROM events e ASOF JOIN changing c ON e.a = c.a AND e.b = c.b AND e.t > c.t",
    "join": "SELECT e.n, c.n AS partner FROM events e JOIN changing c USING (a, b)",
    "outer join": "SELECT e.n, c.n AS m FROM events e FULL JOIN (FROM changing WHERE n IN (2, 10, 11, 15)) c USING (a, b)",
    "merge": "SELECT a, b, max(n) AS high FROM changing GROUP BY ALL",
    "merged sums": "SELECT a, b, sum(n) AS total FROM changing GROUP BY ALL",
    "shortlist": "FROM changing QUALIFY row_number() OVER (PARTITION BY a, b ORDER BY n::TEXT) = 1",
    "contents": "SELECT DISTINCT ON (n % 1) a, b FROM changing ORDER BY t DESC, n",
}


@pytest.mark.extended
@pytest.mark.parametrize("keys", [PAIRS, NULL_AND_ITS_HASH])
@pytest.mark.parametrize("case", VIEWS)
def test_view_tells_colliding_keys_apart(case, keys, monkeypatch):
    assert len(set(hash_rows(pa.Table.from_pylist(keys), "ab"))) == 1
    monkeypatch.setattr("support.dataflows.PARTITIONS", 1)
    monkeypatch.setattr("fluvial.stream_apps.views.nodes.top_n.MIN_SAVING", 0)
    [view] = Catalog([Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v AS {VIEWS[case]}")]).views
    # In the order of the column a, only the keys with a null still collide.
    has_leading_column = any(access.leading for node in view.nodes for access in getattr(node, "accesses", ()))
    partitions = Partitions(in_version(view, 4) if keys is PAIRS and has_leading_column else view)
    sent = []

    def check(records):
        partitions.refresh(is_backlog=True)
        partitions.restart()
        partitions.settle()
        assert_same_rows(partitions.rows.values(), rows_by_sql(view, dict.fromkeys(view.tables, records)))

    for batch in ([(0, 1), (0, 2), (0, 3)], [(1, 5)], [(0, 5), (0, 7), (1, 7)], [(1, 8)], [(0, 9)]):
        records = [keys[key] | {"t": START + timedelta(seconds=second), "n": 2 * second + key} for key, second in batch]
        sent += records
        for table in view.tables:
            partitions.send(table, records)
        check(sent)
    partitions.erase("n", "10")
    partitions.erase("n", "11")
    check([record for record in sent if record["n"] not in (10, 11)])


def test_values_of_every_type_are_compared():
    values = (
        reference_database()
        .sql("SELECT * EXCLUDE ('union', bignum, geometry), 'nan'::DOUBLE + int FROM test_all_types()")
        .to_arrow_table()
    )
    hashes = np.zeros(6, np.int64)
    for name in values.schema.names:
        numbers = group_equal_rows(pa.concat_tables([values.select([name])] * 2), hashes, hashes).numbers
        assert numbers.tolist() == 2 * ([0, 0, 1] if "nan" in name or name == "empty_struct" else [0, 1, 2]), name


@pytest.mark.parametrize("length", [1, 7, 8, 9, 16, 17, 30])
def test_texts_that_differ_in_one_byte_stay_apart(length):
    for other in ["a" * (length - 1), *("a" * place + "b" + "a" * (length - place - 1) for place in range(length))]:
        rows = pa.table({"text": pa.array(["x", "a" * length, other, other], pa.large_string())})[1:]
        zeros = np.zeros(3, np.int64)
        assert group_equal_rows(rows, zeros, zeros).numbers.tolist() == [0, 1, 1]
        assert hash_rows(rows, ["text"]).tolist() == [hash_rows(rows.slice(row, 1), ["text"])[0] for row in range(3)]
