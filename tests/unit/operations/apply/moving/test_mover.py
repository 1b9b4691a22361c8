"""Views equal SQL through resizes, also after expiry. Each removal must name a published row by its logical partition and id."""

import random
from dataclasses import replace
from datetime import timedelta
from itertools import count
from pathlib import Path

import duckdb
import pytest

import fluvial
from fluvial import Declaration
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.transport.other_partitioners import crc32_partition
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import LostFileError, MoveError
from fluvial.operations.apply.moving import differences
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.memory_meter import StatementLimits
from fluvial.stream_apps.views.messages.marks import AlertMark
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.runs import Page
from fluvial.testing import ExternalRecord
from support.change_data import SOURCE, change_event
from support.dataflows import ORDERS, READINGS, START, random_records, use_tiny_thresholds
from support.expiring import MINUTE_MS, RETENTION_MS, START_MS
from support.moving import Resizable
from support.random_views import CorrelatedGrammar, GlobalValueGrammar, Grammar, IncrementalGrammar, JoinGrammar
from support.released_plans import in_version

BENCH = Path(__file__).parents[4] / "bench"
UP = (1, 4, 2, 3)
DOWN = (3, 1, 2)
EXPIRING = replace(READINGS, retention_ms=RETENTION_MS)
BY_METER = "OVER (PARTITION BY meter ORDER BY t)"
HOURS = "SELECT meter, date_trunc('hour', t) AS h, count(*) AS c, sum(power) AS p FROM readings GROUP BY ALL"
TOTALS = {
    "hours": HOURS,
    "sites": "SELECT site, count(*) AS c, count(DISTINCT meter) AS m FROM readings GROUP BY site",
    "overall": "SELECT count(*) AS c, max(power) AS p FROM readings",
    "busiest": "SELECT max(c) AS c, sum(p) AS p FROM hours",
    "above_mean": "SELECT meter, h FROM hours WHERE c > (SELECT avg(c) FROM hours)",
}
REMAINDERS = {
    "hours": HOURS,
    "sizes": "SELECT c, count(*) AS hours FROM hours GROUP BY c",
    "best": "SELECT meter, h, c FROM hours ORDER BY c DESC, h, meter LIMIT 3",
    "by_hour": "SELECT h, max(p) AS p FROM hours GROUP BY h",
    "spread": "SELECT site, stddev(power) AS s, arg_max(n, t) AS n FROM readings GROUP BY site",
    "leaders": "SELECT site, t FROM readings QUALIFY row_number() OVER (PARTITION BY site ORDER BY n, t) <= 2",
    "days": "SELECT t::DATE AS d, date_trunc('hour', t) AS h, site, max(n) AS n FROM readings GROUP BY ALL",
    "of_days": "SELECT h, median(n) AS n FROM days GROUP BY h",
    "hops": "SELECT window_end, max(n) AS n FROM hop(readings, t, INTERVAL 30 MINUTE, INTERVAL 10 MINUTE) GROUP BY 1",
    "active": "SELECT time_bucket(INTERVAL 15 MINUTE, t) AS q, count(DISTINCT meter) AS c FROM readings GROUP BY ALL",
    "joined": "SELECT amount, count(*) AS c FROM readings JOIN orders USING (meter) GROUP BY amount",
    "united": "SELECT meter, count(*) AS c FROM (SELECT meter FROM readings UNION ALL SELECT meter FROM orders) GROUP BY 1",
    "above_own_mean": "SELECT meter, h FROM hours a WHERE c >= (SELECT avg(c) FROM hours WHERE meter = a.meter)",
    "last_hours": "SELECT meter, h, c FROM hours WHERE h >= (SELECT max(h) FROM hours) - INTERVAL 1 HOUR",
    "peaks": "SELECT meter, h FROM hours WHERE c = (SELECT max(c) FROM hours)",
}
WITHOUT_KEYS = {
    "steps": f"SELECT t, lag(n) {BY_METER} AS a, lead(n) {BY_METER} AS b FROM readings",
    "running": f"SELECT meter, t, sum(n) {BY_METER} AS total FROM readings",
    "medians": "SELECT median(n) AS n FROM readings GROUP BY meter, date_trunc('hour', t)",
    "recent": "SELECT site, count(*) AS c FROM readings WHERE t > now() - INTERVAL 40 MINUTE GROUP BY site",
    "due": "SELECT amount FROM orders WHERE placed < now() - INTERVAL 20 MINUTE",
    "plain": "SELECT t, n FROM readings",
    "constant": "SELECT count(*) AS c FROM orders WHERE amount > 100",
}


def plan_views(selects, readings=READINGS):
    views = tuple(View(name, select) for name, select in selects.items())
    return Catalog([Declaration((), tables=(readings, ORDERS), views=views)])


def run_resizes(catalog, counts, seed):
    """Send four hours of records, some late or repeated. Pre-copy twice before each resize, and remove an event after it."""
    rng = random.Random(seed)
    records = random_records(rng)
    meters = {row["t"]: rng.choice("abdefg") for row in records["readings"]}
    arrivals = [
        (row | {"meter": meters[row["t"]]}, (row["t"] - START).seconds // 60 + rng.choice([0, 0, 20]))
        for row in records["readings"]
    ]
    cluster = Resizable(catalog, counts[0], seed, {"orders": 2} if counts[0] > 1 else {})
    steps = 3 * len(counts) - 1
    step_minutes = 260 // steps + 1

    def send(step):
        cluster.now_ms = START_MS + (step + 1) * step_minutes * MINUTE_MS
        cluster.send("readings", [row for row, minute in arrivals if minute // step_minutes == step])
        cluster.send("orders", records["orders"][step::steps])

    def expire():
        if catalog.tables["readings"].retention_ms:
            cluster.expire("readings", cluster.now_ms - RETENTION_MS)

    send(0)
    send(1)
    for number, tasks in enumerate(counts[1:], 1):
        expire()
        cluster.settler.drain()
        time = START + timedelta(milliseconds=cluster.now_ms - START_MS - 7_000)
        cluster.send("readings", [{"meter": f"early{number}", "t": time, "site": "south", "power": 50.0, "n": 1}])
        cluster.begin_resize(tasks)
        cluster.prepare()
        if rng.random() < 0.3:
            cluster.delete("readings", "meter", f"early{number}")
        send(3 * number - 1)
        if rng.random() < 0.25:
            expire()
        cluster.settler.drain()
        cluster.prepare()
        send(3 * number)
        time = START + timedelta(milliseconds=cluster.now_ms - START_MS - 5_000)
        cluster.send("readings", [{"meter": "gone", "t": time, "site": "north", "power": 99.0, "n": 0}])
        cluster.finish_resize()
        send(3 * number + 1)
        rng.choice([cluster.erase, cluster.delete])("readings", "meter", "gone")
        cluster.check()
    return cluster


def test_totals_keep_their_expired_events():
    assert run_resizes(plan_views(TOTALS, EXPIRING), (3, 2), seed=0).rows["busiest"]


@pytest.mark.trial
@pytest.mark.parametrize("counts", [UP, DOWN], ids=["up", "down"])
@pytest.mark.parametrize("selects", [REMAINDERS, WITHOUT_KEYS], ids=["remainders", "without keys"])
def test_views_equal_sql_after_expiry(selects, counts, monkeypatch):
    if counts == DOWN:
        use_tiny_thresholds(monkeypatch)
    assert all(run_resizes(plan_views(selects, EXPIRING), counts, seed=1).rows.values())


@pytest.mark.trial
@pytest.mark.parametrize(
    ("grammar_class", "version"),
    [(Grammar, 1), (IncrementalGrammar, 6), (GlobalValueGrammar, 8), (JoinGrammar, 8), (CorrelatedGrammar, 8)],
)
def test_random_views_equal_sql(grammar_class, version):
    selects = {}
    for seed in range(5):
        grammar = grammar_class(seed, prefix=f"input_{seed}_")
        select = grammar.draw_query(1 + seed % 2)
        selects |= grammar.earlier | {f"seed_{seed}": select}
    catalog = plan_views(selects)
    catalog = catalog.with_versions({view.name: in_version(view, version).digest for view in catalog.views})
    assert run_resizes(catalog, DOWN, seed=version).changed_rows


@pytest.mark.extended
@pytest.mark.parametrize("version", [1, 6])
def test_table_without_a_key_has_only_partial_results(version):
    catalog = plan_views({"hours": HOURS, "spread": REMAINDERS["spread"]}, replace(EXPIRING, key=None, identity=()))
    catalog = catalog.with_versions({view.name: in_version(view, version).digest for view in catalog.views})
    assert all(run_resizes(catalog, (3, 2), seed=2).rows.values())


BUILDINGS_INPUT = """
CREATE MACRO make_readings(low, high) AS TABLE
SELECT 'd' || i % 13 AS device, moment(30_000 * i) AS event_time, floor(99 * unit(i, 1)) AS power,
       floor(30 * unit(i, 2)) AS celsius, if(unit(i, 3) < 0.8, 'on', 'off') AS state FROM range(low, high) t(i);
CREATE MACRO make_devices(low, high) AS TABLE
SELECT 'd' || i % 13 AS device, 'b' || i % 3 AS building, 20::DOUBLE AS max_celsius FROM range(low, high) t(i) WHERE i % 20 = 0
"""


def open_cluster(sql, partitions, functions=()):
    return Resizable(Catalog([Declaration.from_sql(sql, functions=functions)]), partitions)


def open_application(name, partitions, size):
    """Return a benchmark's cluster, and a function that sends it a range of steps."""
    cluster = open_cluster((BENCH / f"{name}.sql").read_text(), partitions)
    database = duckdb.connect()
    database.execute(f"SET VARIABLE size = {size}; SET VARIABLE begin = 1780000000")
    database.execute((BENCH / "social-input.sql").read_text() + BUILDINGS_INPUT)

    def send(low, high):
        for table in cluster.catalog.tables:
            cluster.send(table, database.sql(f"FROM make_{table}({low}, {high})").to_arrow_table().to_pylist())

    return cluster, send


@pytest.mark.trial
@pytest.mark.parametrize(("name", "counts"), [("social", UP), ("buildings", DOWN)])
def test_application_keeps_its_rows_counts_and_shared_work(name, counts):
    def count_events():
        return sum(view.ledger()["aggregated"] for view in cluster.list_operators(ViewOperator) if view.table)

    cluster, send = open_application(name, counts[0], size=200)
    send(0, 200)
    for step, tasks in enumerate(counts[1:], 1):
        cluster.begin_resize(tasks)
        cluster.prepare()
        send(200 * step - 20, 200 * step + 200)
        cluster.check()
        changed_rows = cluster.changed_rows
        events = count_events()
        cluster.finish_resize()
        assert count_events() == events
        cluster.settler.drain()
        assert cluster.changed_rows == changed_rows
        assert all(len(view.paid_runners) <= 1 for view in cluster.list_operators(ViewOperator))
    send(200 * len(counts) - 20, 200 * len(counts) + 100)
    cluster.check()


ITEMS = "CREATE TABLE items (id BIGINT PRIMARY KEY, kind VARCHAR NOT NULL, size BIGINT NOT NULL);"
KINDS = "CREATE MATERIALIZED VIEW kinds AS SELECT kind, sum(size)::BIGINT AS size FROM items GROUP BY kind;"


def list_items(ids, size=1):
    return [{"id": number, "kind": f"kind{number % 7}", "size": size} for number in ids]


@pytest.mark.extended
def test_last_pass_reads_only_what_has_changed(monkeypatch):
    cluster = open_cluster(ITEMS + KINDS, 1)
    cluster.send("items", list_items(range(10_000)))
    cluster.settler.drain()
    cluster.begin_resize(3)
    cluster.prepare()
    cluster.send("items", list_items(range(10), size=2))
    row_counts = []
    open_page = Page.open
    with monkeypatch.context() as patches:
        patches.setattr(Page, "open", lambda page, *names: row_counts.append(page.rows) or open_page(page, *names))
        cluster.finish_resize()
    assert 0 < sum(row_counts) < 1_000
    assert not any(view.progress.is_dirty for view in cluster.list_operators(ViewOperator))
    cluster.send("items", list_items(range(20), size=3))
    cluster.check()


def test_pass_begins_anew_if_a_file_of_the_previous_one_is_gone(monkeypatch):
    def lose_file(*_):
        raise LostFileError("a file is missing")

    cluster = open_cluster(ITEMS + KINDS, 1)
    cluster.begin_resize(2)
    cluster.prepare()
    cluster.send("items", list_items(range(20)))
    monkeypatch.setattr(differences, "merge_range", lose_file)
    cluster.finish_resize()
    cluster.send("items", list_items(range(20), size=2))
    cluster.check()


@pytest.mark.extended
def test_private_copy_of_a_scanned_view_stays_separate():
    cluster = open_cluster(ITEMS + KINDS + "CREATE MATERIALIZED VIEW top AS SELECT max(size) AS size FROM kinds", 2)
    for view in cluster.list_operators(ViewOperator):
        view.runners[0].lineage += view.name == "top" and view.table is None
    cluster.send("items", list_items(range(20)))
    cluster.resize(3)
    cluster.send("items", list_items(range(10), size=5))
    cluster.check()
    assert {len(view.paid_runners) for view in cluster.list_operators(ViewOperator) if view.name == "top"} == {2}


@pytest.mark.extended
@pytest.mark.parametrize(
    "select", ["SELECT kind, max(size) AS size FROM items GROUP BY kind", "SELECT kind, size FROM items"]
)
def test_alerts_neither_fire_nor_resolve_because_of_a_resize(select):
    view = f"CREATE MATERIALIZED VIEW large WITH (alert = true, key = 'kind') AS FROM ({select}) WHERE size > 1"
    cluster = open_cluster(ITEMS + view, 3)
    for (topic, partition), stage in cluster.stages.items():
        if not stage.plan.tables:
            mark = AlertMark(MAX_OFFSET).as_record(stage.plan, partition, "large", 0)
            cluster.settler.append(topic, partition, [mark], cluster.now_ms)
    cluster.send("items", list_items(range(20), size=2))
    for tasks in (2, 4):
        cluster.resize(tasks)
        cluster.check()
        assert [state for _, state in cluster.alerts] == [b"firing"] * 7
    cluster.send("items", list_items(range(20), size=1))
    cluster.check()
    assert sorted(cluster.alerts[7:]) == [(b"kind%d" % number, b"resolved") for number in range(7)]


@pytest.mark.extended
def test_removals_repeat_the_answers_that_a_function_has_given_before():
    calls = count(1)

    @fluvial.function
    def draw_ticket(size: int) -> int:
        return size * next(calls)

    views = """CREATE MATERIALIZED VIEW tickets AS SELECT draw_ticket(size) AS ticket FROM items;
    CREATE MATERIALIZED VIEW totals AS SELECT kind, sum(draw_ticket(size)) AS total FROM items GROUP BY kind"""
    cluster = open_cluster(ITEMS + views, 3, [draw_ticket])
    cluster.send("items", list_items(range(20)))
    for tasks in (2, 4):
        cluster.begin_resize(tasks)
        cluster.prepare()
        cluster.send("items", list_items(range(5), size=tasks))
        cluster.finish_resize()
    cluster.send("items", list_items(range(20), size=0))
    cluster.check()


@pytest.mark.extended
def test_rows_and_groups_that_are_left_out_return_in_their_new_tasks(monkeypatch):
    def count_oversized():
        return sum(view.ledger().get("oversized", 0) for view in cluster.list_operators(ViewOperator))

    monkeypatch.setattr("fluvial.stream_apps.views.nodes.map_queue.DEFAULT_LIMITS", StatementLimits(result_bytes=2_000))
    views = f"""CREATE MATERIALIZED VIEW texts AS SELECT repeat(kind, size) AS text FROM items;
    CREATE MATERIALIZED VIEW sums AS SELECT id, sum(CASE WHEN size > 1 THEN {10**38} ELSE 1 END)::VARCHAR AS total
    FROM (SELECT id, size, unnest([1, 2]) FROM items) GROUP BY id"""
    cluster = open_cluster(ITEMS + views, 2)
    cluster.send("items", list_items(range(8), size=1_000))
    cluster.resize(3)
    assert count_oversized() == 8
    assert not any(cluster.rows.values())
    cluster.failures.clear()
    cluster.send("items", list_items(range(8)))
    cluster.check()
    assert count_oversized() == 0


@pytest.mark.extended
def test_erasure_reaches_the_partial_results_of_a_closed_hour():
    select = (
        "SELECT date_trunc('month', t) AS m, date_trunc('hour', t) AS h, site, max(n) AS n FROM readings GROUP BY ALL"
    )
    cluster = Resizable(plan_views({"peaks": select}, EXPIRING), 4)
    cluster.now_ms = START_MS + 200 * MINUTE_MS
    cluster.send("readings", random_records(random.Random(1), 40)["readings"])
    cluster.expire("readings", START_MS + 130 * MINUTE_MS)
    cluster.resize(1)
    cluster.erase("readings", "site", "north")
    cluster.check()


@pytest.mark.extended
def test_all_tasks_remember_a_truncation():
    def send(changes):
        records = [ExternalRecord(change, change["after"]) for change in changes]
        [events] = cluster.deployment.read_inputs({SOURCE: records}, partitions=1)[0].values()
        cluster.send_records("orders", [ProducerRecord(event.key, event.value) for event in events])

    table = f"CREATE TABLE orders (id BIGINT PRIMARY KEY) WITH (external = '{SOURCE}', format = 'debezium')"
    cluster = open_cluster(table, 1)
    send([change_event("t", None, lsn=100), change_event("c", {"id": 50}, lsn=101)])
    cluster.resize(3)
    cluster.resize(2)
    send([change_event("c", {"id": number}, lsn=number) for number in range(1, 10)])
    assert sum(operator.table.count_rows() for operator in cluster.list_operators(TableOperator)) == 1


@pytest.mark.extended
def test_keys_of_expired_events_reveal_another_partitioner():
    cluster = Resizable(
        plan_views({"meters": "SELECT meter, median(n) AS n FROM readings GROUP BY meter, t::DATE"}, EXPIRING), 3
    )
    cluster.choose_partitions = lambda keys, partitions: [crc32_partition(key, partitions) for key in keys.tolist()]
    cluster.send("readings", [{"meter": meter, "t": START, "n": 1} for meter in "abcdefg"])
    cluster.expire("readings", START_MS + MINUTE_MS)
    cluster.resize(2)
    row_keys = set(cluster.rows["meters"])
    cluster.send("readings", [{"meter": meter, "t": START + timedelta(minutes=5), "n": 3} for meter in "abcdefg"])
    cluster.check()
    assert set(cluster.rows["meters"]) == row_keys


def test_primary_key_in_two_partitions_is_refused():
    cluster = open_cluster(ITEMS, 2)
    choose = cluster.choose_partitions
    cluster.choose_partitions = lambda keys, partitions: 1 - choose(keys, partitions)
    cluster.send("items", list_items(range(5)))
    cluster.begin_resize(3)
    cluster.prepare()
    cluster.choose_partitions = choose
    cluster.send("items", list_items([1]))
    with pytest.raises(MoveError, match="table items: its producers have used an unknown partitioner, or several"):
        cluster.finish_resize()


def test_running_totals_continue_after_their_keys_have_expired():
    running = f"SELECT t, sum(n) {BY_METER} AS total FROM readings"
    hours = "SELECT date_trunc('hour', t) AS h, sum(total) AS total, count(*) AS c FROM running GROUP BY h"
    cluster = Resizable(plan_views({"running": running, "hours": hours}, EXPIRING), 2)
    minutes = count()

    def send(meters):
        times = {meter: START + timedelta(minutes=next(minutes)) for meter in meters}
        cluster.send(
            "readings", [{"meter": one, "t": t, "site": "a", "power": 1.0, "n": 7} for one, t in times.items()]
        )
        cluster.check()

    send("abcdefgh")
    for tasks, returning_meters in ((3, "abc"), (4, "cde"), (1, "a"), (2, "abcdefgh")):
        cluster.expire("readings", START_MS + next(minutes) * MINUTE_MS)
        send("b")
        cluster.begin_resize(tasks)
        cluster.prepare()
        cluster.finish_resize()
        send(returning_meters)
