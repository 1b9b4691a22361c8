"""A column has the broker's time of each event, and the recipe for billing makes final rows of it."""

import random
import re
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import duckdb
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.transport.row_headers import RETRY_ID_HEADER
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.testing import At, run
from fluvial.testing.view_epochs import PrefixQuery
from support.dataflows import assert_same_rows
from support.epoch_cluster import Cluster
from support.seeds import split_seeds

RECIPES = (Path(__file__).parents[5] / "examples" / "recipes.md").read_text(encoding="utf-8")
BILLING = "".join(re.findall(r"```sql\n(.*?)```", RECIPES.partition("\n## Billing")[2].partition("\n## ")[0], re.S))
START = datetime(2026, 3, 1, tzinfo=UTC)
LATER = START + timedelta(hours=5)


def declare(options=""):
    return Declaration.from_sql(f"""
        CREATE TABLE events (arrived TIMESTAMPTZ, id BIGINT, n BIGINT) WITH (arrival_time = 'arrived'{options});
        CREATE MATERIALIZED VIEW v AS FROM events;""")


def test_a_sender_cannot_choose_the_arrival_time():
    result = run(declare(), [{"id": 1, "arrived": START}], until=LATER)
    assert result.rows == [{"arrived": LATER, "id": 1, "n": None}]


def test_a_repetition_keeps_the_first_arrival_and_only_sent_values_make_a_conflict():
    timeline = [At(START, [{"id": 1, "n": 5}]), At(LATER, [{"id": 1, "n": 5}, {"id": 1, "n": 6}])]

    result = run(declare(", identity = 'id'"), timeline)

    assert result.rows == [{"arrived": START, "id": 1, "n": 5}]
    [conflict] = result.dead_letters
    assert "other values in n." in conflict.error_message


def test_a_retry_counts_once():
    cluster = Cluster(declare(), partitions=1)
    [event] = cluster.deployment.encode_events("events", [{"id": 1, "n": 5}])
    for _ in range(2):
        cluster._append(("events", 0), event.key, event.value, ((RETRY_ID_HEADER, bytes(8)),))
    assert len(cluster.run().rows) == 1


class BillingCluster(Cluster):
    """Fails when a view removes or changes a row that it has published as final."""

    def _write_rows(self, output):
        super()._write_rows(output)
        for changes in output.changes:
            removed = [row for row in changes.rows.drop_columns(ID).to_pylist() if row[SIGN] < 0]
            assert not [row for row in removed if row["final"]], changes.view.name


@pytest.mark.parametrize("seed", split_seeds(range(4), default=1, unit=0, ci=2))
def test_final_rows_never_change_and_adjustments_have_the_rest(seed):
    rng = random.Random(seed)
    cluster = BillingCluster(Declaration.from_sql(BILLING), partitions=2)
    sent = {}
    # Around midnight, the closing time, and the moment at which a day becomes final.
    for minutes in (day * 1_440 + minute for day in range(4) for minute in (9, 11, 359, 360, 369, 371, 900)):
        now = START + timedelta(minutes=minutes)
        cluster.now_ms = int(1_000 * now.timestamp())
        for _ in range(3):
            identity = rng.choice("abc"), now - timedelta(seconds=rng.randrange(3 * 86_400))
            sent.setdefault(identity, {"account": identity[0], "event_time": identity[1], "cents": rng.randrange(100)})
        events = [*list(sent.values())[-3:], rng.choice(list(sent.values()))]
        cluster.publish_events("charges", [event | {"arrived": event["event_time"]} for event in events])
        if rng.random() < 0.7:  # otherwise the worker has a backlog
            cluster.catch_up()
            cluster.restart(rng.choice(sorted(cluster._stages)))
    tables = cluster.run().tables

    for view in cluster.deployment.catalog.views:
        assert {row["final"] for row in tables[view.name]} == {True, False}
        with closing(PrefixQuery(view, cluster._logs, cluster._new_stage)) as query:
            expected = query.compute(query.whole_logs._replace(clock_ms=cluster.now_ms))
        assert_same_rows([tuple(row.values()) for row in tables[view.name]], expected)
    with duckdb.connect() as database:
        database.register("booked", pa.Table.from_pylist([*tables["billed"], *tables["adjustments"]]))
        totals = dict(database.sql("SELECT account, sum(cents) FROM booked GROUP BY ALL").fetchall())
    assert totals == {name: sum(one["cents"] for one in sent.values() if one["account"] == name) for name in "abc"}
