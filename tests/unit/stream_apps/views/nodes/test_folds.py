"""The compiled strategy: which views it takes, and that they equal SQL whatever the batches are."""

import math
import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.costs import name_strategy
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow, RefreshRequest, name_results
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.table_updates import open_table
from support.dataflows import assert_same_rows, erase, plan, rows_by_sql, shared_workspace, use_tiny_thresholds
from support.released_plans import in_version
from support.seeds import mark_as_trials
from support.view_runs import check_views, plan_catalog

COLUMNS = """meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, phase SMALLINT, person VARCHAR, power DOUBLE, ratio FLOAT,
    n BIGINT, price DECIMAL(18,2), due DATE, tags VARCHAR[]"""
NUMBERS = ", ".join(
    f"{function}({column})"
    for function in ("count", "sum", "min", "max")
    for column in ("power", "ratio", "n", "price", "phase")
)
HOUR = "date_trunc('hour', t) AS bucket"
# By name: the identity, and the query without its GROUP BY. All store the person.
VIEWS = {
    "types": ("meter, t", f"meter, {HOUR}, {NUMBERS}, avg(power), min(due), max(t), count(person), count(tags) FROM r"),
    "null keys": ("meter, phase, t, person", "phase, time_bucket('90 seconds', t) AS bucket, meter, count(*) FROM r"),
    "no identity": ("", "meter, person, time_bucket(INTERVAL 7 SECOND, t) AS bucket, avg(price), count(1) FROM r"),
    "expressions": (
        "meter, t",
        """meter, time_bucket(INTERVAL 3 DAY, t) AS bucket, sum(power / 3) AS thirds, max(n) FILTER (phase = 1) AS most,
        count(*) FILTER (len(tags) > 0) AS tagged FROM r WHERE person <> 'cy'""",
    ),
    "weeks": ("meter, t, person", "meter, date_trunc('week', t) AS bucket, sum(power), avg(phase) FROM r"),
}


def plan_folded(identity, query):
    options = "key = 'meter', time = 't'" + (f", identity = '{identity}'" if identity else "")
    text = f"CREATE TABLE r ({COLUMNS}) WITH ({options}); CREATE MATERIALIZED VIEW v AS SELECT {query} GROUP BY ALL"
    [view] = Catalog([Declaration.from_sql(text)]).views
    assert name_strategy(view.nodes[1]) == "compiled"
    return view


def draw_log(rng):
    """Return shuffled events around the ends of weeks, with many equal times. Those of one meter and time have one person."""
    mondays = [datetime(*day, tzinfo=UTC) for day in ((1500, 1, 1), (1969, 12, 29), (2026, 6, 1))]
    extremes = [math.nan, math.inf, -math.inf, -0.0, None]
    events = []
    for _ in range(400):
        meter = rng.choices(["a", "", "odd"], [6, 2, 1])[0]
        step = rng.randrange(-10, 10)
        events.append(
            {
                "meter": meter,
                "t": rng.choice(mondays) + timedelta(seconds=15 * step, microseconds=-rng.randrange(2)),
                "phase": rng.choice([None, -1, 1]),
                "person": [None, "ann", "bob", "cy"][step % 4],
                "power": rng.choice(extremes) if meter == "odd" else rng.random(),
                "ratio": rng.choice([None, math.nan] if meter == "odd" else [None, 0.1, -2.5]),
                "n": None if meter == "odd" else rng.choice([2**63 - 1, -(2**63), -1, 2**53 + 1, None]),
                "price": rng.choice([None, Decimal("-9999999999999999.99"), Decimal("0.07")]),
                "due": rng.choice([None, *(monday.date() for monday in mondays)]),
                "tags": rng.choice([None, [], ["x", None]]),
            }
        )
    return events


def run_log(view, events, cuts, erased_at=None):
    """Return the outcomes of a refresh after each 100 events and at the end. All state is restored after each batch."""
    table = open_table(view.tables["r"], shared_workspace(), 0)
    flow = Dataflow(view, "r", 0, shared_workspace(), table)
    outcomes = []
    for begin, end in pairwise(sorted({*cuts, *range(0, len(events), 100), len(events)})):
        changes = table.apply(pa.Table.from_pylist(events[begin:end], table.schema), np.arange(begin, end))
        flow.inbox.receive_rows(changes)
        for person in ("ann", "nobody") if end == erased_at else ():
            erase(flow, table, ErasureMark.of("person", [person]))
        if end % 100 == 0:
            outcomes.append(flow.refresh(RefreshRequest(is_backlog=end not in (100, erased_at))))
        table.restore(table.state())
        state = flow.state()
        flow = Dataflow(view, "r", 0, shared_workspace(), table)
        flow.restore(state)
    return [*outcomes, flow.refresh(RefreshRequest(is_backlog=False))]


def list_changes(view, outcomes):
    return [
        name_results(view, outcome.last_changes).to_pylist() if outcome.last_changes else [] for outcome in outcomes
    ]


def final_rows(view, outcomes):
    rows = {}
    for changes in list_changes(view, outcomes):
        for change in changes:
            row_id = change.pop(ID)
            if change.pop(SIGN) > 0:
                assert row_id not in rows
                rows[row_id] = tuple(change.values())
            else:
                del rows[row_id]
    return list(rows.values())


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, *mark_as_trials(1, 2, 3)])
@pytest.mark.parametrize("version", [5, 6], ids=["packs", "events"])
@pytest.mark.parametrize("name", VIEWS)
def test_rows_equal_sql_after_an_erasure_and_do_not_depend_on_batches(name, version, seed, monkeypatch):
    if seed % 2:
        use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    view = in_version(plan_folded(*VIEWS[name]), version)
    events = draw_log(rng)
    remaining = [event for offset, event in enumerate(events) if offset >= 300 or event["person"] != "ann"]

    outcomes = run_log(view, events, rng.sample(range(400), 8), erased_at=300)

    assert_same_rows(final_rows(view, outcomes), rows_by_sql(view, {"r": remaining}))
    assert repr(list_changes(view, outcomes)) == repr(list_changes(view, run_log(view, events, [], erased_at=300)))


def test_a_failing_expression_costs_only_its_event_and_is_reported_once():
    view = plan_folded("meter, t", f"meter, {HOUR}, sum(person::INTEGER) AS total FROM r")
    start = datetime(2026, 6, 1, tzinfo=UTC)
    events = [{"meter": "a", "t": start + timedelta(seconds=n), "person": text} for n, text in enumerate("1x2")]
    outcomes = run_log(view, events + events, [3])
    assert final_rows(view, outcomes) == [("a", start, 3)]
    assert [failure.offset for outcome in outcomes for failure in outcome.failures] == [1]


@pytest.mark.slow
def test_other_steps_can_follow():
    hours = f"SELECT meter, {HOUR}, sum(n) AS total FROM readings GROUP BY ALL HAVING count(*) % 2 = 1"
    catalog = plan_catalog({"v": f"SELECT bucket, median(total) AS typical FROM ({hours}) GROUP BY ALL"})
    assert catalog.views[0].fold_of("readings")
    check_views(catalog, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "columns",
    [
        f"meter, site, {HOUR}, count(*)",
        f"meter, {HOUR}, max(site)",
        f"meter, {HOUR}, sum(n::HUGEINT)",
        f"meter, {HOUR}, count(NULL)",
        "meter, date_trunc('month', t), count(*)",
        "meter, time_bucket(INTERVAL 1 MONTH, t), count(*)",
        "meter, time_bucket(INTERVAL 1 DAY, t, 'Europe/Berlin'), count(*)",
        "meter, time_bucket(INTERVAL 0 SECOND, t), count(*)",
    ],
)
def test_totals_with_another_meaning_are_left_to_duckdb(columns):
    assert plan(f"SELECT {columns} FROM readings GROUP BY ALL").fold_of("readings") is None
