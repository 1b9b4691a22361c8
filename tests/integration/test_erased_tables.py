"""Erasures and audits use the stored tables, when Kafka no longer has the events."""

import random
import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import product

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from confluent_kafka import TopicPartition

from fluvial.base.transport.admin import admin_client
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.segments import segment_topic
from fluvial.stream_apps.log.bounds import read_logs
from support.commands import stop
from support.settings import configured
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
ERASED = "lovelace"
ORDERS = """
CREATE TABLE orders (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, email VARCHAR, note VARCHAR)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
"""
CALLS = ORDERS.replace("orders", "calls")
VIEWS = """
CREATE MATERIALIZED VIEW hours AS SELECT shop, date_trunc('hour', event_time) AS hour, count(*) AS n FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW notes AS SELECT count(DISTINCT note) AS n FROM orders;
"""
# The notes are long enough to get files of their own.
ROWS = [
    {
        "shop": shop,
        "event_time": NOON + timedelta(seconds=number),
        "email": email,
        "note": email + random.Random(number).randbytes(50_000).hex(),
    }
    for shop in "abd"
    for number, email in enumerate([ERASED, "babbage"])
]


def declare(views: ViewDeployment, sql: str) -> None:
    (views.commands.folder / "views.sql").write_text(sql)


def expire(views: ViewDeployment, name: str) -> None:
    topic = views.settings.kafka.topic(name)
    ends = read_logs(views.settings, [topic])[topic].end_offsets
    admin = admin_client(views.settings.kafka)
    for deletion in admin.delete_records([TopicPartition(topic, *end) for end in enumerate(ends)]).values():
        deletion.result(30)


def read_files(views: ViewDeployment) -> Iterator[tuple[str, bytes]]:
    """Yield the place and content of all files, whether or not a checkpoint lists them."""
    for place in ("storage", "cache"):
        yield from ((place, path.read_bytes()) for path in (views.commands.folder / place).rglob("*") if path.is_file())
    kafka = views.settings.kafka
    topic = segment_topic(kafka.topic(checkpoint_topic(views.settings.worker.group)))
    pieces = {record.key: record.value for record in read_topic(kafka, topic, {0: (0, None), 1: (0, None)})}
    files = defaultdict(bytes)
    for key, piece in pieces.items():
        files[key.rpartition(b"|")[0]] += piece or b""
    yield from (("kafka", content) for content in files.values())


def find_places(views: ViewDeployment, text: str) -> set[str]:
    def decode(content: bytes) -> str:
        return str(pq.ParquetFile(pa.BufferReader(content)).read().to_pylist() if content[:4] == b"PAR1" else content)

    return {place for place, content in read_files(views) if text in decode(content)}


def erase(views: ViewDeployment, option: str = "--yes") -> str:
    return re.sub(" +", " ", views.commands.run("erase", "--key", f"email={ERASED}", option).out)


@pytest.mark.trial
def test_a_column_that_no_view_reads_is_erased_from_all_files(cluster_settings, tmp_path):
    settings = configured(
        cluster_settings,
        storage={"url": str(tmp_path / "storage")},
        worker={"view_cache_dir": str(tmp_path / "cache"), "checkpoint_seconds": 2.0},
    )
    (tmp_path / "cache").mkdir()
    with deployed_views(settings, tmp_path, ORDERS + CALLS + VIEWS) as views:
        run = views.commands.run
        with views.commands.started("run") as services:
            for table in ("orders", "calls"):
                views.publish(table, ROWS * 2)
            until(lambda: not views.differences(), 300)
            until(lambda: erase(views, "--dry-run").count("stored rows 3") == 2, 300)
            expire(views, "orders")
            expire(views, "calls")
            assert find_places(views, ERASED) == {"storage", "cache"}

            output = erase(views)

            assert "table calls stored rows 3" in output
            assert "may also remain" not in output
            assert find_places(views, ERASED) == set()
            assert find_places(views, "babbage") == {"storage", "cache"}
            assert views.read("hours")["n"].to_pylist() == [1, 1, 1]
            assert "STORED" not in erase(views, "--dry-run")

            views.publish("orders", [ROWS[1] | {"shop": "e"}])
            assert "5 rows of views are equal" in run("audit", "--recompute", "--wait", "120").out
            views.session.execute("TRUNCATE notes")  # `apply` rebuilds it below
            assert "missing: n=1" in run("audit", "notes", "--recompute", "--wait", "120", code=1).out
            stop(services)

        expire(views, "calls")
        declare(views, ORDERS + CALLS + VIEWS + "CREATE MATERIALIZED VIEW callers AS SELECT DISTINCT email FROM calls")
        run("apply", "--yes")
        assert views.read("callers").to_pylist() == [{"email": "babbage"}]
        assert "1 rows of views are equal" in run("audit", "callers", "--recompute").out


def test_a_column_that_is_no_longer_declared_without_views_and_workers(cluster_settings, tmp_path):
    with deployed_views(configured(cluster_settings, storage={"url": None}), tmp_path, ORDERS + CALLS) as views:
        run = views.commands.run
        views.publish("orders", ROWS)
        views.publish("calls", ROWS[1:2])
        views.catch_up()
        assert find_places(views, ERASED) == {"kafka"}
        declare(views, ORDERS.replace("email VARCHAR, ", ""))
        run("apply", "--accept-data-loss")
        assert "no table has the column mail" in run("erase", "--key", "mail=x", code=1).err

        output = erase(views)

        assert "orders records in Kafka 3" in output
        assert "table orders stored rows 3" in output
        assert "table calls, which is not declared" in output
        assert find_places(views, ERASED) == set()
        assert find_places(views, "babbage") == {"kafka"}


DEVICES = """
CREATE TABLE devices{0} (device VARCHAR PRIMARY KEY, owner VARCHAR NOT NULL, changed INTEGER NOT NULL) WITH (version = 'changed');
CREATE TABLE visits{0} (owner VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL) WITH (key = 'owner', time = 'seen');
"""


@pytest.mark.parametrize("parallelism", [3, pytest.param(None, marks=pytest.mark.trial)])
def test_neither_a_rebuild_nor_an_archive_brings_erased_or_deleted_rows_back(cluster_settings, tmp_path, parallelism):
    def read_rows(table):
        return sorted(run("sql", f"SELECT {table}::VARCHAR FROM {table}", "--format", "csv").out.splitlines()[1:])

    with deployed_views(cluster_settings, tmp_path, DEVICES.format(""), parallelism=parallelism) as views:
        run = views.commands.run
        # Ada has bought the first devices, and sold the others. Half of the changes arrive out of order.
        for change in ("number % 2", "1 - number % 2"):
            owner = f"if((number < 10) = ({change} = 1), 'ada', 'bob')"
            run("sql", f"INSERT INTO devices SELECT 'd' || number, {owner}, {change} FROM range(20) t(number)")
        run("sql", "INSERT INTO visits SELECT unnest(['ada', 'bob', 'cy', 'dee']), '2026-03-01'")
        views.catch_up()
        run("sql", "DELETE FROM visits WHERE owner = 'cy'")
        for archive in ("rewritten", "forgotten"):
            run("archive", "devices", "visits", "--to", archive)
        views.catch_up()
        expire(views, "visits")
        (tmp_path / "ids.ndjson").write_text('{"owner": "ada"}\n{"owner": "nobody"}\n')

        output = run("erase", "--key", "owner", "--ids", "ids.ndjson", "--archive", "rewritten", "--yes").out

        assert "1 of 2 ids matched nothing: see line 2." in output
        rows = {table: read_rows(table) for table in ("devices", "visits")}
        assert (len(rows["devices"]), len(rows["visits"])) == (10, 2)
        run("apply", "--yes", "--rebuild", "devices")
        assert read_rows("devices") == rows["devices"]
        views.catch_up()
        expire(views, "devices")
        declare(
            views,
            "".join(map(DEVICES.format, ("", "_rewritten", "_forgotten"))) + "CREATE TABLE times (seen TIMESTAMPTZ);",
        )
        run("apply", "--yes")
        for archive, table in product(("rewritten", "forgotten"), rows):
            run("import", f"{table}_{archive}", f"{archive}/topic={views.settings.kafka.topic(table)}")
            assert read_rows(f"{table}_{archive}") == rows[table]
        refusal = run("import", "times", f"forgotten/topic={views.settings.kafka.topic('visits')}", code=1)
        assert "ids were erased by owner" in refusal.err
