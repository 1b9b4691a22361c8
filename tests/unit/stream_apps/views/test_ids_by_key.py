"""A view with a unique key publishes the same primary keys, whatever its plan. So an edit overwrites its rows."""

import random

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.results.rows import fields_to_cells
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.epochs.outbox import OutputBuffer
from fluvial.stream_apps.views.messages import result_records
from fluvial.stream_apps.views.messages.result_records import ViewChanges, changes_to_records
from support.dataflows import random_records, shared_workspace, use_tiny_thresholds
from support.released_plans import in_version
from support.view_runs import ViewRun, check_views, plan_catalog

SITES = "SELECT site, count(*) AS c FROM readings GROUP BY ALL"
HOURS = "SELECT meter, date_trunc('hour', t) AS hour, {} FROM readings GROUP BY ALL"
MATCHED_ORDERS = (
    "SELECT id, c FROM orders LEFT JOIN "
    "(SELECT minute(t)::BIGINT AS id, count(*) AS c FROM readings GROUP BY ALL) USING (id)"
)
EDITS = {
    "distinct count": (SITES, "SELECT site, count(*) AS c, count(DISTINCT meter) AS meters FROM readings GROUP BY ALL"),
    "median": (SITES, "SELECT median(power) AS p, site FROM readings GROUP BY ALL"),
    "distinct": (SITES, "SELECT DISTINCT site FROM readings"),
    "join": (
        "SELECT meter, count(*) AS c FROM readings GROUP BY ALL",
        "FROM (SELECT meter, count(*) AS c FROM readings GROUP BY ALL) "
        "LEFT JOIN (SELECT meter, sum(amount) AS paid FROM orders GROUP BY ALL) USING (meter)",
    ),
    "time buckets": (HOURS.format("median(n) AS m"), HOURS.format("count(DISTINCT n) AS c, sum(n) AS s")),
    "join by another column": (
        "SELECT id, meter, c FROM orders JOIN (SELECT meter, count(*) AS c FROM readings GROUP BY ALL) USING (meter)",
        "SELECT c, meter, id FROM orders JOIN (SELECT meter, median(n) AS c FROM readings GROUP BY ALL) USING (meter)",
    ),
    "single row": ("SELECT count(*) AS c FROM readings", "SELECT count(*) AS c, median(n) AS m FROM readings"),
    "changing table": ("SELECT id, amount FROM orders", MATCHED_ORDERS),
}


def plan(select):
    [view] = plan_catalog({"v": select}).views
    return view


@pytest.mark.slow
@pytest.mark.parametrize("edit", EDITS)
def test_edit_keeps_the_primary_keys(edit):
    run = ViewRun(plan_catalog(dict(zip(("before", "after"), EDITS[edit], strict=True))))

    run.feed(random_records(random.Random(edit)))

    assert run.table_keys["before"]
    assert run.table_keys["before"] == run.table_keys["after"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_row_that_gets_a_match_in_a_large_epoch_stays(seed, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    monkeypatch.setattr("fluvial.stream_apps.views.epochs.outbox.count_portion_rows", lambda _: 3)
    catalog = plan_catalog({"matched": MATCHED_ORDERS, "reader": "SELECT c, count(*) AS n FROM matched GROUP BY ALL"})
    assert catalog.views[0].id_key == ("id",)

    check_views(catalog, seed)


@pytest.mark.parametrize("portion_rows", [2, 3, 7])
def test_portions_of_an_epoch_keep_the_changes_of_a_key_together(portion_rows, monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.views.epochs.outbox.count_portion_rows", lambda _: portion_rows)
    view = plan(SITES)
    site, count = view.outputs
    sites = [f"site {number}" for number in range(20)]
    outbox = OutputBuffer(shared_workspace(), view)
    # By their ids, all additions would precede the removals.
    outbox.hold(pa.table({ID: range(40), SIGN: [1] * 20 + [-1] * 20, site: 2 * sites, count: [2] * 20 + [1] * 20}))

    portions = []
    while outbox:
        portions.append(outbox.release(None)[site].to_pylist())

    assert len(portions) > 1
    assert all(portion.count(name) == 2 for portion in portions for name in portion)
    assert sorted(name for portion in portions for name in portion) == sorted(2 * sites)


@pytest.mark.parametrize(
    "select",
    [
        "SELECT site FROM readings",
        "SELECT count(*) AS c FROM readings GROUP BY site",
        "SELECT id, amount FROM orders ORDER BY amount LIMIT 3",
        # An order can move to the task of another meter, which the view does not show.
        "SELECT id, c FROM orders JOIN (SELECT meter, count(*) AS c FROM readings GROUP BY ALL) USING (meter)",
    ],
)
def test_view_without_such_a_key_keeps_its_plan(select):
    assert plan(select).id_key is None
    assert plan(select).released_plans[0].version == 6


def test_primary_key_of_a_table_without_a_record_key_counts():
    sql = "CREATE TABLE posts (id BIGINT PRIMARY KEY, text VARCHAR); CREATE MATERIALIZED VIEW v AS FROM posts WHERE text > ''"
    [view] = Catalog([Declaration.from_sql(sql)]).views
    assert view.id_key == ("id",)


def test_deployed_views_keep_their_ids():
    catalog = plan_catalog({"sites": SITES, "reader": "SELECT c FROM sites ORDER BY c LIMIT 1"})
    digests = {view.name: in_version(view, 6).digest for view in catalog.views}

    sites, reader = catalog.with_versions(digests).views

    assert catalog.views[0].id_key is not None
    assert sites.id_key is None
    assert reader.parts[0].digest == sites.digest != catalog.views[0].digest


def test_keys_with_equal_hashes_stay_apart(monkeypatch):
    monkeypatch.setattr(result_records, "fingerprint_rows", lambda rows, _: rows["c"].to_numpy() * 0)
    view = plan(SITES)
    rows = pa.table({"site": ["a", "b", "b", "c"], "c": [1, 1, 2, 1], ID: [1, 2, 3, 4], SIGN: [-1, -1, 1, 1]})

    records, is_deletion = changes_to_records(ViewChanges(view, rows, 0, 0, 0))

    sites = fields_to_cells(view.layout, records.columns)["site"].to_pylist()
    assert list(zip(sites, is_deletion, strict=True)) == [("a", True), ("b", False), ("c", False)]
