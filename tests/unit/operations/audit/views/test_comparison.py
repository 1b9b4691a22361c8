"""The audit of a view finds planted errors, and knows the rows that SQL leaves open."""

import pyarrow as pa

from fluvial import Declaration
from fluvial.operations.audit.options import AuditSelection
from fluvial.operations.audit.views.comparison import ViewComparison
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database

ORDERS = "CREATE TABLE orders (id BIGINT PRIMARY KEY, key VARCHAR, amount DOUBLE);"
TOTALS = "SELECT key, sum(amount) AS total FROM orders GROUP BY ALL"
EVERYTHING = AuditSelection()


def comparison_of(select: str, table: dict, selection: AuditSelection = EVERYTHING) -> ViewComparison:
    (view,) = Catalog([Declaration.from_sql(f"{ORDERS} CREATE MATERIALIZED VIEW v AS {select}")]).views
    comparison = ViewComparison(open_database(1 << 28), view, selection, DEFAULT_CLIENTS.now_ms)
    comparison.reference.add_records(
        "orders", pa.table({"id": [1, 2, 3, 4], "key": ["a", "a", "b", None], "amount": [1.0, 1.0, 3.0, 4.0]})
    )
    comparison.compute_expected()
    comparison.add_actual(pa.table(table))
    return comparison


def outcome_of(comparison: ViewComparison) -> tuple[int, list[tuple[str, str]]]:
    equal, differences = comparison.compare()
    return equal, [(difference.group, difference.kind) for difference in differences]


def test_each_kind_of_difference_is_found_but_rounding_is_none():
    comparison = comparison_of(TOTALS, {"key": ["a", "b", "c"], "total": [2 + 1e-12, 3.001, 1.0]})
    assert outcome_of(comparison) == (1, [("key=b", "different"), ("key=c", "not expected"), ("key=null", "missing")])


def test_doubles_that_follow_from_no_sum_must_be_exact():
    select = "SELECT key, sum(amount) AS total, 1.8e9 + max(amount) AS seconds FROM orders WHERE key = 'a' GROUP BY ALL"
    for seconds, outcome in ((1.8e9 + 1, (1, [])), (1.8e9 + 2, (0, [("key=a", "different")]))):
        assert outcome_of(comparison_of(select, {"key": ["a"], "total": [2 + 1e-12], "seconds": [seconds]})) == outcome


def test_equal_rows_are_counted():
    comparison = comparison_of("SELECT amount FROM orders", {"amount": [1.0, 3.0, 4.0]})
    assert outcome_of(comparison) == (3, [("", "missing")])


def test_only_groups_with_ties_are_ambiguous():
    select = "SELECT key, arg_max(id, amount) AS id FROM orders GROUP BY ALL"
    assert comparison_of(select, {"key": ["a"], "id": [2]}).find_ambiguous_groups() == {"key=a"}


def test_later_records_name_the_groups_that_they_change():
    comparison = comparison_of(TOTALS, {"key": ["a"], "total": [2.0]})
    comparison.reference.add_records("orders", pa.table({"id": [3], "key": ["c"], "amount": [3.0]}))
    assert comparison.find_changed_groups() == {"key=b", "key=c"}


def test_a_sample_and_a_range_of_time_select_both_sides():
    totals = {"key": ["a", "b", None], "total": [2.0, 3.0, 4.0]}
    assert outcome_of(comparison_of(TOTALS, totals, AuditSelection(sample=2, seed=-1))) == (2, [])
    days = "SELECT DATE '1970-01-01' + id::INT AS day, count(*) AS n FROM orders GROUP BY ALL"
    table = {"day": ["1970-01-02", "1970-01-05"], "n": [9, 1]}
    assert outcome_of(comparison_of(days, table, AuditSelection(begin_ms=4 * 86_400_000))) == (1, [])
