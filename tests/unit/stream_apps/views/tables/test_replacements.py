"""A record with the header of `import --replace` takes the place of the event with its identity, in one step."""

import random
from dataclasses import replace
from datetime import timedelta

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.row_headers import REPLACE_HEADER
from fluvial.operations.audit.views.reference import ViewReference, list_rows
from fluvial.operations.imports.replacing import find_replaced_table
from fluvial.producers.files.source_files import ImportFileError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from support.dataflows import (
    ORDERS,
    READINGS,
    START,
    assert_same_rows,
    declare,
    random_records,
    reference_database,
    use_tiny_thresholds,
)
from support.deletions import list_deletion_marks
from support.expiring import MINUTE_MS, START_MS, ExpiringCluster, declare_expiring
from support.replays import replay
from support.seeds import split_seeds

HOURS = "SELECT meter, date_trunc('hour', t) AS h, count(*) AS c, max(power) AS p FROM readings GROUP BY ALL"
VIEWS = [
    HOURS,
    "SELECT site, max(power) AS p, avg(power) AS a, count(*) AS c FROM readings GROUP BY ALL",
    "SELECT h, max(p) AS p, sum(c)::BIGINT AS c FROM hours GROUP BY h",
    "SELECT meter, t, n FROM readings WHERE power > 0",
    "SELECT DISTINCT ON (meter) meter, t, power FROM readings ORDER BY meter, t DESC, power",
    "SELECT id, count(*) AS c, min(power) AS p FROM readings JOIN orders USING (meter) GROUP BY ALL",
    "SELECT meter, t::DATE AS d, median(power) AS m FROM readings GROUP BY ALL",
]
IDENTITIES = [("meter", "t"), ("meter", "n")]


class CorrectedCluster(ExpiringCluster):
    def send(self, row, *, replaces, topic="readings"):
        [event] = self.deployment.encode_events(topic, [row])
        [partition] = partition_for(spans_from_strings([event.key]), self._partitions).tolist()
        self._events[topic, partition, len(self._logs[topic, partition])] = len(self._events), row
        self._append((topic, partition), event.key, event.value, ((REPLACE_HEADER, b"1"),) if replaces else ())

    def stumble(self, rng):
        """Stop within an epoch, and restart some partitions."""
        self.read_logs()
        if rng.random() < 0.5:
            self._mark_views()
        for place in rng.sample(sorted(self._stages), 3):
            self.restart(place)


def name_earlier_views(select):
    return {"hours": HOURS} if "hours" in select else {}


@pytest.mark.parametrize("seed", split_seeds(range(28), default=2, ci=4))
def test_views_equal_sql_however_the_log_is_fetched(seed, monkeypatch):
    rng = random.Random(seed)
    if seed % 4 > 1:
        use_tiny_thresholds(monkeypatch)
    select = VIEWS[seed % len(VIEWS)]
    table = replace(READINGS, identity=IDENTITIES[seed % len(IDENTITIES)])
    cluster = CorrectedCluster(replace(declare(select, **name_earlier_views(select)), tables=(table, ORDERS)))
    records = random_records(rng, 24)
    conflicts = 0
    with reference_database().cursor() as cursor:
        ViewReference(cursor, [ORDERS]).add_records("orders", pa.Table.from_pylist(records["orders"]))
        cluster.publish_events("orders", records["orders"])
        columns = ", ".join(f"{column.name} {column.type}" for column in table.columns)
        cursor.execute(f"CREATE TEMP TABLE readings ({columns}); CREATE TEMP VIEW hours AS {HOURS}")
        has_identity = " AND ".join(f"{name} = ?" for name in table.identity)
        for _ in range(3):
            for reading in rng.choices(records["readings"], k=30):
                row = reading | {"power": float(rng.randrange(3))}
                identity = [row[name] for name in table.identity]
                replaces = rng.random() < 0.5
                cluster.send(row, replaces=replaces)
                if replaces:
                    cursor.execute(f"DELETE FROM readings WHERE {has_identity}", identity)
                if stored := cursor.execute(f"FROM readings WHERE {has_identity}", identity).fetchall():
                    conflicts += stored != [tuple(row.values())]
                else:
                    cursor.execute("INSERT INTO readings VALUES (?, ?, ?, ?, ?, ?)", list(row.values()))
            cluster.run() if rng.random() < 0.5 else cluster.stumble(rng)
        expected = list_rows(cursor.sql(select).to_arrow_table())

    result = cluster.run()

    assert_same_rows([tuple(row.values()) for row in result.tables["v"]], expected)
    assert len(result.dead_letters) == conflicts
    cluster.check_rows()  # the reference of the audit agrees
    for place in (place for place in cluster._logs if place[0] == "readings"):
        cuts = [offset for offset in range(1, len(cluster._logs[place])) if rng.random() < 0.2]
        assert replay(cluster, cluster.deployment, place, cuts) == replay(cluster, cluster.deployment, place, [])


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(len(VIEWS)))
def test_expired_events_stay_in_the_results(seed):
    rng = random.Random(seed)
    cluster = CorrectedCluster(declare_expiring(VIEWS[seed], name_earlier_views(VIEWS[seed])))
    records = random_records(rng)
    cluster.now_ms = START_MS - 48 * MINUTE_MS
    cluster.publish_events("readings", [{"meter": "a", "t": cluster.now_ms}])
    cluster.publish_events("orders", records["orders"])
    cluster.run_at(1)
    for minutes in range(30, 150, 30):
        cluster.now_ms = START_MS + minutes * MINUTE_MS
        for row in records["readings"]:
            if row["t"] < START + timedelta(minutes=minutes):
                cluster.send(row | {"power": rng.randrange(40) / 4}, replaces=True)
        cluster.stumble(rng)
        cluster.run_at(minutes + 20)
        cluster.check_rows()
    assert any(table.history.horizon_ms and table.history.has_replacements for table in cluster.list_tables())


class CountingCluster(CorrectedCluster):
    """Collects the column c of all published rows."""

    counts = frozenset()

    def _write_rows(self, output):
        super()._write_rows(output)
        self.counts |= {count for changes in output.changes for count in changes.rows["c"].to_pylist()}


@pytest.mark.parametrize("select", [HOURS, "SELECT count(*) AS c, sum(power) AS p FROM readings HAVING c > 0"])
def test_no_published_row_has_half_of_a_replacement(select, monkeypatch):
    rng = random.Random(0)
    cluster = CountingCluster(declare(select))
    rows = [{"meter": "a", "t": START.replace(minute=0, second=second), "power": 0.0} for second in range(12)]
    cluster.publish_events("readings", rows)
    cluster.run()
    use_tiny_thresholds(monkeypatch)
    for power, row in enumerate(rows * 2, 1):
        cluster.send(row | {"power": float(power)}, replaces=True)
        if rng.random() < 0.3:
            cluster.stumble(rng)
    cluster.check_rows()
    assert cluster.counts == {len(rows)}


def test_only_other_values_give_an_event_a_new_arrival_time():
    cluster = CorrectedCluster(
        Declaration.from_sql("""
        CREATE TABLE readings (id BIGINT, n BIGINT, arrived TIMESTAMPTZ)
        WITH (identity = 'id', arrival_time = 'arrived', on_conflict = 'ignore');
        CREATE MATERIALIZED VIEW v AS SELECT n, epoch_ms(arrived) AS ms FROM readings;""")
    )
    times = []
    for value, replaces in [(1, False), (1, True), (2, True), (3, False), (2, True)]:
        cluster.send({"id": 1, "n": value}, replaces=replaces)
        times.append(cluster.now_ms)
    result = cluster.run()
    assert (result.rows, result.dead_letters) == ([{"n": 2, "ms": times[2]}], [])
    cluster.check_rows()


def test_a_later_deletion_names_the_event_by_its_identity():
    """Its offset would miss the original, which an undo of the correction brings back."""
    cluster = CorrectedCluster(declare(HOURS))
    for power in (1.0, 2.0):
        cluster.send({"meter": "a", "t": START, "power": power}, replaces=True)
    cluster.read_logs()
    partitions = [TablePartition(one, len(cluster._logs["readings", one.partition])) for one in cluster.list_tables()]
    assert {tuple(mark.hashed_columns) for _, mark in list_deletion_marks(partitions, "true")} == {("meter", "t")}


@pytest.mark.parametrize(
    ("definition", "problem"),
    [
        ("(id BIGINT)", "has no identity"),
        ("(id BIGINT PRIMARY KEY)", "has a primary key"),
        ("(id BIGINT) WITH (identity = 'id', external = 'theirs', format = 'json')", "is a copy"),
    ],
)
def test_other_tables_are_refused(definition, problem):
    with pytest.raises(ImportFileError, match=f"items {problem}"):
        find_replaced_table(Catalog([Declaration.from_sql(f"CREATE TABLE items {definition};")]), "items", [])
