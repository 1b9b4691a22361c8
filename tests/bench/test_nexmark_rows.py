import pyarrow as pa
import pytest
from expected_rows import WrongRowsError
from nexmark_flink_queries import FLINK_QUERIES, NOT_IN_FLINK
from nexmark_queries import QUERIES
from nexmark_rows import compute_digests, require_same_rows

from fluvial.stream_apps.declare.sql.definitions import SqlColumn

COLUMNS = (SqlColumn("name", "VARCHAR"), SqlColumn("mean", "DOUBLE"))
ROWS = "('a', 1.0), ('a', 2.0), ('b', 3.0)"


def digest(rows: str) -> pa.Table:
    return compute_digests(f"FROM (VALUES {rows}) AS result(name, mean)", COLUMNS, {})


def test_rows_may_differ_by_order_and_rounding_only() -> None:
    require_same_rows(digest("('b', 3.0), ('a', 2.000000000001), ('a', 1.0)"), digest(ROWS))

    with pytest.raises(WrongRowsError, match="has 4 rows"):
        require_same_rows(digest(f"{ROWS}, ('b', 3.0)"), digest(ROWS))
    with pytest.raises(WrongRowsError, match="other texts"):
        require_same_rows(digest("('a', 1.0), ('b', 2.0), ('b', 3.0)"), digest(ROWS))
    with pytest.raises(WrongRowsError, match="column mean"):
        require_same_rows(digest("('a', 1.0), ('a', 3.0), ('b', 2.0)"), digest(ROWS))


def test_each_query_is_in_flink_or_has_a_reason() -> None:
    assert sorted([*FLINK_QUERIES, *NOT_IN_FLINK]) == sorted(QUERIES)
