"""After a deletion mark, views equal SQL over the other events, and the identities of the deleted ones count again."""

import random
from dataclasses import replace

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.deployment.changes.views.rewriting import TableRewriter
from fluvial.errors import DeletionError
from fluvial.operations.audit.views.reference import ViewReference, list_rows
from fluvial.operations.erase.views import deleted_events
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.messages.deletion_marks import DELETION_HEADER, EVENTS_HEADER
from fluvial.stream_apps.views.messages.marks import mark_record
from fluvial.stream_apps.views.runtime.progress import list_progress
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.history import MAX_DELETION_SPANS, DeletionSpan, TableHistory
from support.dataflows import (
    ORDERS,
    READINGS,
    START,
    assert_same_rows,
    declare,
    random_records,
    reference_database,
    shared_workspace,
    use_tiny_thresholds,
)
from support.deletions import list_deletion_marks
from support.expiring import MINUTE_MS, START_MS, ExpiringCluster, declare_expiring
from support.random_views import CorrelatedGrammar, IncrementalGrammar, draw_view
from support.seeds import split_seeds

HOURS = "SELECT meter, date_trunc('hour', t) AS h, count(*) AS c, max(power) AS p FROM readings GROUP BY ALL"
VIEWS = [
    HOURS,
    "SELECT site, max(power) AS p, avg(power) AS a, count(*) AS c FROM readings GROUP BY ALL",
    "SELECT h, max(p) AS p, sum(c)::BIGINT AS c FROM hours GROUP BY h",
    "SELECT meter, t, n FROM readings WHERE power > 0",
    "SELECT DISTINCT ON (meter) meter, t FROM readings ORDER BY meter, t DESC",
    "SELECT id, count(*) AS c, min(power) AS p FROM readings JOIN orders USING (meter) GROUP BY ALL",
    "SELECT meter, t, lag(t) OVER (PARTITION BY meter ORDER BY t) AS a FROM readings",
    "SELECT meter, t::DATE AS d, median(power) AS m FROM readings GROUP BY ALL",
    "SELECT count(DISTINCT n) AS c FROM readings",
    "SELECT t, sum(n) OVER (PARTITION BY meter ORDER BY t)::BIGINT AS total FROM readings",
]
IDENTITIES = [("meter", "t"), (), ("meter", "n")]
CONDITIONS = ["power > 5", "n % 3 = 1", "meter = 'a'", "site IS NULL OR hour(t) = 23", "minute(t) > 40"]


class DeletingCluster(ExpiringCluster):
    def select(self, condition):
        self.read_logs()
        partitions = [TablePartition(one, len(self._logs["readings", one.partition])) for one in self.list_tables()]
        return list_deletion_marks(partitions, condition)

    def write(self, marks):
        for number, mark in marks:
            record = mark.as_record(self.deployment.plans["readings"], number)
            self._append(("readings", number), record.key, None, record.headers)

    def stumble(self, rng):
        """Stop within an epoch, and restart some partitions."""
        self.read_logs()
        if rng.random() < 0.5:
            self._mark_views()
        for place in rng.sample(sorted(self._stages), 2):
            self.restart(place)


@pytest.mark.parametrize("seed", split_seeds(range(60), default=2, ci=3))
def test_views_equal_sql_after_deletions_and_corrections(seed, monkeypatch):
    rng = random.Random(seed)
    if seed % 4 > 1:
        use_tiny_thresholds(monkeypatch)
        monkeypatch.setattr(deleted_events, "EVENTS_PER_MARK", 3)
    select = VIEWS[seed % len(VIEWS)]
    table = replace(READINGS, identity=IDENTITIES[seed % len(IDENTITIES)])
    declaration = replace(declare(select, **({"hours": HOURS} if "hours" in select else {})), tables=(table, ORDERS))
    cluster = DeletingCluster(declaration)
    records = random_records(rng)
    with reference_database().cursor() as cursor:
        reference = ViewReference(cursor, [ORDERS])
        columns = [f"{column.name} {column.type}" for column in table.columns]
        unique = [f"UNIQUE ({', '.join(table.identity)})"] if table.identity else []
        cursor.execute(f"CREATE TEMP TABLE readings ({', '.join(columns + unique)}); CREATE TEMP VIEW hours AS {HOURS}")
        cluster.publish_events("orders", records["orders"])
        reference.add_records("orders", pa.Table.from_pylist(records["orders"]))
        for _ in range(3):
            rows = [row | {"power": rng.randrange(40) / 4} for row in rng.sample(records["readings"], 40)]
            cluster.publish_events("readings", rows)
            insert = f"INSERT {'OR IGNORE' if unique else ''} INTO readings VALUES (?, ?, ?, ?, ?, ?)"
            cursor.executemany(insert, [list(row.values()) for row in rows])
            cluster.run() if rng.random() < 0.6 else cluster.stumble(rng)
            condition = rng.choice(CONDITIONS)
            marks = cluster.select(condition)
            [(count,)] = cursor.execute(f"DELETE FROM readings WHERE {condition}").fetchall()
            assert sum(len(mark.events) for _, mark in marks) == count
            cluster.write(marks)
            cluster.stumble(rng)
        expected = list_rows(cursor.sql(select).to_arrow_table())
    assert_same_rows([tuple(row.values()) for row in cluster.run().tables["v"]], expected)
    cluster.check_rows()  # the reference of the audit agrees


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(len(VIEWS)))
def test_expired_events_stay_in_the_results(seed):
    rng = random.Random(seed)
    cluster = DeletingCluster(declare_expiring(VIEWS[seed], {"hours": HOURS} if "hours" in VIEWS[seed] else {}))
    records = random_records(rng)
    cluster.now_ms = START_MS - 48 * MINUTE_MS
    cluster.publish_events("readings", [{"meter": "a", "t": cluster.now_ms}])
    cluster.publish_events("orders", records["orders"])
    cluster.run_at(1)
    for minutes in range(40, 200, 40):
        cluster.now_ms = START_MS + minutes * MINUTE_MS
        cluster.publish_events(
            "readings", [row for row in records["readings"] if (row["t"] - START).seconds < 60 * minutes]
        )
        cluster.run_at(minutes + 20)
        cluster.write(cluster.select(rng.choice(CONDITIONS)))
        cluster.stumble(rng)
        cluster.check_rows()
    assert any(table.history.horizon_ms and table.history.deletions for table in cluster.list_tables())


@pytest.mark.trial
@pytest.mark.parametrize("seed", range(60))
def test_random_views_follow_deletions(seed, monkeypatch):
    rng = random.Random(seed)
    if seed % 2:
        use_tiny_thresholds(monkeypatch)
    select, earlier = draw_view(seed, 2, IncrementalGrammar) if seed < 40 else draw_view(seed, 1, CorrelatedGrammar)
    cluster = DeletingCluster(declare(select, **earlier))
    records = random_records(rng)
    cluster.publish_events("orders", records["orders"])
    for _ in range(2):
        cluster.publish_events("readings", rng.sample(records["readings"], 50))
        cluster.stumble(rng)
        cluster.write(cluster.select(rng.choice(CONDITIONS)))
        cluster.stumble(rng)
        cluster.check_rows()


def start_counting():
    cluster = DeletingCluster(declare("SELECT count(*) AS c FROM readings"))
    cluster.publish_events("readings", [{"meter": "a", "t": START_MS + n, "n": n} for n in range(3)])
    assert cluster.run().rows == [{"c": 3}]
    return cluster


def test_repeated_mark_spares_the_corrected_event_and_no_store_is_purged(monkeypatch):
    cluster = start_counting()
    monkeypatch.setattr(Store, "purge", lambda _: pytest.fail("only an erasure needs this"))
    marks = cluster.select("n > 0")
    cluster.write(marks)
    cluster.publish_events("readings", [{"meter": "a", "t": START_MS + 1, "n": 1}])
    cluster.write(marks)
    assert cluster.run().rows == [{"c": 2}]


def test_epoch_from_before_a_deletion_does_not_show_it():
    cluster = start_counting()
    epoch = cluster.now_ms
    barriers = cluster.prepare_barrier("v")
    cluster.write(cluster.select("n > 0"))
    for barrier in barriers:
        [record] = barrier.records
        cluster._append((barrier.topic, record.partition), record.key, None, record.headers)
    cluster.read_logs()
    assert all(one.finished_epoch < epoch for one in list_progress(cluster._stages.values()) if one.place == SHUFFLE)
    assert cluster.run().rows == [{"c": 1}]


def test_invalid_marks_change_nothing():
    cluster = start_counting()
    for value, events in [(b"", bytes(8)), (b"[]", bytes(8)), (b'{"statement": ""}', b"x"), (b"{}", b"")]:
        record = mark_record(cluster.deployment.plans["readings"], 0, DELETION_HEADER, value)
        cluster._append(("readings", 0), record.key, None, (*record.headers, (EVENTS_HEADER, events)))
    assert cluster.run().rows == [{"c": 3}]


def test_equal_events_without_offsets_are_only_deleted_together():
    table = open_table(Catalog([Declaration.from_sql("CREATE TABLE t (a BIGINT)")]).tables["t"], shared_workspace(), 0)
    TableRewriter(table).add(pa.table({"a": [1, 1]}))
    with pytest.raises(DeletionError, match="only some of several equal events of t"):
        list_deletion_marks([TablePartition(table, 0)], "(__id >> 16) % 2 = 0")


def test_history_of_deletions_is_bounded():
    history = TableHistory()
    for offset in range(0, 1_000, 10):
        history = history.with_deletion(offset, offset + 5)
    assert len(history.deletions) == MAX_DELETION_SPANS
    assert history.with_deletion(1, 992).deletions == (DeletionSpan(0, 995),)
    assert TableHistory.from_json(history.to_json()) == history
