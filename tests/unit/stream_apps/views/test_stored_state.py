"""Hashes and checkpoints of views, which deployments have stored, and when a stage asks for refreshes.

Running this file with a name stores a further checkpoint. Never replace one of a released version.
"""

import asyncio
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.errors import CheckpointError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.store import CheckpointStore, StoredRecord
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.views.nodes import Access
from fluvial.stream_apps.views.storage import segments
from fluvial.stream_apps.views.storage.changes import measure_rows
from fluvial.stream_apps.views.storage.hashing import hash_rows, positions_of, scopes_of
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from support.dataflows import shared_workspace
from support.stages import Stages

CHECKPOINTS = Path(__file__).parents[3] / "data" / "view_checkpoints"
PLACE = StateId("sales", 0, 0)
SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, pieces BIGINT)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
CREATE MATERIALIZED VIEW typical AS SELECT shop, median(pieces) AS pieces FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW rises AS SELECT shop, sum(rise) AS total, max(rise) AS most
FROM (SELECT shop, pieces - lag(pieces) OVER (PARTITION BY shop ORDER BY event_time) AS rise FROM sales) GROUP BY ALL;
"""
# The hash, the size and, where there is one, the position of each value.
PINNED = {
    "-7::INTEGER": (-7783655361366049209, 8, -1154891829443821569),
    "NULL::BIGINT": (-55956954625641042, 8, 2305843009213693952),
    "2.5::DOUBLE": (3315800242385145107, 8, 1153202979583557632),
    "'nan'::DOUBLE": (5602216372826558673, 8, 2305280059260272640),
    "12.34::DECIMAL(12, 2)": (-416199997504977421, 8, 1155784105119994347),
    "DATE '2024-02-29'": (4925680521035180561, 8, 1709164800000000),
    "TIMESTAMPTZ '2024-02-29 12:00:00.000001'": (-7903559014516937845, 8, 1709208000000001),
    "true": (-2606959012126976886, 8),
    "'größe'": (-2031255624044657015, 15),
    "''": (-7753524830594853065, 8),
    "INTERVAL 3 DAY": (-6196347571525194213, 8),
    "['a', NULL]": (-2861970337740494804, 25),
    "{'a': 1, 'b': 'x'}": (4926756057508311145, 17),
    "MAP {'a': 1}": (39758214690588382, 25),
}


def test_ordered_scopes_never_change():
    rows = shared_workspace().run("SELECT unnest([-7, 8, NULL]) AS id, DATE '2024-02-29' AS day", [], {})
    assert scopes_of(rows, Access(("id",), leading="id")).tolist() == [-7, 8, 0x2F6B7C1D5A3E9481]
    assert scopes_of(rows, Access(("day", "id"), leading="id")).tolist() == [
        -1500176925823541689,
        6238072784654171855,
        -2946496284798172981,
    ]


@pytest.mark.parametrize("value", PINNED)
def test_hashes_sizes_and_positions_never_change(value):
    rows = shared_workspace().run(f"SELECT {value} AS x", [], {})
    positions = positions_of(rows, Access(position="x")) if len(PINNED[value]) == 3 else ()
    assert (*hash_rows(rows, ["x"]), measure_rows(rows), *positions) == PINNED[value]


class Sales:
    """A stage of the table."""

    def __init__(self, sql=SQL):
        stages = Stages(Declaration.from_sql(sql))
        stages.deployment.plans["sales"] = stages.deployment.catalog.original.plans()["sales"]
        self.stage = stages.new("sales")
        self._writer = stages.deployment.writer("sales")

    def send(self, numbers):
        for n in numbers:
            self._process(
                b"a", self._writer.write({"shop": "abc"[n % 3], "event_time": 1000 * n, "pieces": n * n % 17})
            )

    def refresh(self, now=None):
        request = Flush(FlushReason.END_OF_RUN) if now is None else Flush(FlushReason.TIMER, now)
        outputs = [self._process(mark.key, None, mark.headers) for mark in self.stage.flush(request).marks]
        return {changes.view.name: changes.rows.to_pylist() for output in outputs for changes in output.changes}

    def send_history(self):
        self.send(range(0, 30, 2))
        self.refresh()
        self.send([5])

    def _process(self, key, value, headers=()):
        offset = self.stage.live_offset
        return self.stage.process(columns_of("sales", 0, [PlainRecord(offset, 0, key, value, headers)], offset + 1))


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(CHECKPOINTS.glob("*.npz")), ids=lambda path: path.stem)
@pytest.mark.parametrize("sql", [SQL, SQL.replace("(shop V", "(note VARCHAR, shop V")], ids=["same", "further column"])
def test_stored_checkpoint_continues_like_the_uninterrupted_stage(path, sql):
    with np.load(path) as stored:
        records = [StoredRecord(0, offset, key.encode(), stored[key].tobytes()) for offset, key in enumerate(stored)]
    restored = Sales(sql)
    snapshot = CheckpointStore(KafkaSettings(), "", 1, lambda _: iter(records)).load([PLACE])[PLACE]
    assert set(restored.stage.restore(snapshot)) <= {"table:sales"}
    assert restored.stage.state_bytes() > 0
    straight = Sales()
    straight.send_history()
    for sales in (restored, straight):
        sales.send([4, 7, 33])
    changes = straight.refresh()
    assert changes.keys() == {"typical", "rises"}
    assert restored.refresh() == changes


@pytest.mark.slow
def test_expensive_view_is_refreshed_less_often(monkeypatch):
    run = Workspace.run

    def run_slowly(workspace, query, *arguments):
        Workspace.cpu_seconds += 0.5 * ("median" in query)
        return run(workspace, query, *arguments)

    monkeypatch.setattr(Workspace, "cpu_seconds", 0.0)
    monkeypatch.setattr(Workspace, "run", run_slowly)
    sales = Sales()
    refreshed = []
    for second in range(7):
        sales.send([second])
        refreshed += sales.refresh(second)
    assert (refreshed.count("rises"), refreshed.count("typical")) == (7, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [("2.0.1", "2.0.2"), ("2.0.2", "2.0.1"), ("2.0.2", "2.0.3")])
def test_state_is_only_continued_by_its_version_of_duckdb(before, after, monkeypatch):
    monkeypatch.setattr("duckdb.__version__", before)
    snapshot = Sales().stage.state()
    assert Sales().stage.restore(snapshot) == []
    monkeypatch.setattr("duckdb.__version__", after)
    with pytest.raises(CheckpointError, match=f"DuckDB {before}, but {after} is installed.*duckdb=={before}"):
        Sales().stage.restore(snapshot)


def store_checkpoint(name):
    async def publish_records(topic, records):
        values.update({record.key.decode(): np.frombuffer(record.value, np.uint8) for record in records})
        return asyncio.gather()

    segments.MOST_BYTES_IN_MEMORY = 1_300
    values = {}
    sales = Sales()
    sales.send_history()
    store = CheckpointStore(KafkaSettings(), "", 1, lambda _: iter(()))
    publisher = SimpleNamespace(publish_records=publish_records)
    asyncio.run(store.send(publisher, PLACE, sales.stage.next_offset, sales.stage.state()))
    np.savez(CHECKPOINTS / name, **values)


if __name__ == "__main__":
    store_checkpoint(sys.argv[1])
