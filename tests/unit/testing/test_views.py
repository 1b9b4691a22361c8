"""`fluvial.testing.run` for views."""

import pytest

from fluvial import Declaration
from fluvial.declare.views import SqlColumn, SqlTable, View
from fluvial.testing import run

pytestmark = pytest.mark.slow
COLUMNS = (
    SqlColumn("meter", "VARCHAR", is_nullable=False),
    SqlColumn("t", "TIMESTAMP WITH TIME ZONE", is_nullable=False),
    SqlColumn("site", "VARCHAR"),
    SqlColumn("level", "VARCHAR"),
)
TABLE = SqlTable("levels", "levels", COLUMNS, key="meter", time="t", identity=("meter", "t"))
EVENTS = [
    {"meter": "a", "t": "2026-03-01T10:00:00Z", "level": "4"},
    {"meter": "b", "t": "2026-03-01T10:00:00Z", "site": "north", "level": "2"},
    {"meter": "c", "t": "2026-03-01T10:00:00Z", "site": "north", "level": "high"},
    {"meter": "d", "t": "2020-03-01T10:00:00Z", "site": "north", "level": "3"},
]


def declare(select):
    return Declaration((), tables=(TABLE,), views=(View("v", select),))


def test_rows_are_ordered_and_a_failing_value_is_a_dead_letter():
    declaration = declare("SELECT site, sum(level::INT) AS total FROM levels GROUP BY site")
    result = run(declaration, {"levels": EVENTS * 2}, until="2026-03-02")
    assert result.tables == {"v": [{"site": "north", "total": 5}, {"site": None, "total": 4}]}
    assert [(letter.error_type, letter.event["level"]) for letter in result.dead_letters] == [
        ("ExpressionError", "high")
    ]


def test_total_has_a_row_without_events():
    assert run(declare("SELECT count(*) AS events FROM levels"), []).rows == [{"events": 0}]
