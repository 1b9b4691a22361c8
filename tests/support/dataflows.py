"""Two tables with random records, DuckDB's rows for their views, and a driver that runs nodes one refresh at a time.

That driver is for tests of what a single refresh reads, stores or leaves. Whether queries equal SQL is tested with `view_runs`.
"""

from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cache
from zlib import crc32

import numpy as np
import pyarrow as pa

from fluvial import Declaration
from fluvial.operations.audit.views.reference import ViewReference, compare_rows, list_rows
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.plan.upgrade.released_planner import ReleasedPlanner
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.function_registry import install_functions
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, SIGN, ViewScan
from fluvial.stream_apps.plan.views.outline import PlanRequest
from fluvial.stream_apps.plan.views.planned import OtherPlans
from fluvial.stream_apps.plan.views.planner import plan_view
from fluvial.stream_apps.views.dataflow.dataflow import (
    Dataflow,
    RefreshRequest,
    name_results,
    serialize_for_scan,
)
from fluvial.stream_apps.views.dataflow.inbox import TABLE
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.messages.shuffle import partition_changes
from fluvial.stream_apps.views.runtime.table_updates import erase_rows, open_table
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace, carrier_type

PARTITIONS = 2
START = datetime(2026, 3, 28, 22, tzinfo=UTC)
INSTANT = "TIMESTAMP WITH TIME ZONE"
READINGS = SqlTable(
    "readings",
    "readings",
    (
        SqlColumn("meter", "VARCHAR", is_nullable=False),
        SqlColumn("t", INSTANT, is_nullable=False),
        SqlColumn("site", "VARCHAR"),
        SqlColumn("power", "DOUBLE"),
        SqlColumn("n", "INTEGER"),
        SqlColumn("tags", "VARCHAR[]"),
    ),
    key="meter",
    time="t",
    identity=("meter", "t"),
)
ORDERS = SqlTable(
    "orders",
    "orders",
    (
        SqlColumn("id", "BIGINT", is_nullable=False),
        SqlColumn("version", "BIGINT", is_nullable=False),
        SqlColumn("gone", "BOOLEAN"),
        SqlColumn("meter", "VARCHAR"),
        SqlColumn("placed", INSTANT),
        SqlColumn("amount", "DECIMAL(12,2)"),
        SqlColumn("weight", "DOUBLE"),
    ),
    key="id",
    primary_key=("id",),
    version=("version",),
    deleted="gone",
)
TABLES = {table.name: table for table in (READINGS, ORDERS)}


# With these, some dozen rows take the paths of millions. The recordings of releases depend on the values.
TINY_THRESHOLDS = {
    "dataflow.dataflow.PASSES_PER_REFRESH": 2,
    "nodes.joining.COALESCED_BATCHES": 2,
    "nodes.reach.MANY_CHANGES": 3,
    "nodes.backlog_sorting.MANY_SCOPES": 2,
    "nodes.backlog_sorting.MAX_SORTED_BYTES": 40 << 20,  # a row counts as its share of a portion
    "nodes.top_n.MIN_SAVING": 1,
    "nodes.top_n.SPARE_ROWS": 1,
    "runtime.schedule.REFRESH_BYTES": 800,
    "runtime.table_updates.SHARED_ROWS": 3,
    "storage.portions.ROWS_PER_REFRESH": 15,
    "storage.portions.MAX_DIRTY_REGIONS": 10,
    "storage.store.MERGE_STEP_BYTES": 2_000,
    "tables.events.SEALED_BYTES": 1_000,
    "tables.fold_input.WAITING_BYTES": 800,
    "nodes.recomputing.READS_PER_CHANGE": 1,
    "storage.segments.MOST_BYTES_IN_MEMORY": 1_500,
    "messages.shuffle.PIECE_BYTES": 900,
    "messages.shuffle.ROWS_PER_STREAM": 16,
    "storage.store.SEGMENT_BYTES": 1_000,
    "storage.store.SMALL_ROWS": 4,
    "storage.store.SEALED_ROWS": 12,
}


def use_tiny_thresholds(monkeypatch):
    for name, value in TINY_THRESHOLDS.items():
        monkeypatch.setattr(f"fluvial.stream_apps.views.{name}", value)


@cache
def shared_workspace():
    return Workspace(None, 1 << 30, 1 << 30)


_open_shared_database = cache(open_database)


def reference_database():
    """Return one database for all tests, which knows the Python functions that have been declared so far."""
    return install_functions(_open_shared_database(1 << 30))


def plan(select, **earlier):
    return plan_declared(*(View(*item) for item in (earlier | {"v": select}).items()))


def plan_declared(*views):
    """Return the plan of the last of some views, without the checks and the rewriting of a catalog."""
    plans = []
    released_planners = []
    for number, view in enumerate(views):
        request = PlanRequest(view, list(TABLES.values()), views[:number], f"fluvial.{view.name}")
        plans.append(plan_view(request, plans))
        released_planners.append(ReleasedPlanner(request, list(released_planners)))
    return replace(plans[-1], other_plans=OtherPlans(list_released=released_planners[-1].list_deployable_plans))


def declare(select, **earlier):
    views = tuple(View(*item) for item in (earlier | {"v": select}).items())
    return Declaration((), tables=tuple(TABLES.values()), views=views)


def random_records(rng, count=60):
    """Return the shuffled and partly repeated records of both tables. No two readings, and no two orders, share a time."""

    def maybe(value):
        return None if rng.random() < 0.15 else value

    readings = [
        {
            "meter": rng.choice("abd"),
            "t": START + timedelta(minutes=minute),
            "site": maybe(rng.choice(["north", "south", ""])),
            "power": maybe(rng.randrange(-20, 40) / 4),
            "n": maybe(rng.randrange(8)),
            "tags": maybe(rng.choices("xyz", k=rng.randrange(3))),
        }
        for minute in rng.sample(range(4 * count), count)
    ]
    orders = [
        {
            "id": rng.randrange(count // 3),
            "version": version,
            "gone": maybe(rng.random() < 0.3),
            "meter": maybe(rng.choice("abe")),
            "placed": maybe(START + timedelta(minutes=minute)),
            "amount": maybe(Decimal(rng.randrange(-3, 9)) / 4),
            "weight": maybe(rng.choice([0.1, 2.5, 7.0, 1e20])),
        }
        for version, minute in enumerate(rng.sample(range(4 * count), count))
    ]
    return {
        name: rng.sample(rows + rows[: count // 5], count + count // 5)
        for name, rows in (("readings", readings), ("orders", orders))
    }


def admit(flow, channel, stream):
    flow.inbox.admit(channel, Segment(shared_workspace(), stream, is_brief=True))


def erase(flow, table, mark):
    if len(removals := erase_rows(table, mark)):
        admit(flow, TABLE, serialize_rows(flow.inbox.projection.project_erasure(removals, table)))
    flow.purge(TABLE)


def list_node_stores(operator):
    return [store for runner in operator.runners for own in runner.dataflow.list_stores().values() for store in own]


def find_stateful_runners(flow):
    return {number: runner.unwrap() for number, runner in flow.runners.items() if runner.stores}


class Partitions:
    """All partitions of one view. Each of its scans of another view gets a copy of that."""

    def __init__(self, view):
        self.view = view
        self.rows = {}
        self.failures = []
        self.open_channels = set()
        self._offset = 0
        self._scanned = {
            number: Partitions(node.view) for number, node in enumerate(view.nodes) if isinstance(node, ViewScan)
        }
        places = [(place, partition) for place in view.topics for partition in range(PARTITIONS)]
        self._tables = {
            (name, partition): open_table(view.tables[name], shared_workspace(), partition)
            for name, partition in places
            if name != SHUFFLE
        }
        self.flows = {place: self._new_flow(place) for place in places}

    def _new_flow(self, place):
        return Dataflow(self.view, *place, shared_workspace(), self._tables.get(place))

    def erase(self, column, value):
        for scanned in self._scanned.values():
            scanned.erase(column, value)
        for place, table in self._tables.items():
            if column in table.schema.names:
                erase(self.flows[place], table, ErasureMark.of(column, [value]))

    def send(self, name, records):
        for scanned in self._scanned.values():
            scanned.send(name, records)
        for partition in range(PARTITIONS) if name in self.view.tables else ():
            key = self.view.tables[name].key
            own = [record for record in records if crc32(str(record[key]).encode()) % PARTITIONS == partition]
            table = self._tables[name, partition]
            changes = table.apply(pa.Table.from_pylist(own, table.schema), self._offset + np.arange(len(own)))
            self._offset += len(own)
            self.flows[name, partition].inbox.receive_rows(changes)

    def begin_with_tables(self):
        """Replace the view by a new one, which gets the stored rows."""
        for scanned in self._scanned.values():
            scanned.begin_with_tables()
        self.rows = {}
        self.flows = {place: self._new_flow(place) for place in self.flows}
        for place, table in self._tables.items():
            self.flows[place].inbox.begin_with(table)

    def restart(self):
        for place, flow in self.flows.items():
            self.flows[place] = self._new_flow(place)
            self.flows[place].restore(flow.state())

    @property
    def is_dirty(self):
        return any(one.is_dirty for one in (*self.flows.values(), *self._scanned.values()))

    def settle(self):
        while self.is_dirty:
            self.refresh(is_backlog=False)

    def refresh(self, *, is_backlog):
        """Return the changes of the view, by place and partition."""
        for number, scanned in self._scanned.items():
            for place, changes in scanned.refresh(is_backlog=is_backlog).items():
                admit(self.flows[place], number, serialize_for_scan(self.view.nodes[number], changes))
        published = {}
        for place, flow in self.flows.items():
            refreshed = flow.refresh(RefreshRequest(is_backlog, self.open_channels, self._tables.get(place)))
            if refreshed.last_changes is not None:
                published[place] = refreshed.last_changes
            self.failures += refreshed.failures
            for number, changes in refreshed.exchanged.items():
                for partition, message in partition_changes(self.view.nodes[number], changes, PARTITIONS):
                    admit(self.flows[SHUFFLE, partition], number, message.stream)
            for change in name_results(self.view, refreshed.last_changes).to_pylist() if refreshed.last_changes else ():
                row_id = change.pop(ID)
                is_added = change.pop(SIGN) > 0
                row = tuple(change.values())
                if is_added:
                    assert row_id not in self.rows
                    assert all(column.is_nullable or change[column.name] is not None for column in self.view.columns)
                    self.rows[row_id] = row
                else:
                    assert_same_rows([self.rows.pop(row_id)], [row])
        return published


@contextmanager
def open_reference(views, records):
    tables = {name: table for view in views for name, table in view.tables.items()}
    declared = {one.name: one for view in views for one in (*view.upstream, view.declared)}
    with reference_database().cursor() as cursor:
        reference = ViewReference(cursor, tables.values(), declared.values())
        for name, table in tables.items():
            types = {column.name: column.type for column in table.columns}
            reference.add_records(
                name, pa.Table.from_pylist(records[name], shared_workspace().schema_of(list(types), types))
            )
        yield reference


def compute_rows(reference, view):
    texts = [column.name for column in view.columns if carrier_type(column.type) != column.type]
    return list_rows(reference.compute(view.name, texts))


def rows_by_sql(view, records):
    with open_reference([view], records) as reference:
        return compute_rows(reference, view)


def assert_same_rows(actual, expected):
    difference = compare_rows(expected, actual)
    assert not difference, str(difference)


def run_view(view, records):
    """Send records in ever smaller batches, with restarts."""
    partitions = Partitions(view)
    for begin, end in ((0, 45), (45, 62), (62, 68), (68, 72)):
        for name, rows in records.items():
            partitions.send(name, rows[begin:end])
        partitions.refresh(is_backlog=begin == 45)
        partitions.restart()
    partitions.settle()
    return partitions
