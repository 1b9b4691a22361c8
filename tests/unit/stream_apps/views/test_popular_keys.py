"""Outer joins, distinct counts and a top N work from their changes, however many rows share a key."""

import random
from datetime import timedelta

import pytest

from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, SIGN
from fluvial.stream_apps.views.nodes import top_n
from fluvial.stream_apps.views.storage.store import Store
from support.dataflows import (
    START,
    Partitions,
    assert_same_rows,
    find_stateful_runners,
    plan,
    rows_by_sql,
    use_tiny_thresholds,
)
from support.seeds import split_seeds

pytestmark = pytest.mark.slow
READING = {"meter": "a", "t": START, "n": 1}
POPULAR_VIEWS = {
    "left": "SELECT t, id, weight FROM readings LEFT JOIN orders USING (meter)",
    "right": "SELECT t, id, weight FROM orders RIGHT JOIN readings USING (meter)",
    "full": "SELECT t, id, weight FROM readings FULL JOIN orders USING (meter)",
    "anti": "SELECT t FROM readings ANTI JOIN orders USING (meter)",
    "distinct": "SELECT meter, count(*) AS c, count(DISTINCT weight) AS d FROM orders GROUP BY ALL",
    "ties": "SELECT id, weight FROM orders ORDER BY amount, id LIMIT 3",
    "text": "SELECT id FROM orders ORDER BY meter, id LIMIT 3",
    "ranks": "SELECT id FROM orders QUALIFY rank() OVER (PARTITION BY meter ORDER BY amount, id) <= 3",
    "removed leaders": "SELECT id FROM orders ORDER BY weight LIMIT 3",
    "optional condition": "SELECT t, id FROM readings r LEFT JOIN orders o ON r.meter = o.meter AND amount = 1",
    "preserved condition": "SELECT t, id FROM readings r LEFT JOIN orders o ON r.meter = o.meter AND n IN (1, 2)",
    "both conditions": "SELECT t, id FROM readings r FULL JOIN orders o ON n = amount AND o.meter LIKE 'a%' AND n > 0",
    "several distinct": "SELECT amount, count(DISTINCT lower(meter)) AS m, count(DISTINCT weight) FILTER (id > 9) AS w "
    "FROM orders GROUP BY ALL HAVING w > 1",
    "joined distinct": "SELECT n, count(DISTINCT id) AS d FROM readings LEFT JOIN orders USING (meter) GROUP BY ALL",
    "dense ranks": "SELECT id FROM orders QUALIFY dense_rank() OVER (PARTITION BY meter ORDER BY id // 2) <= 3",
    "range of ranks": "FROM (SELECT id, rank() OVER (ORDER BY weight) AS r FROM orders) WHERE r BETWEEN 2 AND 3",
    "leaderboard": "SELECT id, rank() OVER (ORDER BY weight) AS r FROM orders ORDER BY weight LIMIT 3",
    "limit by rank": "SELECT id, dense_rank() OVER (ORDER BY weight) AS r FROM orders ORDER BY r LIMIT 3",
}
PAIRS = "SELECT a.id, a.weight, b.id AS other, b.amount FROM orders a"
RANDOM_VIEWS = [
    f"{PAIRS} FULL JOIN orders b ON a.weight = b.amount AND a.meter = b.meter",
    "SELECT id, weight FROM orders ORDER BY amount DESC NULLS FIRST, meter, id LIMIT 2 OFFSET 1",
    f"{PAIRS} LEFT JOIN orders b ON a.amount = b.amount + 1",
    f"{PAIRS} RIGHT JOIN orders b ON a.id = b.weight::BIGINT",
    "SELECT id, amount FROM orders a SEMI JOIN orders b ON a.id = b.weight",
    "SELECT id, amount FROM orders a ANTI JOIN orders b ON a.weight = b.id",
    "SELECT id, rank() OVER (PARTITION BY meter ORDER BY amount, weight) AS r FROM orders QUALIFY r <= 2",
    "SELECT id, row_number() OVER (ORDER BY meter DESC, weight, id) AS r FROM orders QUALIFY r <= 3",
    "SELECT amount, max(id) AS m, sum(weight / 3) AS w, count(DISTINCT meter) AS d FROM orders GROUP BY ALL",
    f"{PAIRS} FULL JOIN orders b ON a.weight = b.weight AND a.amount = 1 AND (b.meter IN ('a') OR b.id < 9)",
    f"{PAIRS} LEFT JOIN orders b ON a.id = b.id AND a.meter LIKE 'a%'",
    "SELECT a.id FROM orders a ANTI JOIN orders b ON a.weight = b.id AND a.amount < 2",
    "SELECT id FROM orders QUALIFY dense_rank() OVER (ORDER BY weight, id // 12) BETWEEN 2 AND 3",
    "SELECT id, dense_rank() OVER (PARTITION BY meter ORDER BY id // 3 DESC) AS r FROM orders QUALIFY r IN (1, 3)",
    "SELECT id FROM orders QUALIFY dense_rank() OVER (PARTITION BY meter ORDER BY weight DESC) = 1",
    "SELECT id, row_number() OVER (ORDER BY weight, id) AS r FROM orders QUALIFY 4 > r AND amount = 1",
    "SELECT id, dense_rank() OVER (ORDER BY weight DESC) AS r FROM orders ORDER BY r, id LIMIT 9 OFFSET 2",
    "SELECT id, rank() OVER (ORDER BY weight, meter) AS r FROM orders ORDER BY weight, meter, id LIMIT 4",
]


def make_order(number, version=0):
    return {"id": number, "version": version, "meter": "a", "amount": 1, "weight": number + version / 100}


def send(partitions, table, records):
    partitions.send(table, records)
    partitions.settle()


def list_stores(flows):
    return [store for flow in flows for node in find_stateful_runners(flow).values() for store in node.stores]


def count_changes_read(view, size, monkeypatch):
    """Return how many stored changes six epochs read, which update a leading order, delete two and add one."""
    partitions = Partitions(view)
    history = [make_order(number) for number in range(size)]
    first = size // 5
    deletions = [make_order(number, 1) | {"gone": True} for number in range(first)]
    send(partitions, "readings", [READING])
    send(partitions, "orders", history)
    send(partitions, "orders", deletions)
    counts = []

    def count_calls(read):
        def read_and_count(store, regions, *arguments):
            if store in list_stores(partitions.flows.values()):
                counts.append(store.count(regions).sum())
            return read(store, regions, *arguments)

        return read_and_count

    with monkeypatch.context() as patch:
        for method in ("read", "read_in_parts", "read_page"):
            patch.setattr(Store, method, count_calls(getattr(Store, method)))
        for epoch in range(1, 7):
            changes = [make_order(first, epoch), make_order(size + epoch)]
            changes += [make_order(number, 1) | {"gone": True} for number in (first + epoch, size - epoch)]
            send(partitions, "orders", changes)
            history += changes
    assert_same_rows(
        partitions.rows.values(), rows_by_sql(view, {"readings": [READING], "orders": history + deletions})
    )
    return sum(counts)


@pytest.mark.trial
@pytest.mark.parametrize("name", POPULAR_VIEWS)
def test_changes_read_about_the_same_at_ten_times_the_rows_of_a_key(name, monkeypatch):
    monkeypatch.setattr(top_n, "SPARE_ROWS", 10)
    monkeypatch.setattr("fluvial.stream_apps.views.storage.store.SMALL_ROWS", 50)
    view = plan(POPULAR_VIEWS[name])
    few, many = (count_changes_read(view, size, monkeypatch) for size in (500, 5_000))
    assert 0 < many <= 1.5 * few + 20  # a larger store merges replaced rows later


@pytest.mark.parametrize("seed", split_seeds(range(len(RANDOM_VIEWS)), default=2, unit=0, ci=6))
def test_view_equals_sql_while_keys_fill_and_drain(seed, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    view = plan(RANDOM_VIEWS[seed % len(RANDOM_VIEWS)])
    partitions = Partitions(view)
    orders = []
    for version, count in enumerate((60, 5, 10, 2, 20, 5, 55, 30, 3, 30)):
        changes = [
            {
                "id": number,
                "version": version,
                "gone": version in (6, 7) or rng.random() < 0.2,
                "meter": rng.choice(["a", "a", "b", None]),
                "amount": rng.choice([1, 1, 1, 1, 2, None]),
                "weight": rng.choice([None, *range(6)]),
            }
            for number in rng.sample(range(60), count)
        ]
        orders += changes
        partitions.send("orders", changes)
        partitions.refresh(is_backlog=rng.random() < 0.5)
        partitions.restart()
        if version % 3 != 1:
            partitions.settle()
            assert_same_rows(partitions.rows.values(), rows_by_sql(view, {"orders": orders}))


@pytest.mark.parametrize(
    "select",
    [
        "SELECT id, rank() OVER (ORDER BY weight) AS r FROM orders ORDER BY r DESC LIMIT 3",
        "SELECT id, rank() OVER (ORDER BY weight) AS r FROM orders ORDER BY weight NULLS FIRST LIMIT 3",
        "SELECT id, rank() OVER (ORDER BY weight, id) AS r FROM orders ORDER BY weight, meter LIMIT 3",
        "SELECT id FROM orders QUALIFY dense_rank() OVER (ORDER BY weight) <= 3 OR id = 7",
        "SELECT id FROM orders QUALIFY rank() OVER (ORDER BY weight) NOT BETWEEN 1 AND 3",
        "SELECT id FROM orders WINDOW w AS (ORDER BY weight) QUALIFY dense_rank() OVER w < 3 AND lead(id) OVER w > 0",
    ],
    ids=["descending", "nulls", "other order", "alternative", "negation", "lead"],
)
def test_window_keeps_all_ranks_if_later_rows_matter(select):
    assert not any(getattr(node, "rank_limit", 0) for node in plan(select).nodes)


def test_limit_over_events_reads_a_shortlist(monkeypatch):
    monkeypatch.setattr(top_n, "SPARE_ROWS", 10)
    view = plan("SELECT t FROM readings ORDER BY n, t DESC LIMIT 3")
    partitions = Partitions(view)
    readings = [READING | {"t": START + timedelta(seconds=second)} for second in range(500)]
    send(partitions, "readings", readings[:-1])
    partitions.send("readings", readings[-1:])
    partitions.refresh(is_backlog=False)
    assert (
        0
        < max(node.rows_read for flow in partitions.flows.values() for node in find_stateful_runners(flow).values())
        < 30
    )
    partitions.settle()
    assert_same_rows(partitions.rows.values(), rows_by_sql(view, {"readings": readings}))
    partitions.erase("meter", "a")
    partitions.settle()
    assert not any(store.count_rows() for store in list_stores(partitions.flows.values()))


def test_first_and_last_match_update_the_row_of_an_outer_join():
    partitions = Partitions(plan("SELECT n, id FROM readings LEFT JOIN orders USING (meter)"))
    send(partitions, "readings", [READING])
    [row_id] = partitions.rows
    for version, (is_gone, match) in enumerate([(False, 7), (True, None)]):
        partitions.send("orders", [make_order(7, version) | {"gone": is_gone}])
        changes = []
        while partitions.is_dirty:
            changes += partitions.refresh(is_backlog=False).values()
        assert [one.select([ID, SIGN]).to_pydict() for one in changes] == [{ID: [row_id] * 2, SIGN: [-1, 1]}]
        assert partitions.rows == {row_id: (1, match)}


@pytest.mark.parametrize(
    ("select", "copies"),
    [
        ("SELECT t, id FROM readings LEFT JOIN orders USING (meter)", 1),
        ("SELECT n, sum(n) AS total FROM readings GROUP BY ALL", 2),
        ("SELECT n, max(t) AS latest FROM readings GROUP BY ALL", 2),
        ("SELECT n, count(*) AS c, count(DISTINCT meter) AS d FROM readings GROUP BY ALL", 3),
        ("SELECT id, sum(n) AS s, count(DISTINCT meter) AS d FROM readings JOIN orders USING (meter) GROUP BY ALL", 0),
        ("SELECT id, count(t) AS c FROM orders LEFT JOIN readings USING (meter) GROUP BY ALL", 0),
    ],
    ids=["outer join", "sum", "extreme", "distinct", "joined distinct", "joined count"],
)
def test_each_step_stores_a_row_at_most_once(select, copies):
    partitions = Partitions(plan(select))
    send(partitions, "orders", [make_order(1)])
    send(partitions, "readings", [READING | {"t": START + timedelta(seconds=n), "n": n} for n in range(100)])
    assert sum(store.count_rows() for store in list_stores(partitions.flows.values())) // 100 == copies


@pytest.mark.parametrize(
    ("select", "max_rows"),
    [
        ("SELECT meter, count(DISTINCT weight) AS d FROM orders GROUP BY ALL", 130),
        ("SELECT id FROM orders QUALIFY row_number() OVER (PARTITION BY placed::DATE ORDER BY weight) <= 3", 9),
    ],
    ids=["distinct", "top"],
)
def test_no_partition_receives_all_rows_of_a_popular_group(select, max_rows):
    partitions = Partitions(plan(select))
    send(partitions, "orders", [make_order(number) for number in range(200)])
    for partition in (0, 1):
        assert sum(store.count_rows() for store in list_stores([partitions.flows[SHUFFLE, partition]])) <= max_rows
