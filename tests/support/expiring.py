"""The tables of `support.dataflows` with a retention, and a worker in memory in which their events expire."""

import random
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count

from fluvial.errors import PipelineError
from fluvial.stream_apps.checkpoints.frozen_states import FROZEN_NODES, select_frozen_state
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing.memory import MemoryWorker
from fluvial.testing.view_epochs import PrefixQuery
from support.dataflows import ORDERS, READINGS, START, assert_same_rows, declare, list_node_stores, random_records
from support.epoch_cluster import Cluster
from support.random_views import draw_view

MINUTE_MS = 60_000
START_MS = int(1000 * START.timestamp())
RETENTION_MS = 48 * MINUTE_MS


def declare_expiring(select, earlier=(), retention_ms=RETENTION_MS, on_expiry=None):
    """``on_expiry`` is that of the last view."""
    declaration = declare(select, **dict(earlier))
    *views, last = declaration.views
    tables = (replace(READINGS, retention_ms=retention_ms), ORDERS)
    return replace(declaration, tables=tables, views=(*views, replace(last, on_expiry=on_expiry)))


def draw_accepted_view(seed, depth, grammar_class, retention_ms=RETENTION_MS):
    """Return the first random view of a seed that reads the readings, and is not refused."""
    for attempt in count(1000 * seed):
        select, earlier = draw_view(attempt, depth, grammar_class)
        declaration = declare_expiring(select, earlier, retention_ms)
        try:
            if "readings" in Catalog([declaration]).select_views("v")[0].tables:
                print(earlier, select)
                return declaration
        except PipelineError as error:
            if "beyond the retention" not in error.message:
                raise
    raise AssertionError


class ExpiringCluster(Cluster):
    # It also collects dead letters, and is quicker.
    _process = MemoryWorker._process

    def __init__(self, declaration):
        super().__init__(declaration)
        self.declaration = declaration

    def list_tables(self, name="readings"):
        stages = (stage for (topic, _), stage in self._stages.items() if topic == name)
        return [operator.table for stage in stages for operator in stage.operators_of(TableOperator)]

    def count_stored_rows(self):
        """Return the rows in the nodes and frozen states of view v."""
        operators = (one for stage in self._stages.values() for one in stage.operators_of(ViewOperator))
        return sum(store.count_rows() for one in operators if one.name == "v" for store in list_node_stores(one))

    def run_at(self, minutes):
        self.now_ms = START_MS + minutes * MINUTE_MS
        return self.run()

    def erase(self, column, value, table=None):
        mark = ErasureMark.of(column, [value], ["readings"] if table in (None, "readings") else [])
        for place, stage in self._stages.items():
            if stage.plan.tables and table in (None, place[0]):
                record = mark.as_record(stage.plan, stage.partition)
                self._append(place, record.key, None, record.headers)

    def rebuild(self, kept_steps):
        """Return a cluster whose views begin with the tables and so many frozen states, and what is complete of view v."""
        rebuilt = ExpiringCluster(self.declaration)
        rebuilt.now_ms = self.now_ms
        frozen_times = {}
        for place, stage in self._stages.items():
            for stored in stage.operators_of(TableOperator):
                frozen = {}
                for operator in stage.operators_of(ViewOperator):
                    times = dict(list(operator.summarize().get(FROZEN_NODES, {}).items())[:kept_steps])
                    frozen |= {digest: select_frozen_state(operator.state(), digest) for digest in times}
                    frozen_times |= times
                rebuilt._logs[place] = list(self._logs[place])
                for branch in rebuilt._stages[place].branches:
                    branch.next_offset = stage.next_offset
                    if isinstance(branch.operator, TableOperator):
                        branch.operator.table = stored.table.fork()
                    else:
                        branch.operator.begin_with(stored.table, frozen=frozen)
                rebuilt.restart(place)
        [view] = self.deployment.catalog.select_views("v")
        horizons = {"readings": self.list_tables()[0].history.horizon_ms}
        return rebuilt, Completeness(view, horizons, frozen_times, self.now_ms)

    def check_rows(self, frozen_rows=None, erased_key=b""):
        """Compare view v with SQL over all accepted events, including the expired ones."""
        [view] = self.deployment.catalog.select_views("v")
        rows = [tuple(row.values()) for row in self.run().tables["v"]]
        logs = {
            place: [one for one in log if one.key != erased_key or not one.value] for place, log in self._logs.items()
        }
        with closing(PrefixQuery(view, logs if erased_key else self._logs, self._new_stage)) as query:
            expected = query.compute(query.whole_logs)
        if frozen_rows is not None:
            column = [one.name for one in view.columns].index(frozen_rows.column)
            first = datetime.fromtimestamp(frozen_rows.before_ms / 1000, UTC)
            rows, expected = ([row for row in some if row[column] >= first] for some in (rows, expected))
            assert expected
        assert_same_rows(rows, expected)

    def send_four_hours(self, seed):
        """Send random records, many of them close to the horizon or behind it, with restarts."""
        rng = random.Random(seed)
        records = random_records(rng)
        readings = [
            (row, (row["t"] - START).seconds // 60 + rng.choice([0, 0, 20, 45, 70])) for row in records["readings"]
        ]
        self.now_ms = START_MS - RETENTION_MS
        self.publish_events("readings", [{"meter": "a", "t": self.now_ms}])
        self.run_at(1)  # ends the first import
        self.publish_events("orders", records["orders"][:36])
        for step, minutes in enumerate(range(0, 300, 50)):
            self.now_ms = START_MS + (minutes + 50) * MINUTE_MS
            self.publish_events("readings", [row for row, arrival in readings if minutes <= arrival < minutes + 50])
            self.publish_events("orders", records["orders"][36 + 6 * step :][:6])
            # The new horizon follows events that it drops, in the same epoch.
            self.now_ms = START_MS + (minutes + 51) * MINUTE_MS
            self.read_logs()
            self._mark_views()
            self.read_logs()
            for place in rng.sample(sorted(self._stages), 3):
                self.restart(place)
            self.run()
        assert all(table.history.horizon_ms for table in self.list_tables())
