"""Record how a release computes views. Run this with the Python of that release, and never replace a recording.

PYTHONPATH=tests RELEASE/bin/python -m support.record_views COMMIT
"""

import asyncio
import lzma
import random
import re
import sys
from types import SimpleNamespace
from unittest.mock import patch
from zlib import crc32

import cbor2
import numpy as np
import pytest

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.snapshots import Immutable
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StateId
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.storage import segments
from support.change_data import SHOP_SQL, SOURCE, read_recording
from support.dataflows import random_records, use_tiny_thresholds
from support.view_recordings import CHECKPOINT_TOPIC, PARTITIONS, RECORDINGS, ViewWorker, as_published, as_reader

TABLES = """
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, site VARCHAR, power DOUBLE, n INTEGER, tags VARCHAR[])
WITH (key = 'meter', time = 't', identity = 'meter, t');
CREATE TABLE orders (
    id BIGINT PRIMARY KEY, version BIGINT NOT NULL, gone BOOLEAN, meter VARCHAR, placed TIMESTAMPTZ, amount DECIMAL(12, 2),
    weight DOUBLE
) WITH (version = 'version', deleted = 'gone');
"""
SELECTS = {
    "fold": """SELECT meter, time_bucket(INTERVAL 20 MINUTE, t) AS start, avg(power) AS mean, max(n + 1) AS high
        FROM readings WHERE n > 0 GROUP BY ALL""",
    "accumulate": "SELECT site, sum(n) AS total, max(power) AS high FROM readings GROUP BY ALL",
    "total": "SELECT meter, sum(amount) AS total, max(weight) AS high FROM orders GROUP BY ALL",
    "distinct": "SELECT count(DISTINCT n) AS different FROM readings",
    "aggregate": "SELECT site, median(power) AS typical FROM readings GROUP BY ALL",
    "panes": """SELECT window_end, sum(amount) AS total
        FROM hop(orders, placed, INTERVAL 1 HOUR, INTERVAL 30 MINUTE) GROUP BY ALL""",
    "session": "SELECT site, window_start, count(*) AS c FROM session(readings, site, t, INTERVAL 15 MINUTE) GROUP BY ALL",
    "window": "SELECT meter, t, power - lag(power) OVER (PARTITION BY meter ORDER BY t) AS rise FROM readings",
    "ranking": "SELECT id, rank() OVER (PARTITION BY meter ORDER BY amount) AS place FROM orders",
    "leaders": "SELECT site, t FROM readings QUALIFY row_number() OVER (PARTITION BY site ORDER BY n, t) <= 3",
    "limit": "SELECT id, amount FROM orders ORDER BY placed DESC, id LIMIT 8",
    "inner join": "SELECT site, max(b.t) AS latest FROM readings a JOIN readings b USING (site) GROUP BY ALL",
    "changing join": "SELECT t, id, amount FROM readings JOIN orders USING (meter)",
    "outer join": "SELECT t, amount FROM readings LEFT JOIN orders ON n = id",
    "ties": "SELECT id, amount FROM orders ORDER BY meter, id LIMIT 2",
    "asof join": "SELECT id, power FROM orders o ASOF JOIN readings r ON o.meter = r.meter AND placed >= t",
    "subquery": "SELECT id, (SELECT median(power) FROM readings WHERE n = id) AS typical FROM orders",
    "union": "SELECT meter FROM readings UNION ALL SELECT meter FROM orders UNION ALL SELECT 'constant'",
    "sets": "(SELECT n FROM readings EXCEPT ALL SELECT id FROM orders) INTERSECT ALL SELECT n + 1 FROM readings",
    "unnest": "SELECT t, tags, unnest(range(n)) AS copy FROM readings",
    "whole query": "WITH RECURSIVE r(i) AS (SELECT max(version) FROM orders UNION ALL SELECT i - 9 FROM r WHERE i > 0) FROM r",
    "overflow": "SELECT meter, sum(if(meter = 'a', 9e37, 1)::DECIMAL(38)) AS total, max(n) AS high FROM readings GROUP BY ALL",
    "changing overflow": """SELECT id % 3 AS k, sum(if(id % 3 = 0, 9e37, 1)::DECIMAL(38)) AS s, max(id) AS m
        FROM orders GROUP BY ALL""",
    "reduce": "SELECT site, arg_max(power, t) AS latest, bool_or(n > 2) AS has_many FROM readings GROUP BY ALL",
    "membership": "SELECT id FROM orders WHERE id IN (SELECT n FROM readings)",
    "running total": "SELECT meter, t, sum(n) OVER (PARTITION BY meter ORDER BY t) AS total FROM readings",
    "ordered scopes": "SELECT n, t, amount FROM readings JOIN orders ON n = id",
    "clock": "SELECT meter, max(t) AS seen FROM readings GROUP BY meter HAVING seen < now() - INTERVAL 1 HOUR",
    "group total": "SELECT t FROM readings r WHERE power > (SELECT avg(amount) FROM orders WHERE meter = r.meter)",
    "global value": "SELECT meter, t FROM readings WHERE power > (SELECT avg(amount) FROM orders)",
    "failures": "SELECT meter, t, (SELECT b.t FROM readings b WHERE b.power = a.power) AS same FROM readings a",
}
VIEW = "CREATE MATERIALIZED VIEW v AS "
SITES = f"CREATE MATERIALIZED VIEW sites AS {SELECTS['aggregate']};"
EXPIRING_TABLES = TABLES.replace("time = 't'", "time = 't', retention = '36500 days'")
DECLARATIONS = {name: TABLES + VIEW + select for name, select in SELECTS.items()} | {
    "no identity": TABLES.replace(", identity = 'meter, t'", "") + VIEW + SELECTS["aggregate"],
    "fold, no identity": TABLES.replace(", identity = 'meter, t'", "") + VIEW + SELECTS["fold"],
    "no version": TABLES.replace("version = 'version', ", "") + VIEW + "FROM orders",
    "change data": SHOP_SQL.partition("CREATE MATERIALIZED")[0] + VIEW + "FROM orders",
    "view of a view": TABLES + SITES + VIEW + "SELECT max(typical) AS high FROM sites",
    "alert": TABLES + "CREATE MATERIALIZED VIEW v WITH (alert = true) AS SELECT id FROM orders WHERE amount > 0",
    "kept events": f"{EXPIRING_TABLES} CREATE MATERIALIZED VIEW v WITH (on_expiry = 'keep') AS {SELECTS['aggregate']}",
}
# The input arrives in parts. An erasure follows one of them.
PARTS = 4
ERASED_AFTER_PART = 2
MAX_MOMENTS = 3


def list_contents(snapshots):
    """Return the names of the arrays that are in use, with # for numbers."""
    contents = set()
    for snapshot in snapshots.values():
        for name, array in snapshot["components"]["v"]["arrays"].items():
            if isinstance(array, Immutable) or array.size:
                contents.add(re.sub(r"-?\d+", "#", name))
    return contents


class Recorder:
    """Runs one view in small batches. Each batch ends in a *moment*, at which all workers might have stopped."""

    def __init__(self, sql):
        self._sql = sql
        self._worker = ViewWorker(sql)
        self._rng = random.Random(1)
        self._published = {place: [] for place in self._worker.logs}
        self._moments = []
        self._inputs = []

    def record(self):
        worker = self._worker
        has_change_data = any(table.has_change_data for table in worker.view.tables.values())
        inputs = {SOURCE: read_recording()} if has_change_data else random_records(self._rng, 60)
        events_by_topic, _ = worker.deployment.read_inputs(inputs, PARTITIONS)
        for part in range(PARTS):
            for topic in worker.view.table_topics.values():
                events = events_by_topic[topic]
                for event in events[part * len(events) // PARTS : (part + 1) * len(events) // PARTS]:
                    self._send(topic, crc32(event.key) % PARTITIONS, ProducerRecord(event.key, event.value))
                if part == ERASED_AFTER_PART:
                    self._erase(topic)
            self._run_round()
        # Only these are followed by further input, which needs the stored rows.
        moments = [moment for moment in self._moments if moment["sent_inputs"] < len(self._inputs)]
        while self._run_round():
            pass
        return {
            "sql": self._sql,
            "digests": {view.name: view.digest for view in worker.deployment.catalog.views},
            "schemas": {topic: worker.deployment.schemas[topic] for topic in worker.deployment.plans},
            "inputs": self._inputs,
            "logs": {place: [as_published(*place, record) for record in log] for place, log in worker.logs.items()},
            "published": self._published,
            "rows": worker.rows,
            "moments": [asyncio.run(write_checkpoints(moment)) for moment in choose_moments(moments)],
        }

    def _send(self, topic, partition, record):
        self._inputs.append(as_published(topic, partition, record))
        self._worker.append(self._inputs[-1])

    def _erase(self, topic):
        mark = ErasureMark.of("meter", ["b"])
        for partition in range(PARTITIONS):
            self._send(topic, partition, mark.as_record(self._worker.deployment.plans[topic], partition))

    def _run_round(self):
        """Write marks and read all logs to their end; return whether there was anything to read."""
        worker = self._worker
        worker.write_marks()
        has_work = bool(worker.list_unread_places())
        while places := worker.list_unread_places():
            place = self._rng.choice(places)
            for record in worker.process(place, self._rng.randint(1, 5)):
                self._published[place].append(record)
                worker.append(record)
            self._note_moment()
        return has_work

    def _note_moment(self):
        worker = self._worker
        with patch.object(segments, "MOST_BYTES_IN_MEMORY", 0):
            snapshots = {place: stage.state() for place, stage in worker.stages.items()}
        self._moments.append(
            {
                "snapshots": snapshots,
                "log_ends": {place: len(log) for place, log in worker.logs.items()},
                "published_counts": {place: len(records) for place, records in self._published.items()},
                "sent_inputs": len(self._inputs),
                "rows": dict(worker.rows),
            }
        )


def choose_moments(moments):
    """Yield the moments that add the most kinds of state. Later ones are preferred, because they have more rows."""
    missing = set().union(*(list_contents(moment["snapshots"]) for moment in moments))
    for _ in range(MAX_MOMENTS):
        if not missing:
            return
        best = max(reversed(moments), key=lambda moment: len(missing & list_contents(moment["snapshots"])))
        missing.difference_update(list_contents(best["snapshots"]))
        yield best


def include_half_of_segments(arrays):
    """Small segments are part of a checkpoint, and large ones are uploaded on their own. Record both forms."""
    names = [name for name, array in arrays.items() if isinstance(array, Immutable)]
    for name in names[1::2]:
        arrays[name] = np.frombuffer(arrays[name].read(), np.uint8)


async def write_checkpoints(moment):
    """Return a moment with the records of Kafka's two topics instead of its snapshots."""
    stored = {**moment, "checkpoints": [], "segments": []}

    async def publish_records(topic, records):
        pairs = [(record.key, record.value and bytes(record.value)) for record in records]
        stored["checkpoints" if topic == CHECKPOINT_TOPIC else "segments"] += pairs
        return asyncio.gather()

    publisher = SimpleNamespace(publish_records=publish_records)
    store = CheckpointStore(KafkaSettings(), CHECKPOINT_TOPIC, 1, as_reader(stored["checkpoints"]))
    for place, snapshot in stored.pop("snapshots").items():
        include_half_of_segments(snapshot["components"]["v"]["arrays"])
        await store.write(publisher, StateId(*place, 0), snapshot["components"]["v"]["next_offset"], snapshot)
    return stored


if __name__ == "__main__":
    use_tiny_thresholds(pytest.MonkeyPatch())
    recordings = {name: Recorder(sql).record() for name, sql in DECLARATIONS.items()}
    with (RECORDINGS / f"{sys.argv[1]}.cbor.xz").open("xb") as file:
        file.write(lzma.compress(cbor2.dumps(recordings)))
