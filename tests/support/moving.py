"""Stages in memory that can be resized, with the rows that Cassandra would have."""

import random
from collections import defaultdict
from itertools import pairwise

import pyarrow as pa

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.division import Division
from fluvial.base.results.layout import PARTITION
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.operations.apply.moving.mover import StateMover
from fluvial.operations.apply.moving.settling import Settler
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark, describe_types
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.testing.memory import Deployment
from support.dataflows import assert_same_rows, compute_rows, open_reference
from support.view_runs import BROKER_TIME_MS, naming

VERSIONS_PER_DIVISION = 1_000_000


def open_factory(deployment, partitions, division):
    plans = deployment.plans
    decoders = {topic: deployment.decoder(topic) for topic in plans}
    record = DeploymentRecord(0, division=division)
    return StageFactory(WorkerSettings(), plans, decoders, dict.fromkeys(plans, partitions), record)


def restore_stages(factory, snapshots):
    stages = {place: factory.new_stage(*place) for place in snapshots}
    for place, snapshot in snapshots.items():
        components = {name: one | {"arrays": arrays_of(one["arrays"])} for name, one in snapshot["components"].items()}
        assert not stages[place].restore(snapshot | {"components": components})
    return stages


class Resizable:
    """Runs all views of a catalog. ``rows`` is by view, logical partition and id; ``records`` has what SQL must see, by table."""

    def __init__(self, catalog, partitions, seed=0, other_partitions=()):
        """``other_partitions`` has the counts of some topics."""
        self.catalog = catalog
        self.division = Division()
        self.deployment = Deployment(catalog)
        self.factory = open_factory(self.deployment, partitions, self.division)
        self.factory.partitions.update(other_partitions)
        self.now_ms = BROKER_TIME_MS
        self.rows = defaultdict(dict)
        self.records = {name: [] for name in catalog.tables}
        self.alerts = []
        self.failures = []
        self.changed_rows = 0
        self.choose_partitions = partition_for
        self.mover = None
        self._rng = random.Random(seed)
        self._versions = {}
        self._origin_offsets = dict.fromkeys(catalog.tables, 0)
        places = [(topic, number) for topic, count in self.factory.partitions.items() for number in range(count)]
        self.run_stages({place: self.factory.new_stage(*place) for place in places})

    def run_stages(self, stages):
        self.stages = stages
        self.settler = Settler(stages, self.deployment.writers, self._observe)

    def list_operators(self, kind):
        return [operator for stage in self.stages.values() for operator in stage.operators_of(kind)]

    def list_table_stages(self, name):
        topic = self.deployment.catalog.tables[name].task_topic
        return [stage for stage in self.stages.values() if stage.plan.topic == topic]

    def _observe(self, stage, output):
        # Some generators repeat an identity with other values. Their oracles keep the first event, as the table does.
        assert [letter.fields for letter in output.dead if letter.fields["error_type"] != "Conflict"] == []
        self.failures += output.failures
        for columns in output.alerts:
            self.alerts += zip(columns["key"].tolist(), columns["state"].tolist(), strict=True)
        for changes in output.changes:
            with naming(changes.view):
                self._apply(changes)
        if self.mover is not None and self._rng.random() < 0.3:
            self._checkpoints[stage.plan.topic, stage.partition] = stage.state()

    def _apply(self, changes):
        name = changes.view.name
        rows = self.rows[name]
        version = self.division.version_base + changes.offset
        self.changed_rows += len(changes.rows)
        for change in sorted(changes.rows.to_pylist(), key=lambda change: change[SIGN]):
            key = (change.pop(PARTITION, 0 if self.division.is_routed else changes.partition), change.pop(ID))
            assert self._versions.get((name, key), 0) <= version
            self._versions[name, key] = version
            row = tuple(change[column.name] for column in changes.view.columns)
            if change[SIGN] > 0:
                assert key not in rows
                rows[key] = row
            elif (removed := rows.pop(key)) != row:  # as with NaN
                assert_same_rows([removed], [row])

    # --- input

    def send(self, name, rows):
        self.records[name] += rows
        events = self.deployment.encode_events(self.catalog.tables[name].topic, rows) if rows else []
        self.send_records(name, [ProducerRecord(event.key, event.value) for event in events])

    def send_records(self, name, records):
        self.now_ms += 10
        table = self.deployment.catalog.tables[name]
        if self.division.is_routed:
            first = self._origin_offsets[name]
            end = self._origin_offsets[name] = first + len(records)
            log = [
                PlainRecord(offset, self.now_ms, one.key, one.value, ()) for offset, one in enumerate(records, first)
            ]
            packer = Packer(table, self.deployment.schemas[table.topic], self.deployment._registered, [first])
            records = packer.pack([columns_of(table.topic, 0, log, end)])
            partitions = [pack.partition for pack in records]
        else:
            keys = spans_from_strings([record.key for record in records])
            partitions = self.choose_partitions(keys, self.factory.partitions[table.topic])
        for partition in sorted(set(map(int, partitions))):
            own = [record for record, number in zip(records, partitions, strict=True) if number == partition]
            self.settler.append(table.task_topic, partition, own, self.now_ms)

    def send_mark(self, stage, mark):
        self.settler.append(
            stage.plan.topic, stage.partition, [mark.as_record(stage.plan, stage.partition)], self.now_ms
        )

    def expire(self, name, horizon_ms):
        for stage in self.list_table_stages(name):
            self.settler.expire(stage.plan.topic, stage.partition, horizon_ms)

    def erase(self, name, column, value):
        """No expired event and no replaced version may have the value."""
        self.records[name] = [row for row in self.records[name] if row.get(column) != value]
        mark = ErasureMark.of(column, [value], [name] if self.catalog.tables[name].retention_ms else [])
        for stage in self.list_table_stages(name):
            self.send_mark(stage, mark)

    def delete(self, name, column, value):
        """Like `erase`, with the marks of a DELETE that names events by their values."""
        self.records[name] = [row for row in self.records[name] if row.get(column) != value]
        table = self.catalog.tables[name]
        fingerprints = fingerprint_rows(pa.table({column: [value]}), [column])
        types = {column: describe_types(table)[column]}
        mark = DeletionMark("statement", fingerprints, types, 1 << 46, tuple(table.identity_columns), {}, 0, 0)
        for stage in self.list_table_stages(name):
            self.send_mark(stage, mark)

    # --- resizes

    def begin_resize(self, tasks, rebuildable_tables=()):
        """From now on, the stages write checkpoints at random moments."""
        number = self.division.number + 1
        division = Division(number, tasks, number * VERSIONS_PER_DIVISION)
        self._next_deployment = Deployment(self.catalog.with_division(division))
        self.mover = StateMover(open_factory(self._next_deployment, tasks, division), rebuildable_tables)
        self._checkpoints = {place: stage.state() for place, stage in self.stages.items()}

    def prepare(self):
        for draft in self.mover.prepare(restore_stages(self.factory, self._checkpoints)).values():
            draft.state()

    def finish_resize(self):
        mover = self.mover
        self.mover = None
        self.settler.drain()
        stages = mover.move(self.stages, {name: [offset] for name, offset in self._origin_offsets.items()})
        self.deployment = self._next_deployment
        self.factory = mover.factory
        self.division = self.factory.deployment.division
        self.run_stages(restore_stages(self.factory, {place: stage.state() for place, stage in stages.items()}))

    def resize(self, tasks, rebuildable_tables=()):
        self.begin_resize(tasks, rebuildable_tables)
        self.finish_resize()

    # --- checks

    def check(self):
        """Compare all views with SQL."""
        self.settler.drain()
        assert not self.failures, self.failures[0].fields
        self._check_order_of_events()
        clocks = [one.progress.finished_epoch for one in self.list_operators(ViewOperator) if one.view.has_clock]
        with open_reference(self.catalog.views, self.records) as reference:
            reference.set_clock(time_of(max(clocks, default=0)))
            for view in self.catalog.views:
                with naming(view):
                    assert_same_rows(list(self.rows[view.name].values()), compute_rows(reference, view))

    def _check_order_of_events(self):
        for table in (operator.table for operator in self.list_operators(TableOperator)):
            if not table.declared.primary_key:
                ids = [row_id for events in table.scan() for row_id in events[ID].to_pylist()]
                assert all(earlier < later for earlier, later in pairwise(ids))
                assert {store.count_rows() for store in table.stores.values()} == {len(ids)}
