"""What a comparison with a global value reads and passes on. `test_random_views` compares such views with DuckDB."""

from datetime import timedelta
from decimal import Decimal
from itertools import combinations

import pytest

from fluvial.stream_apps.plan.views.nodes import DynamicFilter
from fluvial.stream_apps.views.dataflow.inbox import Inbox
from fluvial.stream_apps.views.storage.store import Store
from support.dataflows import START, Partitions, assert_same_rows, rows_by_sql, use_tiny_thresholds
from support.view_runs import plan_catalog

LIMIT = "(SELECT amount FROM orders)"
READINGS = [{"meter": "a", "t": START + timedelta(minutes=n), "n": n} for n in range(200)]


class Comparison:
    """A view of the readings 0 to 199 that meet a condition on the amount of an order."""

    def __init__(self, monkeypatch, condition):
        [self._view] = plan_catalog({"v": f"SELECT n FROM readings WHERE {condition}"}).views
        self.partitions = Partitions(self._view)
        self._orders = []
        self.read_rows = 0
        original = Store.read_page

        def read_page(store, *arguments):
            rows, next_key = original(store, *arguments)
            self.read_rows += len(rows)
            return rows, next_key

        monkeypatch.setattr(Store, "read_page", read_page)
        self.partitions.send("readings", READINGS)
        self.partitions.settle()

    def send(self, amount, **values):
        amount = None if amount is None else Decimal(amount)
        self._orders.append({"id": 1, "version": len(self._orders), "amount": amount} | values)
        self.partitions.send("orders", self._orders[-1:])

    def move(self, amount, **values):
        """Change an order, with a restart after each refresh. Return the number of published changes."""
        self.read_rows = 0
        self.send(amount, **values)
        changes = 0
        while self.partitions.is_dirty:
            changes += sum(map(len, self.partitions.refresh(is_backlog=False).values()))
            self.partitions.restart()
        return changes

    def check(self):
        expected = rows_by_sql(self._view, {"readings": READINGS, "orders": self._orders})
        assert_same_rows(self.partitions.rows.values(), expected)


@pytest.mark.parametrize(
    "condition", [f"n > {LIMIT}", f"{LIMIT} >= n + 1", f"n BETWEEN 7 AND {LIMIT}", f"n < {LIMIT} OR site = 'north'"]
)
def test_only_the_rows_between_the_old_and_the_new_value_are_read(condition, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    comparison = Comparison(monkeypatch, condition)
    comparison.move("100.5")

    for amount, crossed_rows in (("140.5", 40), ("137.5", 3), ("137.25", 0)):
        assert comparison.move(amount) == crossed_rows
        assert comparison.read_rows == crossed_rows
        comparison.check()


def test_equality_passes_on_only_the_old_and_the_new_matches(monkeypatch):
    comparison = Comparison(monkeypatch, f"n = {LIMIT}")

    assert [comparison.move(amount) for amount in (10, 150, "150.5")] == [1, 2, 1]
    assert "join" in [getattr(node, "kind", "") for node in comparison.partitions.view.nodes]


@pytest.mark.parametrize("condition", [f"n > {LIMIT}", f"n IS DISTINCT FROM {LIMIT}", f"n < coalesce({LIMIT}, 20)"])
def test_value_can_be_null_or_missing(condition, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    comparison = Comparison(monkeypatch, condition)

    for amount, is_gone in ((50, False), (None, False), (160, False), (160, True), (30, False)):
        comparison.move(amount, gone=is_gone)
        comparison.check()


def test_no_row_passes_while_the_subquery_has_several_rows(monkeypatch):
    use_tiny_thresholds(monkeypatch)
    comparison = Comparison(monkeypatch, f"n > {LIMIT}")
    comparison.move(150)

    comparison.move(10, id=2)
    assert not comparison.partitions.rows
    [failure] = comparison.partitions.failures
    assert "More than one row" in failure.message

    comparison.move(10, id=2, gone=True)
    comparison.check()


def test_backlog_moves_the_value_only_at_its_end(monkeypatch):
    comparison = Comparison(monkeypatch, f"n > {LIMIT}")
    comparison.move("100.5")
    monkeypatch.setattr(Inbox, "can_collect_more", lambda *_: False)

    for amount in (0, 200, 0, "102.5"):
        comparison.send(amount)
        for _ in range(3):
            assert not comparison.partitions.refresh(is_backlog=True)
    assert comparison.move("102.5") == 2


@pytest.mark.parametrize(
    ("row_type", "bound_type"),
    [
        *combinations(["DECIMAL(38,1)", "DECIMAL(38,12)", "FLOAT", "DOUBLE"], 2),
        ("HUGEINT", "DECIMAL(38,12)"),
        ("DECIMAL(38,12)", "DECIMAL(38,1)"),
    ],
)
def test_operands_are_converted_as_in_duckdb(row_type, bound_type, monkeypatch):
    comparison = Comparison(monkeypatch, f"(n / 20)::{row_type} >= ({LIMIT} / 20)::{bound_type}")
    assert any(isinstance(node, DynamicFilter) for node in comparison.partitions.view.nodes)

    for amount in ("100.25", 102, 101, "99.75"):
        comparison.move(amount)
        comparison.check()


@pytest.mark.parametrize(
    "condition",
    [f"n % {LIMIT} = 0", f"n > {LIMIT} OR power > {LIMIT}", f"n < 500 OR meter::INT > {LIMIT}"],
    ids=["no comparison with it", "two values", "a term that SQL skips"],
)
def test_other_conditions_are_computed_again(condition, monkeypatch):
    comparison = Comparison(monkeypatch, condition)
    comparison.move(7)

    assert not any(isinstance(node, DynamicFilter) for node in comparison.partitions.view.nodes)
    comparison.check()
