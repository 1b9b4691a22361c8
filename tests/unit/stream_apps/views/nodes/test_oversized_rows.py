"""A row or group that exceeds a limit is a dead letter. The others go on, and its removal corrupts nothing."""

from datetime import timedelta

import pytest

from fluvial import Declaration
from fluvial.stream_apps.views.nodes import joining, map_queue, ranking, recomputing
from fluvial.stream_apps.views.storage import portions
from fluvial.testing import run, simulate
from support.dataflows import START, Partitions, assert_same_rows, plan, rows_by_sql

HUGE = 20_260_301
READINGS = [{"meter": meter, "t": START + timedelta(minutes=n), "n": n} for n, meter in enumerate("abdab", 1)]
TYPO = {"meter": "typo", "t": START, "n": HUGE}
ORDERS = [{"id": n, "version": 0, "meter": meter, "weight": n} for n, meter in enumerate(["a", "b", "typo"], 1)]
BOOKINGS = """
CREATE TABLE bookings (guest VARCHAR NOT NULL, ts TIMESTAMPTZ NOT NULL, nights BIGINT) WITH (key = 'guest', time = 'ts');
CREATE MATERIALIZED VIEW nights AS SELECT count(*) AS n FROM (SELECT unnest(range(nights)) FROM bookings);
"""
EVENTS = {"bookings": [{"guest": guest, "ts": START, "nights": n} for guest, n in (("ada", 3), ("typo", HUGE))]}


def send(partitions, table, rows):
    partitions.send(table, rows)
    partitions.refresh(is_backlog=False)
    partitions.restart()
    partitions.settle()


def assert_equals_sql(partitions, readings=(), orders=()):
    expected = rows_by_sql(partitions.view, {"readings": readings, "orders": orders})
    assert_same_rows(list(partitions.rows.values()), expected)


def count_oversized(partitions):
    return sum(flow.count_oversized() for flow in partitions.flows.values())


def set_memory(partitions, memory_mb):
    for flow in partitions.flows.values():
        flow.set_memory(memory_mb)
    partitions.settle()


def test_dead_letter_has_the_key_even_if_the_view_does_not_read_it():
    result = run(Declaration.from_sql(BOOKINGS), EVENTS)
    assert [row["n"] for row in result.tables["nights"]] == [3]
    [letter] = result.dead_letters
    assert letter.error_type == "RowTooLarge"
    assert letter.event == {"guest": "typo", "nights": str(HUGE)}


@pytest.mark.extended
def test_simulation_accepts_the_dead_letter():
    simulate(Declaration.from_sql(BOOKINGS), EVENTS)


@pytest.mark.extended
@pytest.mark.parametrize(
    "select",
    [
        "SELECT meter, unnest(range(n)) AS i FROM readings",
        "SELECT meter, i FROM readings, range(n) AS numbers(i)",
        "SELECT max(len(range(n))) AS most FROM readings",
        "SELECT meter, date_trunc('hour', t) AS h, sum(len(range(n))) AS total FROM readings GROUP BY ALL",
        "SELECT meter, median(len(range(n))) AS typical FROM readings GROUP BY ALL",
        "SELECT meter, len(range(max(n))) AS most FROM readings GROUP BY ALL",
        "SELECT meter, lag(len(range(n))) OVER (PARTITION BY meter ORDER BY t) AS before FROM readings",
        "SELECT meter FROM readings QUALIFY row_number() OVER (PARTITION BY meter ORDER BY len(range(n))) = 1",
        "SELECT n, id FROM readings r JOIN orders o ON r.meter = o.meter AND len(range(n + id)) > 2",
        "SELECT n, id FROM readings r LEFT JOIN orders o ON r.meter = o.meter AND len(range(n + id)) > 2",
        "SELECT sum(len(range(n))) AS total FROM readings WHERE meter COLLATE nocase <> 'D'",
        "SELECT meter, window_start FROM hop(readings, t, to_minutes(n), INTERVAL 1 MINUTE)",
    ],
)
def test_every_kind_of_node_leaves_out_only_that_row(select):
    partitions = Partitions(plan(select))
    send(partitions, "orders", ORDERS)
    send(partitions, "readings", [*READINGS, TYPO])
    assert_equals_sql(partitions, READINGS, ORDERS)
    assert partitions.failures
    assert all(failure.is_oversized and "typo" in failure.values.values() for failure in partitions.failures)

    for meter in ("a", "typo"):
        partitions.erase("meter", meter)
        partitions.settle()
        assert_equals_sql(partitions, [row for row in READINGS if row["meter"] != "a"], ORDERS)


@pytest.mark.extended
def test_total_survives_updates_of_the_row_with_other_memory_limits():
    partitions = Partitions(plan("SELECT sum(i) AS total FROM (SELECT unnest(range(weight::INT)) AS i FROM orders)"))
    send(partitions, "orders", ORDERS)
    for version, weight in enumerate([HUGE, 5, HUGE, HUGE + 1, None]):
        set_memory(partitions, 256 if version % 2 else 65_536)
        order = {"id": 9, "version": version, "weight": weight, "gone": weight is None}
        send(partitions, "orders", [order])
        assert_equals_sql(partitions, orders=[*ORDERS, order] if weight == 5 else ORDERS)
    assert len(partitions.failures) == 3
    assert count_oversized(partitions) == 0


def test_row_that_was_added_under_a_higher_limit_is_removed_completely(monkeypatch):
    partitions = Partitions(plan("SELECT id, unnest(range(weight::INT)) AS i FROM orders"))
    send(partitions, "orders", [{"id": 1, "version": 0, "weight": 50}])
    monkeypatch.setattr(map_queue, "MAX_RESULT_ROWS", 10)
    send(partitions, "orders", [{"id": 1, "version": 1, "gone": True}])
    assert partitions.rows == {}


@pytest.mark.extended
def test_rows_that_are_only_too_large_together_all_count(monkeypatch):
    monkeypatch.setattr(map_queue, "STATEMENTS_PER_REFRESH", 1)
    partitions = Partitions(plan("SELECT meter, sum(len(range(n))) AS total FROM readings GROUP BY ALL"))
    send(partitions, "readings", [row | {"meter": "a", "n": 3_000_000} for row in READINGS])
    assert list(partitions.rows.values()) == [("a", 15_000_000)]
    assert partitions.failures == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "select",
    [
        "SELECT site, unnest(string_split(site, ' ')) AS word FROM readings",
        "SELECT word FROM readings, unnest(string_split(site, ' ')) AS words(word)",
    ],
    ids=["copied by the worker", "copied by DuckDB"],
)
def test_too_many_copies_of_a_long_text(select):
    partitions = Partitions(plan(select))
    short = READINGS[0] | {"site": "a b"}
    send(partitions, "readings", [short, TYPO | {"site": "word " * 100_000}])
    assert count_oversized(partitions) == 1
    partitions.erase("meter", "typo")
    partitions.settle()
    assert_equals_sql(partitions, [short])
    assert count_oversized(partitions) == 0


@pytest.mark.extended
def test_wide_row_with_many_matches_is_joined_in_parts(monkeypatch):
    monkeypatch.setattr(joining, "MAX_JOINED_BYTES", 3_000)
    readings = [READINGS[0] | {"site": "x" * 1_000}, READINGS[3]]
    orders = [{"id": n, "version": 0, "meter": "a"} for n in range(40)]
    partitions = Partitions(plan("SELECT site, id FROM readings JOIN orders USING (meter)"))
    send(partitions, "orders", orders[:20])
    send(partitions, "readings", readings)
    send(partitions, "orders", orders[20:])
    assert_equals_sql(partitions, readings, orders)


@pytest.mark.extended
@pytest.mark.parametrize("remedy", ["more memory", "deletion"])
def test_group_that_does_not_fit_comes_back(monkeypatch, remedy):
    monkeypatch.setattr(portions, "ROWS_PER_REFRESH", 1_000)
    select = "SELECT meter, median(i) AS typical FROM orders, range(weight::INT) AS numbers(i) GROUP BY ALL"
    large = {"id": 9, "version": 0, "meter": "a", "weight": 300_000}
    partitions = Partitions(plan(select))
    set_memory(partitions, 64)
    send(partitions, "orders", ORDERS)
    send(partitions, "orders", [large])
    assert_equals_sql(partitions, orders=ORDERS[1:])
    assert [list(failure.values.values()) for failure in partitions.failures] == [["a"]]

    partitions.restart()
    if remedy == "deletion":
        large |= {"version": 1, "gone": True}
        send(partitions, "orders", [large])
    else:
        set_memory(partitions, 256)
    assert_equals_sql(partitions, orders=[*ORDERS, large])
    assert count_oversized(partitions) == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    "value",
    [
        f"list_concat({', '.join(['range(n)'] * 10)})",
        f"concat({', '.join(['site'] * 200)})",
        " || ".join(["site"] * 20),
    ],
    ids=["built list", "concat", "operator"],
)
def test_copies_that_the_query_spells_out(value):
    partitions = Partitions(plan(f"SELECT meter, len({value}) AS size FROM readings"))
    short = READINGS[0] | {"site": "a b"}
    send(partitions, "readings", [short, TYPO | {"n": 1_000_000, "site": "x" * 900_000}])
    assert_equals_sql(partitions, [short])
    assert ["typo" in failure.values.values() for failure in partitions.failures] == [True]


@pytest.mark.extended
@pytest.mark.parametrize(
    "select",
    [
        "WITH RECURSIVE r(m, i) AS (SELECT meter, n FROM readings UNION ALL SELECT m, i - 1 FROM r WHERE i > 0) FROM r",
        """SELECT meter, (WITH RECURSIVE r(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM r WHERE i < n) SELECT sum(i) FROM r)
        AS total FROM readings""",
        """SELECT meter, i
        FROM readings, LATERAL (WITH RECURSIVE r(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM r WHERE i < n) FROM r)""",
    ],
    ids=["query", "subquery", "lateral"],
)
def test_row_with_too_many_iterations(monkeypatch, select):
    monkeypatch.setattr(recomputing, "MAX_ITERATIONS", 50)
    partitions = Partitions(plan(select))
    send(partitions, "readings", [*READINGS, TYPO | {"n": 1_000}])
    assert_equals_sql(partitions, READINGS)
    assert {"typo" in failure.values.values() for failure in partitions.failures} == {True}


@pytest.mark.extended
def test_top_leaves_out_the_ties_that_do_not_fit(monkeypatch):
    monkeypatch.setattr(ranking, "BYTES_PER_REFRESH", 1_000)
    select = "SELECT meter, site, n FROM readings QUALIFY rank() OVER (PARTITION BY meter ORDER BY n) <= 2"
    partitions = Partitions(plan(select))
    set_memory(partitions, 1)
    ties = [TYPO | {"site": "x" * 1_000, "t": START + timedelta(seconds=second)} for second in range(1, 201)]
    readings = [*READINGS, *ties, TYPO | {"n": 1}]
    send(partitions, "readings", readings)
    assert 100 < len(partitions.rows) < 200
    assert ("typo", None, 1) in partitions.rows.values()
    assert [list(failure.values.values()) for failure in partitions.failures] == [["typo"]]
    assert count_oversized(partitions)

    runner_up = TYPO | {"n": 2, "t": START + timedelta(hours=1)}
    send(partitions, "readings", [runner_up])
    assert_equals_sql(partitions, [*readings, runner_up])
