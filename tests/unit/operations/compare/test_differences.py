"""Two versions of a view's rows are matched, counted and shown, whatever their types."""

import pytest

from fluvial import Declaration
from fluvial.cli.compare import format_preview
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.compare.alerts import AlertComparison
from fluvial.operations.compare.differences import RowComparison
from fluvial.operations.compare.queried_rows import QueriedRows
from fluvial.operations.compare.results import EditPreview, RowDifferences, ViewPreview
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.views.runtime.alerts import Alert
from support.markdown import DOCS, Section

ORDERS = "CREATE TABLE orders (id BIGINT PRIMARY KEY, customer VARCHAR, amount DOUBLE, placed TIMESTAMPTZ);"
HOUR_MS = 3_600_000
ROWS = f"""
    (1, 'ada', 10, {HOUR_MS}), (2, 'ada', 0.1, {2 * HOUR_MS}), (3, 'bob', 0.2, {2 * HOUR_MS}),
    (4, 'cy', 30, {3 * HOUR_MS}), (5, NULL, 40, {3 * HOUR_MS})
"""
TOTALS = "AS SELECT customer, count(*) AS n, sum(amount) AS total FROM orders {} GROUP BY ALL"


class Edit:
    """Compares two definitions of a view over the same orders. Each is what follows the name in its statement."""

    def __init__(self, former_definition: str, definition: str) -> None:
        former, self.view = map(plan_view, (former_definition, definition))
        self.connection = open_database(1 << 28)
        edit = ViewEdit(self.view, former.layout)
        self.comparison = RowComparison(self.connection, self.view, edit)
        self.former_rows = self.compute(former).rename_columns([name for name, _ in edit.renamed.columns])
        self.comparison.add("before", self.former_rows)
        self.comparison.add("after", self.compute(self.view))

    def compute(self, view):
        with self.connection.cursor() as cursor:
            columns = "id::BIGINT AS id, customer, amount::DOUBLE AS amount, to_timestamp(ms / 1000) AS placed"
            cursor.execute(
                f"CREATE TEMP VIEW orders AS FROM (VALUES {ROWS}) t(id, customer, amount, ms) SELECT {columns}"
            )
            cursor.execute(f"CREATE TEMP VIEW spent AS {view.declared.select}")
            [rows] = QueriedRows(cursor, [view], print).read_values(view)
            return rows


def plan_view(definition):
    [view] = Catalog([Declaration.from_sql(f"{ORDERS} CREATE MATERIALIZED VIEW spent {definition}")]).views
    return view


def count(rows: RowDifferences):
    by_column = {column.name: column.changed for column in rows.columns if column.changed}
    return rows.added, rows.removed, rows.changed, rows.unchanged, by_column


def format_rows(rows: RowDifferences) -> str:
    return "\n".join(format_preview(EditPreview((ViewPreview("spent", False, rows, None, None, (), ()),), ())))


@pytest.mark.parametrize(
    ("former", "edited", "counts"),
    [
        (TOTALS.format(""), TOTALS.format("WHERE amount > 1"), (0, 1, 1, 2, {"n": 1, "total": 1})),
        (TOTALS.format("WHERE customer > 'b'"), TOTALS.format(""), (2, 0, 0, 2, {})),
        # A new or dropped column only changes the rows in which it has a value.
        ("AS SELECT id FROM orders", "AS SELECT id, customer FROM orders", (0, 0, 4, 1, {"customer": 4})),
        ("AS SELECT id, customer FROM orders", "AS SELECT id FROM orders", (0, 0, 4, 1, {"customer": 4})),
        (
            "AS SELECT id, amount FROM orders",
            "WITH (renamed_from = {'price': 'amount'}) AS SELECT id, amount AS price FROM orders",
            (0, 0, 0, 5, {}),
        ),
        # The rows keep their identity although the key of the table is not unique.
        (
            "WITH (key = 'placed') AS SELECT id, placed, amount FROM orders WHERE id <> 2",
            "WITH (key = 'placed') AS SELECT id, placed, amount FROM orders WHERE id <> 3",
            (1, 1, 0, 3, {}),
        ),
        ("AS SELECT count(*) AS n FROM orders", "AS SELECT count(customer) AS n FROM orders", (0, 0, 1, 0, {"n": 1})),
        # Without a key, only equal rows are the same, and each counts.
        ("AS SELECT customer FROM orders", "AS SELECT customer FROM orders WHERE id > 1", (0, 1, 0, 4, {})),
        ("AS SELECT amount FROM orders", "AS SELECT amount + 100 AS amount FROM orders", (5, 5, 0, 0, {})),
        ("AS SELECT amount FROM orders", "AS SELECT customer FROM orders", (5, 5, 0, 0, {})),
        (TOTALS.format(""), "AS SELECT placed, count(*) AS orders FROM orders GROUP BY ALL", (3, 4, 0, 0, {})),
        # The last digits of doubles count, unless they follow from a sum.
        ("AS SELECT amount FROM orders", "AS SELECT amount * (1 + 1e-13) AS amount FROM orders", (5, 5, 0, 0, {})),
        (
            "AS SELECT customer, sum(amount) AS a, 1e9 + epoch(max(placed)) AS t FROM orders GROUP BY ALL",
            "AS SELECT customer, sum(amount) + 1e-13 AS a, 1e9 + epoch(max(placed)) + 0.5 AS t FROM orders GROUP BY ALL",
            (0, 0, 4, 0, {"t": 4}),
        ),
        (
            "AS SELECT id, [amount] AS a FROM orders",
            "AS SELECT id, [amount + 1e-13] AS a FROM orders",
            (0, 0, 5, 0, {"a": 5}),
        ),
        (
            "AS SELECT customer, [sum(amount)] AS a FROM orders GROUP BY ALL",
            "AS SELECT customer, [sum(amount) + 1e-13] AS a FROM orders GROUP BY ALL",
            (0, 0, 0, 4, {}),
        ),
        # Another type makes no difference.
        (
            "AS SELECT id, id AS a FROM orders",
            "AS SELECT id::DOUBLE AS id, id::DECIMAL(9,2) AS a FROM orders",
            (0, 0, 0, 5, {}),
        ),
        (
            "AS SELECT id, 'nan'::DOUBLE * id AS a FROM orders",
            "AS SELECT id, 'nan'::DOUBLE + id AS a FROM orders",
            (0, 0, 0, 5, {}),
        ),
        (
            "AS SELECT id, [amount] AS a FROM orders",
            "AS SELECT id, [amount + 1e-5] AS a FROM orders",
            (0, 0, 5, 0, {"a": 5}),
        ),
        (
            "AS SELECT id, amount FROM orders",
            "AS SELECT id, amount::INTEGER AS amount FROM orders",
            (0, 0, 2, 3, {"amount": 2}),
        ),
        (
            "AS SELECT id, (id * 1e17)::DECIMAL(30,0) AS a FROM orders",
            "AS SELECT id, ((id * 1e17)::HUGEINT + 1)::DECIMAL(30,2) AS a FROM orders",
            (0, 0, 5, 0, {"a": 5}),
        ),
        (
            """AS SELECT id, customer AS "a ""b"" {c}", id AS "rowid" FROM orders""",
            """AS SELECT id, upper(customer) AS "a ""b"" {c}", id AS "rowid" FROM orders""",
            (0, 0, 4, 1, {'a "b" {c}': 4}),
        ),
    ],
)
def test_rows_are_counted(former, edited, counts):
    assert count(Edit(former, edited).comparison.compare(3)) == counts


def test_rows_that_workers_have_changed_are_not_compared():
    edit = Edit(TOTALS.format(""), TOTALS.format("WHERE amount > 1"))
    edit.comparison.add("unsettled", edit.former_rows.sort_by("customer").slice(0, 1))

    rows = edit.comparison.compare(3)

    assert (count(rows), rows.not_compared) == ((0, 1, 0, 2, {}), 1)


def test_rows_whose_sums_differ_in_the_last_digits_have_their_own_count():
    rows = Edit(TOTALS.format(""), TOTALS.format("").replace("sum(amount)", "sum(amount) + 1e-13")).comparison.compare(
        3
    )

    assert (count(rows), rows.rounded) == ((0, 0, 0, 4, {}), 4)
    assert "4 of the unchanged differ" in format_rows(rows)


@pytest.mark.parametrize(("limit", "added"), [(2, 0), (3, 1)])
def test_versions_that_workers_never_publish_are_no_added_rows(limit, added):
    best = "AS SELECT customer, sum(amount) + {} AS total FROM orders GROUP BY ALL ORDER BY total DESC LIMIT {}"
    edit = Edit(best.format(0, 2), best.format(1, limit))  # as if each had got an order before the tables were read
    published = edit.compute(plan_view(best.format(2, 2)))  # and another one in the same epoch
    for side, values in (("unsettled", edit.former_rows), ("unsettled", published), ("latest", published)):
        edit.comparison.add(side, values)

    rows = edit.comparison.compare(3)

    assert (count(rows), rows.not_compared) == ((added, 0, 0, 0, {}), 2)


def test_examples_have_each_kind_within_the_limit():
    former = "AS SELECT id, amount FROM orders WHERE id < 5"
    edited = "AS SELECT id, 2 * amount AS amount FROM orders WHERE id > 1"

    examples = Edit(former, edited).comparison.compare(3).examples

    assert [(one.kind, one.before, one.after) for one in examples] == [
        ("changed", {"id": "2", "amount": "0.1"}, {"id": "2", "amount": "0.2"}),
        ("added", None, {"id": "5", "amount": "80.0"}),
        ("removed", {"id": "1", "amount": "10.0"}, None),
    ]


def test_guide_shows_what_is_printed():
    edited = TOTALS.format("WHERE amount > 1").replace("AS total", "AS total, max(amount) AS largest")

    printed = format_rows(Edit(TOTALS.format(""), edited).comparison.compare(10))

    assert printed in Section(DOCS / "changes.md", "See what an edit does to the rows").read_text()


def test_values_cannot_control_the_terminal():
    edit = Edit("AS SELECT id, customer FROM orders", "AS SELECT id, chr(27) || customer AS customer FROM orders")

    printed = format_rows(edit.comparison.compare(10))

    assert r"customer: ada → '\x1bada'" in printed
    assert "\x1b" not in printed


@pytest.mark.parametrize(
    ("columns", "options", "counts"),
    [
        # The first order of ada is old, and she has a newer one.
        ("customer, placed", "alert = true, key = 'customer', time = 'placed'", (3, 1, 2)),
        # The newest alert of cy continues.
        ("customer", "alert = true, key = 'customer'", (3, 0, 2)),
        ("customer, placed", "key = 'customer'", (0, 0, 3)),
    ],
)
def test_alerts_continue_like_those_of_a_rebuilt_view(columns, options, counts):
    definition = f"WITH ({options}) AS SELECT {columns} FROM orders"
    edit = Edit(definition, definition)
    stored = [("cy", 3, "firing"), ("cy", 1, "firing"), ("dee", 1, "firing"), ("eve", 1, "suppressed")]
    active = [Alert(key, hour * HOUR_MS, state, "rows", 1, 0) for key, hour, state in stored]

    alerts = AlertComparison(edit.connection, edit.comparison, edit.view, None).compare(active, None, 9 * HOUR_MS, 2)

    assert (alerts.fire, alerts.suppress, alerts.resolve) == counts
    assert len(alerts.examples) == 2
