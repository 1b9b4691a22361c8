"""A table gets the rows that only the views of 0.3 still have, and says what it lacks."""

import random
from datetime import UTC, datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.errors import CheckpointError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.snapshots import with_prefix
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE
from fluvial.stream_apps.plan.views.step import describe_options
from fluvial.stream_apps.views.deployment.first_state import TableSources, begin_table
from fluvial.stream_apps.views.storage.changes import ADDED, with_columns, with_sign
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.completeness import find_lacks
from fluvial.stream_apps.views.tables.history import Period
from fluvial.stream_apps.views.tables.stored import match_names
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from support.dataflows import use_tiny_thresholds
from support.view_recordings import deploy

pytestmark = pytest.mark.slow

COLUMNS = "k VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, a INTEGER, b INTEGER, c INTEGER"
EVENTS = f"CREATE TABLE x ({COLUMNS}) WITH (key = 'k', time = 't')"
IDENTIFIED = EVENTS.replace("time =", "identity = 'k, t', time =")
CHANGING = f"CREATE TABLE x ({COLUMNS}, PRIMARY KEY (k))"
NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
END = 90
BATCH = 20


class Partition:
    """A log with many equal keys and times, and a checkpoint of 0.3. Column names are single letters."""

    def __init__(self, sql):
        deployment = deploy(sql)
        [self.plan] = deployment.plans.values()
        [self.step] = self.plan.tables
        self.schema = deployment.schemas[self.plan.topic]
        settings = WorkerSettings()
        self.workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
        self.snapshot = {"declared": {}, "components": {}}
        rng = random.Random(1)
        self.log = [
            {"k": rng.choice("pqr"), "t": NOON + timedelta(seconds=rng.randrange(20)), "a": n, "b": -n, "c": 2 * n}
            for n in range(END)
        ]

    def sources(self, log_start=0):
        rebuilds = StageRebuilds(self.plan, 0, DeploymentRecord(), first_offsets={"table:x": {"x": [log_start]}})
        return TableSources(self.step, 0, self.workspace, rebuilds, log_start, lambda: self.snapshot, lambda: (1,))

    def apply(self, table, begin, end):
        return table.apply(pa.Table.from_pylist(self.log[begin:end], table.schema), np.arange(begin, end))

    def add_copy(self, columns, begin=0, end=END, convert=lambda events: events):
        table = self.sources().open_table()
        batches = [self.apply(table, first, min(first + BATCH, end)) for first in range(begin, end, BATCH)]
        if table.declared.primary_key:
            parts = [rows.select([*KEY_COLUMNS, *columns, "__deleted"]) for rows in table.store.scan()]
        else:
            parts = [add_keys(convert(events.select([ID, *columns]))) for events in batches]
        store = Store(self.workspace, parts[0].schema, is_by_time=True)
        for rows in parts:
            store.write(rows)
        view = f"v{len(self.snapshot['declared'])}"
        types = {f"input x.{name}": table.history.types[name] for name in columns}
        self.snapshot["declared"][view] = {SELECT_OF + view: "", **types, **describe_options(table.declared)}
        arrays = with_prefix("input", store.state())
        self.snapshot["components"][view] = {"next_offset": end, "records": end - begin, "arrays": arrays}

    def migrate(self, log_start=END):
        state = begin_table(self.sources(log_start))
        assert state["next_offset"] >= log_start
        table = self.sources().open_table()
        table.restore(state["arrays"])
        if state["next_offset"] < END:
            self.apply(table, state["next_offset"], END)
        return table

    def read_whole_log(self, columns):
        table = self.sources().open_table()
        self.apply(table, 0, END)
        return list_rows(table, columns)

    def find_lacks(self, table):
        return find_lacks(self.step.table, self.schema, [table.history], StaticSchemas({1: self.schema}))


def pack(events):
    lists = [name for name in events.schema.names if name not in (ID, "k")]
    packs = events.group_by("k", use_threads=False).aggregate([(ID, "min"), *((name, "list") for name in lists)])
    columns = {name: packs[f"{name}_list"].cast(pa.large_list(events[name].type)) for name in lists}
    return pa.table({ID: packs[f"{ID}_min"], "k": packs["k"], **columns})


def add_keys(rows):
    return with_sign(with_columns(rows, {SCOPE: hash_rows(rows, "k"), POSITION: np.zeros(len(rows), np.int64)}), ADDED)


def list_rows(table, columns):
    return sorted(
        (tuple(row.values()) for rows in table.scan() for row in rows.select(list(columns)).to_pylist()), key=str
    )


@pytest.fixture(autouse=True)
def _small_segments(monkeypatch):
    use_tiny_thresholds(monkeypatch)


@pytest.mark.parametrize("sql", [EVENTS, IDENTIFIED])
def test_packs_get_the_ids_of_another_copy(sql):
    partition = Partition(sql)
    partition.add_copy("kta", convert=pack)
    partition.add_copy("ktb")
    partition.add_copy("ktc")
    table = partition.migrate()
    assert list_rows(table, [ID, *"ktabc"]) == partition.read_whole_log([ID, *"ktabc"])
    assert partition.find_lacks(table).describe() == []


@pytest.mark.parametrize("sql", [EVENTS, IDENTIFIED])
def test_packs_that_span_the_start_of_the_log_count_once(sql):
    partition = Partition(sql)
    partition.add_copy("kta", convert=pack)
    partition.add_copy("ktb", convert=pack)
    table = partition.migrate(log_start=BATCH + 7)
    assert list_rows(table, "ktab") == partition.read_whole_log("ktab")
    assert list(partition.find_lacks(table).complete_after) == ["c"]


def test_the_log_adds_the_columns_that_no_view_has_read():
    partition = Partition(EVENTS)
    for number, event in enumerate(partition.log):
        event["t"] = NOON + timedelta(seconds=number)
    partition.add_copy("kta")
    partition.add_copy("kb", begin=10)
    table = partition.migrate(log_start=30)
    assert set(list_rows(table, "abc")) == {
        (n, -n if n >= 10 else None, 2 * n if n >= 30 else None) for n in range(END)
    }
    assert partition.find_lacks(table).describe() == [
        "older values of x.b, which is complete after 2024-03-30T12:00:09Z",
        "older values of x.c, which is complete after 2024-03-30T12:00:29Z",
    ]


def test_packs_of_other_records_are_not_matched():
    partition = Partition(EVENTS)
    partition.add_copy("kta")
    partition.add_copy("ktb", begin=10, convert=pack)
    assert set(list_rows(partition.migrate(), "b")) == {(None,)}


def test_changing_rows_are_only_combined_at_the_same_offset():
    partition = Partition(CHANGING)
    partition.add_copy("ka")
    partition.add_copy("kb")
    partition.add_copy("kc", end=50)
    table = partition.migrate()
    assert list_rows(table, "kabc") == [(*row, None) for row in partition.read_whole_log("kab")]
    assert list(partition.find_lacks(table).complete_after) == ["t", "c"]


def test_a_late_start_is_recorded():
    partition = Partition(EVENTS)
    assert partition.migrate(log_start=30).history.missing_records == 30
    partition.add_copy("kta", begin=10)
    assert partition.migrate(log_start=30).history.missing_records == 10


def test_a_column_that_no_writer_had_is_complete():
    partition = Partition(EVENTS)
    partition.add_copy("kta")
    wider = Partition(EVENTS.replace("c INTEGER", "c INTEGER, d INTEGER"))
    lacks = find_lacks(
        wider.step.table, wider.schema, [partition.migrate().history], StaticSchemas({1: partition.schema})
    )
    assert list(lacks.complete_after) == ["b", "c"]


@pytest.mark.parametrize(
    ("narrow", "wide", "value", "widened"),
    [
        ("INTEGER", "BIGINT", 7, 7),
        ("BIGINT[]", "DOUBLE[]", [2**60 + 1], [2.0**60]),
        ("STRUCT(p INTEGER)", "STRUCT(o DATE, p DOUBLE)", {"p": 1}, {"o": None, "p": 1.0}),
    ],
)
def test_types_can_be_widened_but_not_narrowed(narrow, wide, value, widened):
    old, new = (Partition(EVENTS.replace("a INTEGER", f"a {name}")).sources().open_table() for name in (narrow, wide))
    old.history = old.history.with_records(Period(tuple("abckt")))
    old.apply(match_names(pa.table({"k": ["p"], "t": [NOON], "a": [value]}), old.schema), np.arange(1))
    new.restore(old.state())
    assert list_rows(new, "a") == [(widened,)]
    with pytest.raises(CheckpointError, match=r"column x\.a is stored as .*, but declared as"):
        old.restore(new.state())
