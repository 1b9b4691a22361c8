"""At an erasure mark, a view becomes what it would be without the id, and its state no longer contains the id."""

import json
from dataclasses import asdict

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.checkpoints.snapshots import Immutable, arrays_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.marks import ERASURE_HEADER, ErasureMark, mark_record
from fluvial.testing.memory import Deployment
from support.memory_workers import MemoryWorker

ERASED = "erased-person"
NOON_MS = 1_711_800_000_000
TABLES = """
CREATE TABLE visits (person VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, page VARCHAR)
WITH (key = 'person', time = 'event_time', identity = 'person, event_time');
CREATE TABLE pages (page VARCHAR PRIMARY KEY, person VARCHAR, removed BOOLEAN NOT NULL) WITH (deleted = 'removed');
"""
PEOPLE = [ERASED, *(f"anyone-{number}" for number in range(30))]
RECORDS = {
    "visits": [{"person": person, "event_time": NOON_MS + n, "page": f"p{n}"} for person in PEOPLE for n in range(4)],
    "pages": [
        {"page": "p1", "person": ERASED, "removed": False},
        {"page": "p2", "person": ERASED, "removed": True},
        *({"page": f"p{n}", "person": "anyone-1", "removed": False} for n in range(3, 40)),
    ],
}


class Worker(MemoryWorker):
    """Continues from its checkpoint after every batch."""

    def mark(self, make_record) -> None:
        for (topic, partition), stage in self._stages.items():
            if stage.plan.upstream is None:
                record: ProducerRecord = make_record(stage.plan, partition)
                self._append((topic, partition), record.key, None, record.headers)

    def list_forks(self) -> set[str]:
        branches = [branch for stage in self._stages.values() for branch in stage.branches]
        return {branch.operator.name for branch in branches if branch.step.source and not branch.operator.shares}

    def checkpoint_bytes(self) -> bytes:
        states = [
            component["arrays"] for place in self._stages for component in self._snapshot(place)["components"].values()
        ]
        return b"".join(
            bytes(part.read()) if isinstance(part, Immutable) else part.tobytes()
            for state in states
            for part in state.values()
        )

    def _snapshot(self, place: tuple[str, int]) -> dict:
        snapshot = self._stages[place].state()
        for component in snapshot["components"].values():
            component["arrays"] = arrays_of(component["arrays"])
        return snapshot

    def _process(self, place: tuple[str, int]) -> None:
        super()._process(place)
        snapshot = self._snapshot(place)
        self._stages[place] = self._new_stage(*place)
        self._stages[place].restore(snapshot)


def start(select: str, without: str = "", *, has_first_plans: bool = False) -> Worker:
    catalog = Catalog([Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v AS {select}")])
    worker = Worker(Deployment(catalog.original if has_first_plans else catalog))
    for table, records in RECORDS.items():
        worker.publish_events(table, [record for record in records if record["person"] != without])
    return worker


@pytest.mark.parametrize(
    "select",
    [
        "SELECT page, pages.person, max(visits.person), count(*) FROM visits LEFT JOIN pages USING (page) GROUP BY ALL",
        "SELECT person, date_trunc('hour', event_time) AS hour, count(page) FROM visits GROUP BY ALL",
        pytest.param("SELECT count(DISTINCT person), max(person) FROM visits", marks=pytest.mark.extended),
        pytest.param(
            "SELECT a.person, page FROM visits a JOIN visits b USING (page) "
            "QUALIFY row_number() OVER (PARTITION BY page ORDER BY a.person DESC) = 1",
            marks=pytest.mark.extended,
        ),
        pytest.param("SELECT max(person), count(*) FROM visits", marks=pytest.mark.slow),
        pytest.param(
            "SELECT person, lag(person) OVER (PARTITION BY page ORDER BY person DESC) FROM visits",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "SELECT person, count(*) FROM pages GROUP BY ALL ORDER BY person DESC LIMIT 1", marks=pytest.mark.slow
        ),
    ],
)
def test_rows_and_checkpoints_lose_the_id(select, monkeypatch):
    # Otherwise, such small stores would be merged anyway.
    monkeypatch.setattr(
        "fluvial.stream_apps.views.storage.store.Store._choose_merge", lambda store, _newest: len(store.runs)
    )
    worker = start(select)
    assert ERASED in str(worker.run().rows)
    assert ERASED.encode() in worker.checkpoint_bytes()

    worker.mark(ErasureMark.of("person", [ERASED]).as_record)

    assert worker.run().rows == start(select, without=ERASED).run().rows
    assert ERASED.encode() not in worker.checkpoint_bytes()


def test_a_column_that_the_view_does_not_read():
    worker = start("SELECT count(*) AS n FROM pages")
    assert worker.run().rows == [{"n": 38}]
    worker.mark(ErasureMark.of("person", [ERASED]).as_record)
    assert worker.run().rows == [{"n": 37}]
    assert ERASED.encode() not in worker.checkpoint_bytes()


def test_a_mark_of_version_0_3_only_concerns_the_views_that_read_its_column():
    mark = ErasureMark.of("person", [ERASED])
    fields = {name: asdict(mark)[name] for name in ("column", "salt", "hashes", "buckets")}
    worker = start(
        "SELECT count(*) AS n FROM pages; CREATE MATERIALIZED VIEW w AS SELECT count(person) AS n FROM pages",
        has_first_plans=True,
    )
    worker.publish_events("pages", [{"page": "own", "person": ERASED, "removed": False}])
    worker.mark(lambda plan, partition: mark_record(plan, partition, ERASURE_HEADER, json.dumps(fields).encode()))
    # This is a new row for the table, but an update for the view that has ignored the mark.
    worker.publish_events("pages", [{"page": "p1", "person": "anyone-1", "removed": False}])
    assert worker.run().tables == {"v": [{"n": 39}], "w": [{"n": 38}]}
    assert worker.list_forks() == {"v"}

    worker.mark(mark.as_record)
    assert worker.run().tables == {"v": [{"n": 38}], "w": [{"n": 38}]}
    assert not worker.list_forks()


def test_only_events_before_the_mark_are_erased():
    worker = start(f"SELECT page FROM visits WHERE person = '{ERASED}'")
    worker.mark(ErasureMark.of("person", [ERASED]).as_record)
    worker.publish_events("visits", [{"person": ERASED, "event_time": NOON_MS, "page": "later"}])
    assert worker.run().rows == [{"page": "later"}]


def test_invalid_marks_and_those_of_other_columns_change_nothing():
    worker = start("SELECT page FROM visits")
    for value in (b"", b"[]", b'{"column": "person", "salt": "x", "hashes": [], "buckets": [1]}'):
        worker.mark(lambda plan, partition, value=value: mark_record(plan, partition, ERASURE_HEADER, value))
    worker.mark(ErasureMark.of("other", [ERASED]).as_record)
    assert len(worker.run().rows) == len(RECORDS["visits"])


@pytest.mark.parametrize(
    "values", [["17", None, "170"], [17, None, -17], [["a", "17"], None, []], [b"17", b"\xff", None]]
)
def test_a_mark_finds_texts_integers_and_items(values):
    assert np.flatnonzero(ErasureMark.of("id", {"17"}).matches(pa.array(values))).tolist() == [0]
