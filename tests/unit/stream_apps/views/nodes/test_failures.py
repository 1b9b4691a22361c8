"""A value that makes an expression fail is reported, and stops no other row."""

import random

import pytest

from support.dataflows import START, assert_same_rows, plan, random_records, rows_by_sql, run_view

pytestmark = pytest.mark.slow
PAIR = "o.meter = r.meter AND (site || id)::INT > 15"
HUGE = "if(site = 'bad' OR meter = 'a', 9e37, 1)::DECIMAL(38)"
# A view, a query without failures for the rows that remain, and a value in each report.
CASES = {
    "argument": ("SELECT sum(site::INT) AS s FROM readings", "SELECT sum(try(site::INT)) AS s FROM readings", "bad"),
    "join key": (
        "SELECT t, id FROM readings JOIN orders ON site::INT = id",
        "SELECT t, id FROM readings JOIN orders ON try(site::INT) = id",
        "bad",
    ),
    "join condition": (
        f"SELECT t, id FROM orders o LEFT JOIN readings r ON {PAIR}",
        f"SELECT t, id FROM orders o LEFT JOIN readings r ON try({PAIR})",
        "bad",
    ),
    "inner join condition": (
        f"SELECT t, id FROM orders o JOIN readings r ON {PAIR}",
        f"SELECT t, id FROM orders o JOIN readings r ON try({PAIR})",
        "bad",
    ),
    "call of error in a join": (
        "SELECT t, id FROM readings r JOIN orders o ON o.meter = r.meter AND if(site = 'bad', error(id::TEXT), id > 3)",
        "SELECT t, id FROM readings r JOIN orders o ON o.meter = r.meter AND site <> 'bad' AND id > 3",
        "bad",
    ),
    "merged regions": (
        f"SELECT t FROM readings r WHERE EXISTS (FROM orders o WHERE {PAIR})",
        f"SELECT t FROM readings r WHERE EXISTS (FROM orders o WHERE try({PAIR}))",
        "bad",
    ),
    "overflow": (
        f"SELECT meter, sum({HUGE}) AS s FROM readings GROUP BY meter",
        "SELECT meter, count(*) AS s FROM readings WHERE meter <> 'a' GROUP BY meter",
        "a",
    ),
    "undivided": (
        f"SELECT t, id FROM readings r, orders o WHERE {PAIR} AND r.meter COLLATE NOCASE = 'A'",
        f"SELECT t, id FROM readings r, orders o WHERE try({PAIR}) AND r.meter = 'a'",
        "bad",
    ),
}


def records_with_bad_site():
    records = random_records(random.Random(3))
    readings = [reading | {"site": "1"} for reading in records["readings"]]
    readings[0] |= {"meter": "a", "t": START.replace(year=2025), "site": "bad"}
    return records | {"readings": readings}


@pytest.mark.extended
@pytest.mark.parametrize(("select", "remaining", "reported"), CASES.values(), ids=CASES)
def test_other_rows_remain(select, remaining, reported):
    records = records_with_bad_site()
    partitions = run_view(plan(select), records)
    assert_same_rows(partitions.rows.values(), rows_by_sql(plan(remaining), records))
    assert partitions.failures
    assert all(reported in failure.values.values() for failure in partitions.failures), partitions.failures


def test_rows_return_when_their_subquery_is_valid_again(monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.views.nodes.recomputing.STATEMENTS_PER_REFRESH", 6)
    readings = [{"meter": "a", "t": START.replace(second=second)} for second in range(8)]
    orders = [{"id": number, "version": 1} for number in (1, 2)]
    partitions = run_view(
        plan("SELECT (SELECT id FROM orders) AS id FROM readings"), {"readings": readings, "orders": orders}
    )
    assert not partitions.rows
    assert partitions.failures[0].message.startswith(f"for {len(readings)} rows")
    partitions.send("orders", [{"id": 1, "version": 2, "gone": True}])
    partitions.settle()
    assert list(partitions.rows.values()) == [(2,)] * len(readings)
