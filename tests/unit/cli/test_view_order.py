"""`fluvial query` prints a top N in its order."""

import pyarrow as pa
import pytest

from fluvial.cli.view_order import sort_for_display

ROWS = pa.table({"shop": ["b", "b", "a", "a"], "total": [1, 3, 2, 4], "place": [2, 1, 2, 1]})
RANK = "row_number() OVER (PARTITION BY shop ORDER BY total DESC)"


@pytest.mark.parametrize(
    ("select", "groups", "totals"),
    [
        ("FROM t ORDER BY Total DESC LIMIT 4", [], [4, 3, 2, 1]),
        ("FROM t ORDER BY 2 LIMIT 4", [], [1, 2, 3, 4]),
        ("SELECT shop, sum(x) AS total, place FROM t GROUP BY ALL ORDER BY sum(x) DESC LIMIT 4", [], [4, 3, 2, 1]),
        (f"FROM (SELECT *, {RANK} AS place FROM t) WHERE place < 3", [], [4, 2, 3, 1]),
        (f"FROM t QUALIFY {RANK} < 3", ["shop"], [3, 1, 4, 2]),
        ("FROM t ORDER BY hidden, total LIMIT 4", [], [1, 3, 2, 4]),
        ("FROM t UNION ALL FROM u", [], [1, 3, 2, 4]),
    ],
)
def test_rows_follow_the_order_of_the_view(select: str, groups: list[str], totals: list[int]) -> None:
    assert sort_for_display(ROWS, select, ROWS.column_names, groups)["total"].to_pylist() == totals
