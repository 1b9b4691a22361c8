"""Runs views together in the stages of a worker, with epochs and shared parts, and compares them with SQL.

check_views(plan_catalog({"sites": "SELECT DISTINCT site FROM readings"}), seed=1)
"""

import random
import re
from collections import defaultdict
from contextlib import contextmanager
from unittest import mock

import pytest

from fluvial import Declaration
from fluvial.base.results.rows import fields_to_cells
from fluvial.base.transport.messages import columns_of
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.readable import can_read_output
from fluvial.stream_apps.plan.views.rounded_columns import find_rounded_columns, has_doubles
from fluvial.stream_apps.views.messages.result_records import changes_to_records
from fluvial.stream_apps.views.runtime import schedule
from fluvial.testing.memory import Deployment
from support.dataflows import PARTITIONS, TABLES, assert_same_rows, compute_rows, open_reference, random_records
from support.memory_workers import MemoryWorker
from support.read_outputs import OutputReader

BROKER_TIME_MS = 1_900_000_000_000
# A few records.
BACKLOG_REFRESH_BYTES = 350


def plan_catalog(selects):
    """Return the catalog of some queries by name."""
    views = tuple(View(name, select) for name, select in selects.items())
    return Catalog([Declaration((), tables=tuple(TABLES.values()), views=views)])


@contextmanager
def naming(view):
    """Add the view to any error."""
    try:
        yield
    except Exception as error:
        definitions = "".join(f"\n{one.name}: {one.select}" for one in (*view.upstream, view.declared))
        error.add_note(f"in view {view.name}, with plan {view.digest}:{definitions}")
        raise


class ViewRun(MemoryWorker):
    """Checks each published change. ``rows`` is by view and id, and ``failures`` has the fields of dead letters.

    ``table_keys`` has the primary keys in the table of each view with an `id_key`.
    """

    def __init__(self, catalog, partitions=PARTITIONS):
        super().__init__(Deployment(catalog), partitions=partitions)
        self.now_ms = BROKER_TIME_MS
        self.rows = defaultdict(dict)
        self.failures = []
        self.table_keys = defaultdict(set)
        self._writers = defaultdict(dict)

    def _new_stage(self, topic, partition):
        stage = super()._new_stage(topic, partition)
        for operator in (branch.operator for branch in stage.branches if branch.step.can_be_isolated):
            for runner in operator.runners:
                runner._compute = naming(runner.view)(runner._compute)
            operator.restore = naming(operator.view)(operator.restore)
        return stage

    def _append(self, *record):
        self.now_ms += 1
        super()._append(*record)

    def _process(self, place):
        stage = self._stages[place]
        log = self._logs[place]
        process = stage.catch_up if stage.is_catching_up else stage.process
        output = process(columns_of(*place, log[stage.next_offset :], len(log)))
        self.failures += [letter.fields for letter in (*output.dead, *output.failures)]
        for changes in output.changes:
            with naming(changes.view):
                self._apply(changes.view, changes.rows)
                self._write_keyed_rows(changes)
        self._append_output(stage, output)

    def _apply(self, view, changes):
        rows = self.rows[view.name]
        assert not [column for column in view.columns if changes[column.name].null_count and not column.is_nullable]
        for change in changes.to_pylist():
            row_id = change.pop(ID)
            is_added = change.pop(SIGN) > 0
            row = tuple(change.values())
            if is_added:
                assert row_id not in rows
                rows[row_id] = row
            elif (removed := rows.pop(row_id)) != row:  # as with NaN
                assert_same_rows([removed], [row])

    def _write_keyed_rows(self, changes):
        """Ids that follow from a key must give a table as many rows as the view has, at every moment."""
        view = changes.view
        if view.id_key is None:
            return
        records, is_deletion = changes_to_records(changes)
        key_names = [*view.layout.partition_key, *view.layout.clustering]
        keys = map(repr, fields_to_cells(view.layout, records.columns).select(key_names).to_pylist())
        is_deleted_by_key = dict(zip(keys, is_deletion, strict=True))
        assert len(is_deleted_by_key) == len(is_deletion), "two records of one row have the same version"
        writers = self._writers[view.name]
        for key, is_deleted in is_deleted_by_key.items():
            assert writers.setdefault(key, changes.partition) == changes.partition
            (self.table_keys[view.name].discard if is_deleted else self.table_keys[view.name].add)(key)
        assert len(self.table_keys[view.name]) == len(self.rows[view.name])

    def read_once(self, places):
        """Let some partitions read their new records."""
        for place in places:
            if len(self._logs[place]) > self._stages[place].next_offset:
                self._process(place)

    def restart(self):
        for place, stage in self._stages.items():
            self._stages[place] = self._new_stage(*place)
            self._stages[place].restore(stage.state())

    def publish(self, records, begin, end):
        for name, rows in records.items():
            self.publish_events(name, rows[begin:end])

    def feed(self, records):
        """Publish the records in ever smaller epochs."""
        tables = [place for place, stage in self._stages.items() if stage.plan.tables]
        shuffles = [place for place in self._stages if place not in tables]
        self.publish(records, 0, 45)
        self.catch_up()

        # A backlog. At the restart, nodes may have work left, and later exchanges have not got their rows.
        self.publish(records, 45, 67)
        with mock.patch.object(schedule, "REFRESH_BYTES", BACKLOG_REFRESH_BYTES):
            self.read_once(tables)
        self._mark_views()
        self.read_once([*tables, *shuffles])
        self.restart()
        self.catch_up()

        # At this restart, only the first partition of each table has ended the epoch.
        self.publish(records, 67, None)
        self.read_once(tables)
        self._mark_views()
        self.read_once([*tables[:: self._partitions], *shuffles])
        self.restart()
        self.catch_up()


def run_views(catalog, records, views=None, partitions=PARTITIONS):
    """Return the rows of some views of a catalog, by name. The views that they scan run too, and so are shared."""
    parts = {part.name for view in views or catalog.views for part in view.parts}
    run = ViewRun(catalog._with_views(tuple(view for view in catalog.views if view.name in parts)), partitions)
    with OutputReader().watch() as reader:
        run.feed(records)
    assert not run.failures, run.failures[0]
    for view in filter(can_read_output, views or catalog.views):
        with naming(view):
            reader.check(view, run.rows[view.name])
    return {name: list(run.rows[name].values()) for name in parts}


def check_views(catalog, seed, views=None, originals=()):
    """Compare some views, by default all, with SQL.

    Those among ``originals`` run with their first plans too, and those with local exchanges in a single task.
    """
    records = random_records(random.Random(seed))
    views = views or catalog.views
    with open_reference(views, records) as reference:
        expected = {}
        for view in views:
            with naming(view):
                expected[view.name] = compute_rows(reference, view)
    local_views = [view for view in views if any(exchange.can_be_local for exchange in view.exchanges.values())]
    runs = [
        (catalog, views, PARTITIONS),
        (catalog.original, [as_first_plan(view) for view in originals], PARTITIONS),
        (catalog, local_views, 1),
    ]
    for plans, checked, partitions in runs:
        rows = run_views(plans, records, checked, partitions) if checked else {}
        for view in checked:
            with naming(view):
                assert_same_rows(pin_exact_doubles(view, rows[view.name]), pin_exact_doubles(view, expected[view.name]))


def pin_exact_doubles(view, rows):
    """Turn the doubles into texts for which `compare` and `audit` have no tolerance. The sign of a zero is open."""
    rounded_names = find_rounded_columns(view)
    are_exact = [has_doubles(column.type) and column.name not in rounded_names for column in view.columns]
    return [
        [
            re.sub(r"-(0\.0\b)", r"\1", str(value)) if is_exact else value
            for value, is_exact in zip(row, are_exact, strict=True)
        ]
        for row in rows
    ]


def split_groups(default, extended, size, trials=()):
    """Return parameters with the cases that run together: one group for `make test`, and groups of a size for the rest."""
    groups = [(default, pytest.mark.slow)] if default else []
    for cases, mark in ((extended, pytest.mark.extended), (trials, pytest.mark.trial)):
        groups += [(cases[first : first + size], mark) for first in range(0, len(cases), size)]
    return [pytest.param(cases, marks=mark, id=f"{cases[0]}-{cases[-1]}") for cases, mark in groups]
