"""An edited aggregate takes from the frozen state of its former version all that is there."""

import random
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.operations.apply.edits.derived_columns import derive_columns
from fluvial.operations.apply.seeding.adapted_states import adapt_state
from fluvial.operations.apply.views.adaptations import StoredState, can_lack, plan_adaptation
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.contents import FrozenContents, describe_contents
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.lacking_columns import LackingColumns
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from support.dataflows import shared_workspace

TABLE = """
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE, wh BIGINT NOT NULL, ok BOOLEAN)
WITH (key = 'meter', time = 't');
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, site VARCHAR, fee INTEGER);
"""
START = datetime(2026, 1, 1, tzinfo=UTC)
HOURLY = "SELECT meter, date_trunc('hour', t) AS hour, {} FROM readings GROUP BY ALL"
TOTAL = "SELECT meter, {} FROM readings GROUP BY ALL"
JOINED = "SELECT site, {} FROM readings JOIN meters USING (meter) GROUP BY ALL"
STEPS = "SELECT meter, t, {} OVER (PARTITION BY meter ORDER BY t) FROM readings"
RUNNING = "SELECT meter, t, {} FROM readings WINDOW w AS (PARTITION BY meter{} ORDER BY t)"
LATEST = "SELECT meter, {} FROM readings QUALIFY row_number() OVER (PARTITION BY meter ORDER BY t DESC) = 1"


def plan(select, options=""):
    return Catalog([Declaration.from_sql(f"{TABLE} CREATE MATERIALIZED VIEW v {options} AS {select}")]).views[0]


def add_events(state, ids):
    rows = []
    for number in ids:
        rng = random.Random(number)
        values = {"power": rng.choice([None, 1.5, 2.0, 8.25]), "wh": rng.randrange(99), "ok": rng.random() < 0.9}
        time = START + timedelta(seconds=rng.randrange(10_000))
        rows.append({ID: number << 16, SIGN: 1, "meter": rng.choice("abc"), "t": time, **values})
    types = state.stateful.part.types | {
        column.name: column.type for column in state.stateful.part.tables["readings"].columns
    }
    state.add_events([pa.Table.from_pylist(rows, shared_workspace().schema_of(list(rows[0]), types))], 512)
    return state


def open_state(stateful):
    return FrozenState(stateful, shared_workspace(), 0)


def adapt(source, stateful):
    contents = FrozenContents.from_json(describe_contents(source.stateful).to_json())
    adaptation = plan_adaptation(stateful, StoredState(contents, source.lacking_before, 1000, None), {})
    if adaptation is None:
        return None, None
    state = open_state(stateful)
    adapt_state(state, adaptation, arrays_of(source.state()), shared_workspace())
    return state, adaptation


def list_results(state):
    rows = [
        row for part in state.runner.stores[-1].scan() for row in part.select(state.stateful.node.columns).to_pylist()
    ]
    return sorted(
        (tuple(round(one, 6) if isinstance(one, float) else one for one in row.values()) for row in rows), key=repr
    )


@pytest.mark.parametrize(
    ("before", "after", "options"),
    [
        (TOTAL.format("avg(power), max(wh)"), TOTAL.format("max(wh), sum(power), count(*)"), ""),
        (HOURLY.format("avg(power), min(wh)"), HOURLY.format("min(wh), count(power)"), ""),
        (HOURLY.format("stddev(power), sum(wh)"), HOURLY.format("avg(wh)"), ""),
        (TOTAL.format("stddev(power), arg_max(wh, t), sum(wh)"), TOTAL.format("arg_max(wh, t), var_pop(power)"), ""),
        (HOURLY.format("median(power)"), HOURLY.format("median(power), max(power * 2)"), ""),
        (HOURLY.format("median(power)"), HOURLY.format("sum(power)"), ""),
        (TOTAL.format("count(*), count(DISTINCT wh)"), TOTAL.format("count(*)"), ""),
        (LATEST.format("power, wh"), LATEST.format("wh"), ""),
        (
            RUNNING.format("max(power) OVER w, sum(wh) OVER w", ", t::DATE"),
            RUNNING.format("sum(wh) OVER w", ", t::DATE"),
            "",
        ),
        (STEPS.format("lag(power)"), STEPS.format("power - lag(power)"), ""),
        (
            TOTAL.format("median(power), max(wh)"),
            "SELECT wh, mode(meter) FROM readings GROUP BY ALL",
            "WITH (on_expiry = 'keep')",
        ),
    ],
)
def test_a_state_with_all_that_a_step_needs_gives_its_exact_state(before, after, options):
    [source] = list_first_stateful_nodes(plan(before, options))
    [stateful] = list_first_stateful_nodes(plan(after, options))

    state, adaptation = adapt(add_events(open_state(source), range(60)), stateful)

    assert adaptation.lacks == {}
    assert list_results(add_events(state, range(60, 80))) == list_results(add_events(open_state(stateful), range(80)))


@pytest.mark.parametrize(
    ("before", "after", "names"),
    [
        (
            TOTAL.format("count(*) AS n"),
            TOTAL.format("count(*) AS n, max(wh) AS top, top + n AS both"),
            {"top", "both"},
        ),
        (TOTAL.format("count(*) AS n"), TOTAL.format("count(*) AS n") + " HAVING max(wh) > 5", {"meter", "n"}),
        (LATEST.format("power"), LATEST.format("power, wh"), {"wh"}),
        (
            RUNNING.format("sum(wh) OVER w", ""),
            RUNNING.format("wh, sum(wh) OVER w, rank() OVER w, avg(wh) OVER w AS mean", ""),
            {"mean"},
        ),
    ],
)
def test_only_the_columns_that_read_a_new_value_lack_events(before, after, names):
    [source] = list_first_stateful_nodes(plan(before))
    [stateful] = list_first_stateful_nodes(plan(after))

    _, adaptation = adapt(add_events(open_state(source), range(9)), stateful)

    assert LackingColumns(stateful.part, {stateful.node: adaptation.lacks}).by_name.keys() == names


def test_a_mean_never_divides_a_partial_sum_by_a_whole_count():
    [counted] = list_first_stateful_nodes(plan(TOTAL.format("count(*)")))
    [summed] = list_first_stateful_nodes(plan(TOTAL.format("count(*), sum(wh)")))
    state, _ = adapt(add_events(open_state(counted), range(60)), summed)
    view = plan(TOTAL.format("count(*), avg(wh)"))
    [regular] = list_first_stateful_nodes(view)
    [separate] = list_first_stateful_nodes(view.variant_plans[0])

    assert not can_lack(regular, adapt(state, regular)[1])
    state, adaptation = adapt(add_events(state, range(60, 70)), separate)
    assert can_lack(separate, adaptation)
    assert sorted(row[2:] for row in list_results(state)) == [(0, None)] * 3
    assert sum(row[1] for row in list_results(state)) == 70


@pytest.mark.parametrize(
    ("kept", "added", "lacking_names"),
    [
        ("sum(power), count(DISTINCT ok)", "avg(power) AS new", set()),
        ("avg(power * fee)", "max(power * fee) AS new", {"new"}),
        ("sum(power), count(DISTINCT ok)", "sum(power - fee) AS new", {"new"}),
        ("sum(wh * fee)", "count(DISTINCT ok) AS new", {"new"}),
    ],
)
def test_an_aggregate_over_a_join_has_either_all_of_its_early_totals_or_none(kept, added, lacking_names):
    [source] = list_first_stateful_nodes(plan(JOINED.format(kept)).compact)
    view = plan(JOINED.format(f"{kept}, {added}"))
    [shared] = list_first_stateful_nodes(view.compact)
    [separate] = list_first_stateful_nodes(view.variant_plans[0].compact)

    _, of_shared = adapt(open_state(source), shared)
    _, adaptation = adapt(open_state(source), separate)

    assert of_shared is None or not of_shared.lacks or not can_lack(shared, of_shared)
    assert can_lack(separate, adaptation)
    assert LackingColumns(separate.part, {separate.node: adaptation.lacks}).by_name.keys() == lacking_names


@pytest.mark.parametrize(
    "after",
    [
        "SELECT meter, sum(wh) FROM readings WHERE ok GROUP BY ALL",
        "SELECT meter, ok, sum(wh) FROM readings GROUP BY ALL",
        TOTAL.format("median(wh)"),
    ],
)
def test_totals_are_of_no_use_for_other_events_or_finer_groups(after):
    [source] = list_first_stateful_nodes(plan(TOTAL.format("sum(wh)")))
    [stateful] = list_first_stateful_nodes(plan(after))

    assert adapt(open_state(source), stateful) == (None, None)


@pytest.mark.parametrize(
    ("items", "is_derived"),
    [
        ("max(power) AS high, min(power) AS low, high - low AS new", True),
        ("count(*) AS n, sum(wh) AS total, avg(wh) AS new", True),
        ("count(power) AS n, avg(power) AS mean, sum(power) AS new", True),
        ("count(*) AS n, sum(power) AS total, avg(power) AS new", False),
        ("sum(wh) AS total, sum(wh) FILTER (ok) AS new", False),
        ("sum(wh) AS total, sum(sum(wh)) OVER () AS new", False),
    ],
)
def test_frozen_rows_get_the_new_columns_that_follow_from_their_others(items, is_derived):
    view = plan(f"SELECT meter, {items} FROM readings GROUP BY meter")

    assert ("new" in derive_columns(view, ["new"])) == is_derived
