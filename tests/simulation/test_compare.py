"""For random edits, `fluvial compare` predicts what `fluvial apply` then changes, and changes nothing itself.

A view that keeps its columns must publish these changes and no others.
"""

import json
import random
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, replace

import pytest

from fluvial.base.cassandra import connected
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.operations.apply.views.alerts import read_active_alerts
from fluvial.operations.audit.views.reference import compare_rows
from fluvial.serving.freshness import wait_for_views
from support.lifecycle import simulated_site
from support.lifecycle.application import RETENTION_DAYS, Declarations
from support.lifecycle.model import Model
from support.lifecycle.producer import BUSY_CUSTOMER, ERASED_CUSTOMER, Producer
from support.lifecycle.running import SequenceRun
from support.lifecycle.sites import SQL_FILE
from support.lifecycle.steps import parse_sequence
from support.seeds import mark_as_trials

pytestmark = pytest.mark.extended

FIXED_SEEDS = (1,)
SEED_COST = 1_000
EDITS_PER_RUN = 4
ALERT_VIEW = "big_days"
# The columns that identify a row, as far as the view has them.
UNIQUE_KEYS = {
    "daily": ("customer", "day"),
    "by_customer": ("customer",),
    ALERT_VIEW: ("customer", "day"),
    "by_region": ("region",),
    "totals": (),
    "listed": ("id",),
    "shares": ("id",),
}


@dataclass(frozen=True)
class Application:
    """One version of the SQL file."""

    has_retention: bool
    cents_limit: int = 900
    least_cents: int = 0
    count_names: tuple[str, ...] = ("n",)
    has_maximum: bool = False
    has_double_count: bool = False
    alert_cents: int = 150
    region_offset: int = 0
    totals_offset: int = 0
    listed_remainder: int = 0
    listed_factor: int = 1
    has_shares: bool = False
    has_keyless_readers: bool = False

    def write_sql(self) -> str:
        *former_names, count = self.count_names
        retention = f", retention = '{RETENTION_DAYS} days'" if self.has_retention else ""
        renaming = f"WITH (renamed_from = { ({count: former_names[::-1]}) })" if former_names else ""
        further_columns = ", max(cents) AS most" * self.has_maximum + ", 2 * count(*) AS twice" * self.has_double_count
        # The cast fails for some orders, which workers leave out.
        shares = "CREATE MATERIALIZED VIEW shares AS SELECT id, placed, (4 * cents)::TINYINT AS share FROM orders;"
        keyless_readers = """
            CREATE MATERIALIZED VIEW best AS SELECT customer, n FROM by_customer ORDER BY n DESC, customer LIMIT 3;
            CREATE MATERIALIZED VIEW counts WITH (key = 'kind') AS SELECT n % 2 AS kind, n FROM by_customer;
        """
        return f"""
            CREATE TABLE orders (
                id BIGINT NOT NULL, customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents BIGINT,
                CHECK (cents < {self.cents_limit})
            ) WITH (key = 'customer', time = 'placed'{retention});
            CREATE TABLE customers (customer VARCHAR PRIMARY KEY, changed TIMESTAMPTZ NOT NULL, region VARCHAR)
            WITH (version = 'changed');

            CREATE MATERIALIZED VIEW daily {renaming} AS
            SELECT customer, placed::DATE AS day, count(*) AS {count}, sum(cents)::BIGINT AS spent,
                   sum(cents / 7) AS weekly {further_columns}
            FROM orders WHERE cents >= {self.least_cents} GROUP BY ALL;
            CREATE MATERIALIZED VIEW by_customer AS SELECT customer, sum({count})::BIGINT AS n FROM daily GROUP BY ALL;
            CREATE MATERIALIZED VIEW {ALERT_VIEW} WITH (alert = true, key = 'customer') AS
            SELECT customer, day, spent FROM daily WHERE spent > {self.alert_cents};
            CREATE MATERIALIZED VIEW by_region AS
            SELECT region, (sum(cents) + {self.region_offset})::BIGINT AS spent
            FROM orders JOIN customers USING (customer) GROUP BY ALL;
            CREATE MATERIALIZED VIEW totals AS SELECT count(*) + {self.totals_offset} AS n FROM orders;
            CREATE MATERIALIZED VIEW listed WITH (key = 'id') AS
            SELECT id, placed, cents * {self.listed_factor} AS amount FROM orders WHERE id % 3 <> {self.listed_remainder};
            {shares * self.has_shares}
            {keyless_readers * self.has_keyless_readers}
        """


# Each has the view to compare, and returns the edited application.
EDITS = {
    "filter": ("daily", lambda one, rng: replace(one, least_cents=one.least_cents + rng.randrange(20, 60))),
    "aggregate": ("daily", lambda one, rng: replace(one, has_maximum=not one.has_maximum)),
    "derived": ("daily", lambda one, rng: replace(one, has_double_count=not one.has_double_count)),
    "rename": ("daily", lambda one, rng: replace(one, count_names=(*one.count_names, f"n{len(one.count_names)}"))),
    "check": ("daily", lambda one, rng: replace(one, cents_limit=one.cents_limit // rng.randrange(3, 6))),
    "threshold": (
        ALERT_VIEW,
        lambda one, rng: replace(one, alert_cents=rng.randrange(60) if one.alert_cents > 60 else 300),
    ),
    "join": ("by_region", lambda one, rng: replace(one, region_offset=one.region_offset + 1)),
    "total": ("totals", lambda one, rng: replace(one, totals_offset=one.totals_offset + 1)),
    "rows": ("listed", lambda one, rng: replace(one, listed_remainder=(one.listed_remainder + 1) % 3)),
    "values": ("listed", lambda one, rng: replace(one, listed_factor=one.listed_factor + 1)),
    "failing": ("shares", lambda one, rng: replace(one, has_shares=True)),
}


class EditRun(SequenceRun):
    """Takes the place of the lifecycle test's steps."""

    def __init__(self, traits, seed, application, edits):
        super().__init__(parse_sequence(traits), seed)
        self.application = application
        self.edits = edits
        self.predictions = []

    def take_steps(self, site):
        self.site = site
        site.group(site.settings.worker.group).descriptions = {}
        self.rng = random.Random(self.seed)
        self.producer = Producer(site, Model(Declarations()), self.rng)
        self.producer.send_history()
        self.wait_for_views()
        if self.application.has_retention:
            site.expire_events()
        site.wait_until_stored()
        for edit in self.edits:
            self.producer.send_round()
            self.wait_for_views()
            site.note(f"edit: {edit}")
            self.take_edit(*EDITS[edit])

    def take_edit(self, view, edit):
        rows_before = self.read_rows()
        alerts_before = self.read_alerts()
        layouts_before = self.list_layouts()
        self.write_edit(edit)

        has_services = self.rng.random() >= 0.3
        prediction = self.compare(view) if has_services else self.compare_without_services(view)
        records_before = self.count_result_records()
        assert self.run_fluvial("apply --yes --incomplete").exit_code == 0
        if not has_services:
            self.site.start_services()
        self.wait_for_views()

        restarts_services = has_services and edit is EDITS["check"][1]  # all rows then get a new generation
        published_counts = self.count_result_records() - records_before
        rows_after = self.read_rows()
        predicted = {one["view"]: one for one in prediction["views"]}
        assert view in (*predicted, *prediction["unchanged"])
        for name in (*predicted, *prediction["unchanged"]):
            actual = count_differences(name, self.rename(name, rows_before.get(name, [])), rows_after[name])
            assert list_counts(predicted.get(name), len(rows_after[name])) == actual, name
            if layouts_before.get(name) == self.list_layouts()[name] and not restarts_services:
                assert published_counts[name] == count_written_keys(name, rows_before[name], rows_after[name]), name
        if ALERT_VIEW in predicted:
            assert list_alert_counts(predicted[ALERT_VIEW]) == count_alerts(alerts_before, self.read_alerts())
        self.predictions += prediction["views"]

    def list_layouts(self):
        return {view.name: view.layout for view in self.site.catalog.views}

    def count_result_records(self):
        names = {view.result_topic: view.name for view in self.site.catalog.views}
        counts = Counter()
        for place, end in self.site._list_ends().items():
            if place.topic in names:
                counts[names[place.topic]] += end
        return counts

    def write_edit(self, edit):
        self.application = edit(self.application, self.rng)
        (self.site.folder / SQL_FILE).write_text(self.application.write_sql())

    def rename(self, view, rows):
        *former_names, count = self.application.count_names
        new_names = dict.fromkeys(former_names, count) if view == "daily" else {}
        return [{new_names.get(name, name): value for name, value in row.items()} for row in rows]

    def compare(self, view, send_traffic=lambda: None):
        outcome = self.run_fluvial(f"compare {view} --json", send_traffic)
        prediction = json.loads(outcome.output)
        assert outcome.exit_code == (not prediction["equal"])
        assert prediction["notes"] == []
        return prediction

    def compare_without_services(self, view):
        """Nobody else writes meanwhile, so the servers must stay exactly as they are."""
        site = self.site
        site.wait_until_stored()
        site.stop_services()
        contents = self.copy_servers()
        prediction = self.compare(view)
        assert self.copy_servers() == contents
        return prediction

    def copy_servers(self):
        site = self.site
        cells = {table: site.cassandra.read(table, site.cassandra.replicas) for table in site.cassandra.tables}
        return site._list_ends(), deepcopy(cells), dict(site.store.files), repr(vars(site.registry))

    def run_fluvial(self, command, send_traffic=lambda: None):
        return self.site.run_fluvial(command.split(), None, send_traffic)

    def wait_for_views(self):
        site = self.site
        site.wait_for_views(list)
        wait_for_views(site.settings, site.catalog, [view.name for view in site.catalog.views], 120)

    def read_rows(self):
        return {
            view.name: [dict(zip(view.output_by_name, row, strict=True)) for row in self.site.read_rows(view.name)]
            for view in self.site.catalog.views
        }

    def read_alerts(self):
        cassandra = self.site.settings.cassandra
        with connected(cassandra, "read") as session:
            alerts = read_active_alerts(KeyspaceReader(session, cassandra.keyspace), ALERT_VIEW)
        return {(alert.key, alert.window_start): alert.state for alert in alerts}


class BusyRun(EditRun):
    """Compares an edit that changes no value, while events arrive."""

    def take_edit(self, view, edit):
        self.write_edit(edit)
        for _ in range(3):
            self.producer.send_round()
            self.predictions += self.compare(view, self.producer.send_round)["views"]


class ErasureRun(EditRun):
    """Compares an edit after an erasure, with all rows as examples."""

    def take_edit(self, view, edit):
        assert self.run_fluvial(f"erase --key customer={ERASED_CUSTOMER} --yes").exit_code == 0
        self.wait_for_views()
        self.write_edit(edit)
        self.output = self.run_fluvial(f"compare {view} --limit 1000").output
        self.refusal = self.run_fluvial("compare orders")


def index_rows(view, rows):
    return {tuple(row[name] for name in UNIQUE_KEYS[view]): row for row in rows}


def count_written_keys(view, rows_before, rows_after):
    """Unlike `count_differences`, this also counts sums of doubles that differ in their last digits."""
    before, after = index_rows(view, rows_before), index_rows(view, rows_after)
    return sum(before.get(key) != after.get(key) for key in before | after)


def count_differences(view, rows_before, rows_after):
    before, after = index_rows(view, rows_before), index_rows(view, rows_after)
    changed_columns = [
        [name for name in before[key] | after[key] if compare_rows([[before[key].get(name)]], [[after[key].get(name)]])]
        for key in before.keys() & after.keys()
    ]
    return {
        "added": len(after.keys() - before.keys()),
        "removed": len(before.keys() - after.keys()),
        "changed": sum(map(bool, changed_columns)),
        "unchanged": changed_columns.count([]),
        "columns": dict(Counter(name for names in changed_columns for name in names)),
    }


def list_counts(predicted, row_count):
    if predicted is None:
        return {"added": 0, "removed": 0, "changed": 0, "unchanged": row_count, "columns": {}}
    rows = predicted["rows"]
    columns = {column["name"]: column["changed"] for column in rows["columns"] if column["changed"]}
    return {kind: rows[kind] for kind in ("added", "removed", "changed", "unchanged")} | {"columns": columns}


def count_alerts(before, after):
    new_states = [state for alert, state in after.items() if alert not in before]
    ended_states = [state for alert, state in before.items() if alert not in after]
    return new_states.count("firing"), new_states.count("suppressed"), ended_states.count("firing")


def list_alert_counts(predicted):
    return tuple(predicted["alerts"][kind] for kind in ("fire", "suppress", "resolve"))


def simulate(run, monkeypatch):
    monkeypatch.setattr(simulated_site, "declare_first", lambda _: run.application)
    failure, log = simulated_site.simulate(run)
    print(*log, sep="\n")
    assert failure is None, failure


@pytest.mark.parametrize("traits", ["retention", "routed files", *mark_as_trials("", "routed retention")])
def test_compare_predicts_what_apply_changes(traits, seed, monkeypatch):
    edits = random.Random(f"{traits} {seed}").sample(list(EDITS), EDITS_PER_RUN)
    run = EditRun(traits.replace("retention", ""), seed, Application("retention" in traits), edits)

    simulate(run, monkeypatch)

    assert len(run.predictions) >= EDITS_PER_RUN


@pytest.mark.trial
@pytest.mark.parametrize("traits", ["", "retention", "routed files retention"])
def test_compare_predicts_each_kind_of_edit(traits, monkeypatch):
    run = EditRun(traits.replace("retention", ""), 0, Application("retention" in traits), list(EDITS))

    simulate(run, monkeypatch)

    assert all(any(one["rows"][kind] for one in run.predictions) for kind in ("added", "removed", "changed"))
    assert all(any(one["alerts"] and one["alerts"][kind] for one in run.predictions) for kind in ("fire", "resolve"))
    assert any(one["frozen_rows"] and one["frozen_rows"]["kept"] for one in run.predictions) == ("retention" in traits)


@pytest.mark.parametrize("traits", ["routed", *mark_as_trials("retention")])
def test_events_that_arrive_meanwhile_are_no_differences(traits, monkeypatch):
    monkeypatch.setattr(simulated_site, "TRAFFIC_SECONDS", 0.3)
    application = Application("retention" in traits, has_keyless_readers=True)
    run = BusyRun(traits.replace("retention", ""), 0, application, ["rename"])

    simulate(run, monkeypatch)

    counts = [one["rows"] for one in run.predictions]
    assert [rows["added"] + rows["removed"] + rows["changed"] for rows in counts] == [0] * len(counts)
    assert any(rows["not_compared"] for rows in counts)
    assert any(rows["unchanged"] for rows in counts)


@pytest.mark.trial
@pytest.mark.parametrize("traits", ["", "retention"])
def test_examples_have_no_erased_id(traits, monkeypatch):
    run = ErasureRun("", 0, Application("retention" in traits), ["derived"])

    simulate(run, monkeypatch)

    assert BUSY_CUSTOMER in run.output
    assert ERASED_CUSTOMER not in run.output
    assert run.refusal.exit_code == 1
    assert "no view is called 'orders'" in run.refusal.output
