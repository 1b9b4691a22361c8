"""A backlog of many keys is sorted, so that each row of the state is written once."""

import random
from collections import Counter
from datetime import timedelta
from functools import cache

import numpy as np
import pytest

from fluvial.base.transport.messages import columns_of
from fluvial.stream_apps.views.dataflow.inbox import TABLE
from fluvial.stream_apps.views.nodes import backlog_sorting
from fluvial.stream_apps.views.storage import portions, store
from support.dataflows import (
    START,
    Partitions,
    assert_same_rows,
    plan,
    random_records,
    rows_by_sql,
    use_tiny_thresholds,
)
from support.view_runs import ViewRun, plan_catalog

pytestmark = pytest.mark.slow
SELECTS = {
    "fold": "SELECT meter, date_trunc('day', t) AS day, sum(power) AS power, max(n) AS n FROM readings GROUP BY ALL",
    "extremes": "SELECT meter, max(power) AS peak FROM readings GROUP BY ALL",
    "latest": "SELECT meter, arg_max(n, t) AS n FROM readings GROUP BY ALL",
    "medians": "SELECT meter, median(power) AS typical FROM readings GROUP BY ALL",
    "steps": "SELECT meter, t, lag(n) OVER (PARTITION BY meter ORDER BY t) AS before FROM readings",
    "newest": "SELECT meter, t FROM readings QUALIFY row_number() OVER (PARTITION BY meter ORDER BY t DESC) <= 2",
    "variety": "SELECT site, count(DISTINCT meter) AS meters FROM readings GROUP BY ALL",
    "moving": "SELECT meter, min(amount) AS least FROM orders GROUP BY ALL",
    "matches": "SELECT meter, t, id, amount FROM readings FULL JOIN orders USING (meter)",
}
CASES = [pytest.param(name, marks=() if name in ("fold", "matches") else pytest.mark.extended) for name in SELECTS]


@pytest.fixture(autouse=True)
def tiny_thresholds(monkeypatch):
    use_tiny_thresholds(monkeypatch)
    monkeypatch.setattr(store, "SEGMENT_BYTES", 4_000)


@cache
def plan_case(name):
    return plan_catalog({"v": SELECTS[name]})


def draw_records(seed):
    """One meter is very popular, and several of its readings share a minute."""
    rng = random.Random(seed)
    records = random_records(rng, count=120)
    meters = [*(rng.randbytes(4).hex() for _ in range(30)), *["popular"] * 10]
    for row in {id(row): row for rows in records.values() for row in rows}.values():
        row["meter"] = rng.choice(meters)
        if "t" in row:
            row["t"] = START + (row["t"] - START) / 60
    return records


def open_partitions(select):
    partitions = Partitions(plan(select))
    partitions.open_channels = {TABLE, *range(len(partitions.view.nodes))}
    return partitions


def is_sorting(partitions):
    return any(flow.status.is_sorting for flow in partitions.flows.values())


@pytest.mark.parametrize("name", CASES)
def test_rows_equal_sql_after_restarts_and_an_erasure_in_the_middle_of_a_sort(name):
    records = draw_records(seed=1)
    partitions = open_partitions(SELECTS[name])
    column, value = ("id", 7) if name == "moving" else ("site", "north")
    for first in range(0, 144, 36):
        for table, rows in records.items():
            partitions.send(table, [row for row in rows[first : first + 36] if first <= 72 or row.get(column) != value])
        partitions.refresh(is_backlog=False)
        partitions.restart()
        if first == 72:
            assert is_sorting(partitions)
            partitions.erase(column, str(value))
    partitions.open_channels = set()
    while partitions.is_dirty:
        partitions.refresh(is_backlog=False)
        partitions.restart()
    remaining = {table: [row for row in rows if row.get(column) != value] for table, rows in records.items()}
    assert_same_rows(partitions.rows.values(), rows_by_sql(partitions.view, remaining))


def test_stored_rows_move_to_other_scopes_in_a_sort():
    """A node may then get the new row before the removal of the old one."""
    records = draw_records(seed=3)
    records["orders"].sort(key=lambda row: row["version"])
    partitions = open_partitions(SELECTS["matches"])
    channels = partitions.open_channels
    for first in (0, 72):
        for table, rows in records.items():
            partitions.send(table, rows[first : first + 72])
        partitions.open_channels = channels
        partitions.refresh(is_backlog=False)
        assert is_sorting(partitions)
        partitions.open_channels = set()
        partitions.settle()
    assert_same_rows(partitions.rows.values(), rows_by_sql(partitions.view, records))


def replay(run, place, batch_records):
    """Return the output for a log, with a restart after each batch, and whether any has left temporary files."""
    log = run._logs[place]
    stage = run._new_stage(*place)
    published = []
    sent = []
    has_sorted = False
    for first in range(0, len(log), batch_records):
        records = log[first : first + batch_records]
        output = stage.process(columns_of(*place, records, first + len(records)))
        published += [(changes.offset, changes.rows.to_pylist()) for changes in output.changes]
        sent += [record for records in output.plain for record in records._records]
        has_sorted |= any(branch.operator.has_temporary_files for branch in stage.branches)
        state = stage.state()
        stage = run._new_stage(*place)
        stage.restore(state)
    return (published, sent), has_sorted


@pytest.mark.parametrize("name", CASES)
def test_output_does_not_depend_on_fetches_and_restarts(name):
    records = draw_records(seed=2)
    [view] = plan_case(name).views
    run = ViewRun(plan_case(name))
    run.publish(records, 0, None)
    run.catch_up()
    assert_same_rows(run.rows["v"].values(), rows_by_sql(view, records))
    assert not any(branch.operator.has_temporary_files for stage in run._stages.values() for branch in stage.branches)
    replays = {place: replay(run, place, 7) for place in run._stages}
    assert any(has_sorted for _, has_sorted in replays.values())
    for place, (output, _) in replays.items():
        assert replay(run, place, 10_000)[0] == output


@pytest.fixture
def larger_portions(monkeypatch):
    monkeypatch.setattr(portions, "ROWS_PER_REFRESH", 200)
    monkeypatch.setattr(backlog_sorting, "MANY_SCOPES", 50)
    monkeypatch.setattr(backlog_sorting, "MAX_SORTED_BYTES", 1 << 40)
    monkeypatch.setattr(store, "LARGE_BYTES", 1)


def send_rounds(partitions, describe):
    for second in range(5):
        time = START + timedelta(seconds=second)
        partitions.send(
            "readings", [{"t": time, "power": second, "n": second, **describe(second, key)} for key in range(400)]
        )
        partitions.refresh(is_backlog=False)


@pytest.mark.usefixtures("larger_portions")
@pytest.mark.parametrize("name", ["fold", "extremes", "latest", "medians", "steps", "newest"])
def test_each_stored_row_is_written_once(name, monkeypatch):
    written_rows = Counter()
    cut = store.Store._create_pages

    def count_and_cut(self, changes, **options):
        written_rows[self] += changes.rows
        return cut(self, changes, **options)

    monkeypatch.setattr(store.Store, "_create_pages", count_and_cut)
    partitions = open_partitions(SELECTS[name])
    send_rounds(partitions, lambda second, key: {"meter": f"m{key}"})
    partitions.open_channels = set()
    partitions.settle()
    stores = [
        one for flow in partitions.flows.values() for own in flow.list_stores().values() for one in own if one.runs
    ]
    assert stores
    assert [(len(one.runs), written_rows[one]) for one in stores] == [(1, one.count_rows()) for one in stores]


@pytest.mark.usefixtures("larger_portions")
@pytest.mark.parametrize(
    ("choose_group", "expected"),
    [
        pytest.param(lambda second, key: key % 10, False, id="few"),
        pytest.param(lambda second, key: 400 * second + key, False, id="ascending"),
        pytest.param(lambda second, key: key, True, id="recurring"),
    ],
)
def test_only_many_scattered_keys_are_sorted(choose_group, expected):
    partitions = open_partitions("SELECT n, max(power) AS peak FROM readings GROUP BY ALL")
    send_rounds(partitions, lambda second, key: {"meter": f"m{key}", "n": choose_group(second, key)})
    assert partitions.flows["readings", 0].status.is_sorting == expected


@pytest.mark.usefixtures("larger_portions")
def test_no_sorter_remembers_an_erased_integer_key():
    partitions = open_partitions("SELECT n, max(power) AS peak FROM readings GROUP BY ALL")
    send_rounds(partitions, lambda second, key: {"meter": f"m{key}", "n": 7_654_000 + key})
    partitions.open_channels = set()
    partitions.settle()

    def list_remembered_keys():
        state = partitions.flows["readings", 0].state()
        return np.ravel([array for name, array in state.items() if name.startswith("sorter")]).tolist()

    [key] = list_remembered_keys()
    assert key in dict(partitions.rows.values())
    partitions.erase("n", str(key))
    partitions.settle()
    assert key not in list_remembered_keys()
