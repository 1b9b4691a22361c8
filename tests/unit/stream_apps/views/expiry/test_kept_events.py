"""With ``on_expiry = 'keep'``, any view equals SQL over all events, and an erasure reaches the expired ones."""

import random
from dataclasses import replace

import pytest

from fluvial.cli.explain_views import describe_view, format_view
from fluvial.operations.erase.views.frozen import list_frozen_remains
from fluvial.settings import DEFAULT_CLIENTS, WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import (
    assert_same_rows,
    compute_rows,
    list_node_stores,
    open_reference,
    random_records,
    use_tiny_thresholds,
)
from support.expiring import MINUTE_MS, RETENTION_MS, START_MS, ExpiringCluster, declare_expiring
from support.moving import Resizable
from support.random_views import Grammar, draw_view
from support.seeds import split_seeds

MEDIANS = "SELECT site, median(power) AS m FROM readings GROUP BY site"
EARLIER = {
    "steps": "SELECT site, n - lag(n) OVER (PARTITION BY meter ORDER BY t) AS step FROM readings",
}
SELECTS = [
    "SELECT t, id, amount FROM readings LEFT JOIN orders USING (meter)",
    "SELECT site, median(step) AS m FROM steps GROUP BY site",
    MEDIANS,
    "SELECT meter, max(power) AS p, arg_max(n, t) AS n, median(n) AS m FROM readings GROUP BY meter",
    "SELECT meter, date_trunc('hour', t) AS h, max(power) AS p FROM readings GROUP BY ALL",
    "SELECT a.n, max(b.power) AS p FROM readings a JOIN readings b USING (site) GROUP BY a.n",
    "SELECT id, t FROM orders FULL JOIN readings USING (meter)",
    "SELECT count(*) AS c FROM readings WHERE t > now() - INTERVAL 3 HOUR",
    "WITH RECURSIVE r AS (SELECT min(n) AS n FROM readings UNION SELECT n + 1 FROM r JOIN readings USING (n)) FROM r",
]


def declare_keeping(select):
    earlier = {name: text for name, text in EARLIER.items() if f"FROM {name}" in select}
    return declare_expiring(select, earlier, on_expiry="keep")


def has_stored_value(cluster, value):
    operators = (one for stage in cluster._stages.values() for one in stage.operators_of(ViewOperator))
    stores = [store for one in operators if one.name == "v" for store in list_node_stores(one)]
    pages = [page.open(store.schema.names) for store in stores for run in store.runs for page in run.pages]
    return any(value in column.to_pylist() for rows in pages for column in rows.columns)


@pytest.mark.parametrize("number", split_seeds(range(len(SELECTS)), default=1, unit=0, ci=4))
def test_view_equals_sql_through_expiry_and_erasure(number, monkeypatch):
    if number % 2:
        use_tiny_thresholds(monkeypatch)
    cluster = ExpiringCluster(declare_keeping(SELECTS[number]))
    cluster.send_four_hours(number)
    cluster.check_rows()
    assert has_stored_value(cluster, "d")

    cluster.erase("meter", "d", "readings")
    cluster.check_rows(erased_key=b"d")
    assert not has_stored_value(cluster, "d")

    cluster.run_at(10_000)
    cluster.check_rows(erased_key=b"d")


@pytest.mark.parametrize("seed", split_seeds(range(3), default=0, unit=0))
def test_random_view_equals_sql(seed):
    select, earlier = draw_view(seed, 2, Grammar)
    declaration = declare_expiring(select, earlier)
    views = tuple(replace(view, on_expiry="keep") for view in declaration.views)
    cluster = ExpiringCluster(replace(declaration, views=views))
    cluster.send_four_hours(seed)
    cluster.check_rows()


@pytest.mark.extended
def test_edited_view_is_computed_from_the_kept_columns():
    cluster = ExpiringCluster(declare_keeping(MEDIANS))
    records = random_records(random.Random(1))
    cluster.now_ms = START_MS + 240 * MINUTE_MS
    cluster.publish_events("readings", records["readings"])
    cluster.run_at(300)
    cluster.run_at(400)
    assert not any(table.store.runs for table in cluster.list_tables())

    cluster.declaration = declare_keeping("SELECT power, count(DISTINCT site) AS sites FROM readings GROUP BY power")
    rebuilt, _ = cluster.rebuild(kept_steps=1)
    [view] = Catalog([cluster.declaration]).views
    with open_reference([view], records) as reference:
        assert_same_rows([tuple(row.values()) for row in rebuilt.run().rows], compute_rows(reference, view))


@pytest.mark.extended
@pytest.mark.parametrize("key", ["meter", None])
def test_kept_events_move_to_other_tasks(key):
    declaration = declare_keeping("SELECT meter, median(n) AS m, max(t) AS t FROM readings GROUP BY meter")
    readings, orders = declaration.tables
    plain = replace(declaration.views[0], name="plain", select="SELECT meter, n FROM readings")
    tables = (replace(readings, key=key, identity=()), orders)
    cluster = Resizable(Catalog([replace(declaration, tables=tables, views=(*declaration.views, plain))]), 2)
    rows = sorted(random_records(random.Random(2))["readings"], key=lambda row: row["t"])
    for (first, end), tasks, erased in zip([(0, 30), (30, 72)], (3, 1), "ab", strict=True):
        cluster.now_ms = int(1000 * rows[end - 1]["t"].timestamp())
        cluster.send("readings", rows[first:end])
        cluster.begin_resize(tasks)
        cluster.settler.drain()
        cluster.prepare()
        cluster.expire("readings", cluster.now_ms - RETENTION_MS)
        cluster.finish_resize()
        cluster.erase("readings", "meter", erased)
        cluster.check()


def test_explain_lists_the_kept_columns():
    [view] = Catalog([declare_keeping(MEDIANS)]).views
    description = describe_view(view, WorkerSettings())
    assert description["kept_columns"] == {"readings": ["meter", "site", "power"]}
    assert "expired events of readings for ever: meter, site, power" in "\n".join(format_view(description))


def test_erasure_reports_only_the_events_that_it_cannot_find():
    [view] = Catalog([declare_keeping(MEDIANS)]).views
    assert not list(list_frozen_remains(view, "meter", {"readings": START_MS}, ["readings"], DEFAULT_CLIENTS.now_ms()))
    assert list(list_frozen_remains(view, "tags", {"readings": START_MS}, ["readings"], DEFAULT_CLIENTS.now_ms()))


def test_retention_changes_no_plan_and_the_option_no_table():
    declaration = declare_keeping(SELECTS[4])
    [keeping] = Catalog([declaration]).views
    [unlimited] = Catalog([declare_expiring(SELECTS[4], retention_ms=0, on_expiry="keep")]).views
    [plain] = Catalog([declare_expiring(SELECTS[4])]).views
    assert keeping.digest == unlimited.digest != plain.digest
    assert keeping.layout == plain.layout
