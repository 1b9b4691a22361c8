"""Steps of the horizon drop the same rows as a filter over all, and read about what they drop."""

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import store as stores
from fluvial.stream_apps.views.storage.age_layers import MAX_LAYERS, Expiry, count_layers
from fluvial.stream_apps.views.storage.changes import REMOVED, numbers_of, with_sign
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Page
from fluvial.stream_apps.views.tables.events import IDENTITIES, EventTable
from support.dataflows import shared_workspace

ROWS_PER_STEP = 100


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(stores, "SEGMENT_BYTES", 20_000)


def make_events(times):
    scopes = np.random.default_rng(len(times)).integers(1_000, size=len(times))
    signs = np.ones(len(times), np.int8)
    return pa.table(
        {SCOPE: scopes, POSITION: times, ID: times, SIGN: signs, "time": pa.array(times, pa.timestamp("us"))}
    )


def fill_store(steps):
    events = make_events(np.arange(steps * ROWS_PER_STEP))
    store = stores.Store(shared_workspace(), events.schema, is_by_time=False)
    store.write(events)
    return store


@pytest.mark.parametrize("column", [POSITION, ID, "time"])
def test_layers_change_no_row_count_or_merge(column):
    store = fill_store(40)
    plain = store.fork()
    regions = Regions(np.arange(1_000), np.zeros(1_000, np.int64), np.full(1_000, 1 << 40))
    layers = []
    for horizon in range(ROWS_PER_STEP, 12 * ROWS_PER_STEP, ROWS_PER_STEP):
        removals = with_sign(plain.read(regions[horizon // ROWS_PER_STEP :: 50]), REMOVED)
        for one in (store, plain):
            one.write(pa.concat_tables([removals, make_events(100 * horizon + np.arange(300))]))
        store.drop_expired(Expiry.before(column, horizon))
        plain.drop_rows(lambda rows, horizon=horizon: numbers_of(rows, ID) < horizon)
        if horizon == 5 * ROWS_PER_STEP:
            store.restore(store.state())

        assert store.read(regions) == plain.read(regions)
        assert store.count(regions).tolist() == plain.count(regions).tolist()
        assert describe_runs(store) == describe_runs(plain)
        layers.append(count_layers(store.runs[0].pages))
    assert pa.concat_tables(store.scan()) == pa.concat_tables(plain.scan())
    assert max(layers) > 2


def describe_runs(store):
    """Return all that merges depend on."""
    return [(run.rows, run.removals, run.value_bytes, run.pages[-1].last_key) for run in store.runs]


@pytest.mark.parametrize("steps", [48, 192])
def test_row_is_read_a_few_times_however_many_steps_it_lives(steps, monkeypatch):
    store = fill_store(steps)
    read_rows = []
    open_page = Page.open

    def open_and_count(page, columns):
        read_rows.append(page.rows)
        return open_page(page, columns)

    monkeypatch.setattr(Page, "open", open_and_count)
    for step in range(1, steps + 1):
        assert count_layers(store.runs[0].pages) < 2 * MAX_LAYERS
        store.drop_expired(Expiry.before("time", step * ROWS_PER_STEP))
        assert store.count_rows() == (steps - step) * ROWS_PER_STEP
    # A filter over all would read each row in half of the steps.
    assert sum(read_rows) / (steps * ROWS_PER_STEP) < 2.5 * np.log2(steps)


def test_late_events_expire_in_any_layer():
    store = fill_store(40)
    remaining_ids = set(range(40 * ROWS_PER_STEP))
    for step in range(1, 12):
        late_ids = [2_000 + 150 * step] if step > 3 else []
        late_bounds = [bound for late_id in late_ids for bound in (late_id, late_id + 1)]
        store.drop_expired(Expiry(ID, np.array([0, step * ROWS_PER_STEP, *late_bounds])))
        remaining_ids -= {*range(step * ROWS_PER_STEP), *late_ids}
    assert sorted(pa.concat_tables(store.scan())[ID].to_pylist()) == sorted(remaining_ids)


def test_index_of_identities_forgets_at_once_but_keeps_most_of_its_files():
    sql = "CREATE TABLE clicks (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (time = 't', identity = 'id')"
    table = EventTable(Catalog([Declaration.from_sql(sql)]).tables["clicks"], shared_workspace(), 0)
    ids = np.arange(100 * ROWS_PER_STEP)

    def click(times_ms):
        return table.apply(pa.table({"id": ids, "t": 1_000 * times_ms}).cast(table.schema), times_ms)

    click(ids)
    index = table.stores[IDENTITIES]
    for step in range(1, 6):
        former_segments = set(index.segments)
        table.expire(step * ROWS_PER_STEP)
    assert len(former_segments - set(index.segments)) < len(former_segments) / 3
    assert click(ids + len(ids))["id"].to_pylist() == list(range(5 * ROWS_PER_STEP))
