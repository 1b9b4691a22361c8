"""Scans and searches return the same from saved rows as from Cassandra, whatever happens to a view."""

import random
import time
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest

from fluvial.base.formats.quoting import quote_name
from fluvial.base.query import key_text, series
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.serving.api.reader import CassandraReader
from fluvial.serving.sql import Database, Options, Permissions
from fluvial.serving.sql.views import key_search, saved_scans, view_reader, workloads
from fluvial.serving.sql.views.key_index import KeyIndex
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.views.saved import current, saving, task
from fluvial.stream_apps.views.saved.current import CurrentRows
from fluvial.stream_apps.views.saved.folder import ViewFolder, list_required_views
from fluvial.stream_apps.views.scheduling import expiry_pacing
from support.settings import configured
from support.view_deployments import deployed_views
from support.view_values import VALUES
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

ALL_TYPES = ", ".join(
    f"[{', '.join(f'({value})::{kind}' for value in values)}][n] AS {quote_name(f'c{number}')}"
    for number, (kind, values) in enumerate(VALUES.items())
)
SQL = f"""
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer VARCHAR, n INTEGER, price DECIMAL(9, 2), placed TIMESTAMPTZ);
CREATE TABLE visits (customer VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL)
WITH (key = 'customer', time = 't', retention = '30 days');
CREATE MATERIALIZED VIEW typed WITH (key = 'customer') AS SELECT customer, id, {ALL_TYPES} FROM orders WHERE n > 0;
CREATE MATERIALIZED VIEW totals WITH (key = 'customer, n, is_cheap') AS
SELECT customer, n, price < 50 AS is_cheap, sum(price) AS total, sum(id) AS ids, max(placed) AS newest FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW recent WITH (key = 'customer', time = 'placed', retention = '10 days') AS
SELECT customer, placed, price FROM orders;
CREATE MATERIALIZED VIEW days AS SELECT customer, t::DATE AS day, count(*) AS visits FROM visits GROUP BY ALL;
"""
VIEWS = {"typed", "totals", "recent", "days"}
SEARCHED_VIEWS = {"typed", "totals"}
CUSTOMERS = ["ann", "anna", "an,n%", "bob", "börje", "", None, "a" * 2_000]


class Readers:
    """Long-lived readers of a deployment, as in the API. ``used`` counts by view how often saved rows have answered."""

    def __init__(self, views, monkeypatch):
        self.views = views
        self.used = Counter()
        self.searched = set()
        scan, list_keys = CurrentRows.scan, KeyIndex.list_keys

        def counting_scan(rows, *arguments):
            yield from scan(rows, *arguments)
            self.used[rows.files.saved.layout.name] += 1

        def noting_search(index, rows, *arguments):
            self.searched.add(rows.files.saved.layout.name)
            return list_keys(index, rows, *arguments)

        monkeypatch.setattr(CurrentRows, "scan", counting_scan)
        monkeypatch.setattr(KeyIndex, "list_keys", noting_search)
        self.database = Database(views.session, views.settings, views.catalog)
        self.cassandra = Database(views.session, configured(views.settings, storage={"url": None}), views.catalog)

    def close(self):
        self.database.close()
        self.cassandra.close()

    def compare(self, from_files=frozenset(VIEWS)):
        self.used.clear()
        self.searched.clear()
        for view in sorted(VIEWS):
            assert self._compare_statement(f"FROM {view}")
        assert self.used == dict.fromkeys(from_files, 1)
        for view in sorted(VIEWS):
            self._compare_statement(f"FROM {view}", prefix="an")
        self._compare_statement("FROM recent WHERE placed > now() - INTERVAL 5 DAY")
        self._compare_statement("SELECT count(*) FROM totals a JOIN totals b USING (n)")
        for view in sorted(SEARCHED_VIEWS):
            for prefix in ("a", "ann", "an%2C", "b", "(", "z"):
                self._compare_search(view, prefix)
        assert self.searched == SEARCHED_VIEWS & from_files

    def _compare_statement(self, select, prefix=""):
        statement = f"SELECT COLUMNS(*)::VARCHAR FROM ({select}) ORDER BY ALL"
        options = Options(permissions=Permissions(prefix=prefix))
        rows, expected = (one.collect(statement, options)[0].to_pylist() for one in (self.database, self.cassandra))
        assert rows == expected
        return rows

    def _compare_search(self, view, prefix):
        session, keyspace = self.views.session, self.views.settings.cassandra.keyspace
        reader = CassandraReader(session, keyspace)
        reader.view_readers = self.database.view_readers
        found = []
        while page := reader.series(view, prefix, found[-1] if found else None, 7, None)["key"].to_pylist():
            found += map(key_text, page)
        assert found == sorted(map(key_text, series(session, keyspace, table=view, prefix=prefix)["key"].to_pylist()))


@pytest.fixture(autouse=True)
def _treat_few_rows_as_many(monkeypatch):
    monkeypatch.setattr(saved_scans, "FEW_ROWS", 1)
    monkeypatch.setattr(saved_scans, "FEW_SELECTED_ROWS", 1)
    monkeypatch.setattr(key_search, "FEW_KEYS", 1)
    monkeypatch.setattr(saving, "FILE_BYTES", 2_000)
    monkeypatch.setattr(current, "_REPETITIVE_BYTES", 1_000)
    monkeypatch.setattr(workloads, "RECORDS_PER_ROW", 1_000)
    monkeypatch.setattr(view_reader, "ANSWER_SECONDS", 120)
    monkeypatch.setattr(view_reader, "RETRY_SECONDS", 0)
    monkeypatch.setattr(expiry_pacing, "IMPORT_PAUSE_MS", -60_000)


def change_rows(views, rng, changes, customers=CUSTOMERS):
    """Insert and replace orders, which also deletes rows of the views. Some visits expire at once, and their rows freeze."""
    now = datetime.now(UTC)

    def draw_time(ages):
        return now - timedelta(days=rng.choice(ages), microseconds=rng.randrange(10**9))

    orders = [
        {
            "id": rng.randrange(80),
            "customer": rng.choice(customers),
            "n": rng.randrange(7),
            "price": Decimal(rng.randrange(10_000)) / 100,
            "placed": draw_time([0, 3, 8, 12]),
        }
        for _ in range(changes)
    ]
    views.publish("orders", orders)
    views.publish("visits", [{"customer": rng.choice(customers[:4]), "t": draw_time([1, 2, 40, 90])} for _ in orders])
    views.catch_up()


def expire_results(views):
    views.expire([view.result_topic for view in views.catalog.views])


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.trial) for seed in range(2, 6))])
def test_saved_rows_equal_cassandra(cluster_settings, tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    folder = tmp_path / "storage"
    folder.mkdir()
    with (
        deployed_views(configured(cluster_settings, storage={"url": str(folder)}), tmp_path, SQL) as views,
        closing(Readers(views, monkeypatch)) as readers,
    ):
        run = views.commands.run
        change_rows(views, rng, 150)
        assert [path.name for path in folder.glob("*/*/views/*")] == ["days"], "a backfill saves only what it must"
        storage = open_storage(views.settings, KafkaAdmin.connect(views.settings.kafka))
        assert set(task.list_due_views(views.settings, storage, views.catalog.views, 1)) == VIEWS - {"days"}
        readers.compare()

        # Readers save a long tail, and workers an old one. A short one stays in memory.
        for limits, name, changes in ((view_reader, "MAX_TAIL_RECORDS", 30), (task, "MAX_UNSAVED_MS", 10)):
            with monkeypatch.context() as patch:
                patch.setattr(limits, name, 0)
                change_rows(views, rng, changes)
                if limits is task:
                    expire_results(views)
                readers.compare()
            assert {path.parent.name for path in folder.glob("*/*/views/*/*.parquet")} == VIEWS
        change_rows(views, rng, 10)
        readers.compare()
        run("sql", "SELECT count(*) FROM days")
        assert readers.used["days"] == 3

        run("erase", "--key", "customer=anna", "--yes")
        assert all(ViewFolder(storage, name).saved for name in VIEWS), "an erasure discards no rows that can follow it"
        readers.compare()
        files = folder.glob("*/*/views/*/*.parquet")
        assert "anna" not in {name for file in files for name in pq.read_table(file)["customer"].to_pylist()}

        # Cassandra's rows expire by themselves.
        statement = "SELECT count(*) FROM recent"
        with monkeypatch.context() as patch:
            patch.setattr(current, "time", SimpleNamespace(time_ns=lambda: time.time_ns() + 5 * 86_400 * 10**9))
            later = readers.database.query(statement)
        assert later == readers.cassandra.query(f"{statement} WHERE placed > now() - INTERVAL 5 DAY")

        change_rows(views, rng, 20, [name for name in CUSTOMERS if name != "anna"])
        expire_results(views)
        readers.compare(from_files={"days"})
        (tmp_path / "views.sql").write_text(SQL.replace("sum(price) AS total", "avg(price) AS mean"))
        run("apply", "--yes")
        views.session.cluster.refresh_schema_metadata()
        until(lambda: "mean" in readers.database.schemas()["totals"].names, 60)
        until(lambda: "mean" in readers.cassandra.schemas()["totals"].names, 60)
        readers.compare()
        assert list_required_views(storage) == ["days"]

        unmounted = folder.rename(tmp_path / "unmounted")
        readers.compare(from_files=set())
        unmounted.rename(folder)
        for file in folder.glob("*/*/views/typed/*.parquet"):
            file.write_bytes(b"damaged")
        readers.compare(from_files=VIEWS - {"typed"})

        views.session.execute("TRUNCATE totals", timeout=60)
        assert "totals" in run("audit", "--recompute", code=1).out
