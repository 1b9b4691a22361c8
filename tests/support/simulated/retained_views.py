"""Simulated operations on random views whose events have expired.

Before each operation, two days pass, events expire, and Kafka deletes the processed records. During and after it, further events
and changes arrive. Then every view must equal plain DuckDB over all records that were ever sent.
"""

import asyncio
import random
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial

import duckdb
import pyarrow as pa

from fluvial.base.transport.deployment import read_deployment
from fluvial.cli import change, consent, storage
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.deployment.stores import watch
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.stream_apps.plan.views.database import WINDOW_MACROS
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.storage import segments
from fluvial.testing.cassandra import ReplicaConditions
from fluvial.testing.kafka import NetworkConditions
from fluvial.testing.memory import Deployment
from support.retained_views import (
    ADDED_AGGREGATE,
    CHANGING_TABLES,
    RETENTION,
    START,
    TABLES,
    ChangingRecordSource,
    DrawnView,
    OrdinaryGrammar,
    RecordSource,
    add_offered_option,
    draw_any_views,
    draw_ordinary_views,
    plan_catalog,
    rename_columns,
    widen,
    write_sql,
)
from support.settings import configured
from support.simulated.command_line import SYSTEMS, CommandLineDeployment
from support.simulated.sql_deployments import ViolationError
from support.simulated.stored_tables import _draw_plan

OPERATIONS = ("rebuild", "restore", "resize", "add column", "add aggregate", "add reader", "rename", "restore renamed")
# Of tables, of views, and of both.
RENAMED_COLUMNS = (("power", "cost", "amount"), ("k", "x"), ("meter", "t", "n"))
LOSSES = (SYSTEMS, ("storage",), ("kafka", "registry"), SYSTEMS, ("cassandra",))
PAUSE = timedelta(days=2)
# Late events come close to the horizon, but never lie behind it.
MAX_DELAY = RETENTION - timedelta(hours=1)
FIRST_RECORDS = 60
FURTHER_RECORDS = 12
ORDINARY_VIEWS = 3
# The rows of a view over the first records. Joins of all rows with all others would take minutes.
FITTING_SIZES = range(2, 150)
BACKUP = "/backup"
_CURRENT_ROWS = """
FROM (FROM sent_{} QUALIFY row_number() OVER (PARTITION BY id ORDER BY version DESC) = 1) WHERE NOT gone
"""


@cache
def _open_database():
    return duckdb.connect(config={"threads": 1}).execute(f"SET GLOBAL TimeZone = 'UTC'; {WINDOW_MACROS}")


def compute_rows(selects, records, now):
    """Return the rows of views by name, each of which can read the earlier ones. No code of the planner takes part."""
    with _open_database().cursor() as cursor:
        for table, rows in records.items():
            cursor.register(f"sent_{table}", pa.Table.from_pylist(rows))
        queries = {table: _CURRENT_ROWS if "version" in rows[0] else "FROM sent_{}" for table, rows in records.items()}
        selects = {table: query.format(table) for table, query in queries.items()} | selects
        for name, select in selects.items():
            cursor.execute(f"CREATE TEMP TABLE {name} AS {select.replace('now()', f'TIMESTAMPTZ {now.isoformat()!r}')}")
        return {name: list_rows(cursor.table(name).to_arrow_table()) for name in selects if name not in records}


class RetainedViews(CommandLineDeployment):
    """Takes some of `OPERATIONS` in turn. ``finished`` has those after which all views were right."""

    def __init__(self, seed: int, operations: Sequence[str], tables: str = TABLES) -> None:
        self._seed = seed
        self._operations = operations
        self._choices = random.Random(f"choices {seed}")
        self._grammar = OrdinaryGrammar(f"edits {seed}")
        self._source = ChangingRecordSource(seed) if tables == CHANGING_TABLES else RecordSource(seed)
        self._now = START
        self._first_records = self._source.draw(START, 3 * RETENTION, FIRST_RECORDS)
        self._records = defaultdict(list)
        self._tables = tables
        self._views = self._draw_views()
        # The rows of the view "buckets" that begin before this time may lack its added aggregate.
        self._added_from = None
        self._renamed_columns = ()
        self.finished = []
        plan = replace(
            _draw_plan(seed, 1),
            faults=(),
            failpoint_probability=0,
            network_conditions=NetworkConditions(),
            replica_conditions=ReplicaConditions(),
            checkpoint_seconds=10.0,
            max_fetch_records=60,
            rows_per_batch=100,
        )
        super().__init__(plan, plan_catalog(self._tables, self._views), int(1000 * START.timestamp()))

    def _draw_views(self) -> list[DrawnView]:
        """Consecutive seeds take the kinds of views in turn."""

        def has_fitting_size(selects):
            return all(
                len(rows) in FITTING_SIZES for rows in compute_rows(selects, self._first_records, START).values()
            )

        views = [DrawnView("buckets", self._grammar.draw_buckets())]
        for number in range(ORDINARY_VIEWS):
            kind = OrdinaryGrammar.KINDS[(self._seed * ORDINARY_VIEWS + number) % len(OrdinaryGrammar.KINDS)]
            views += draw_ordinary_views(self._seed, f"ordinary{number}", kind)
        return views + draw_any_views(self._seed, "arbitrary", has_fitting_size)

    async def operate(self) -> None:
        self._patch.setattr(consent, "confirm", self._refuse_question)
        self._patch.setattr(watch, "CHECK_SECONDS", 120.0)  # these checks are expensive, and each start has one
        self.trace.note(write_sql(self._tables, self._views))
        await self._run(partial(record_schemas, self.settings, self.catalog))  # as `fluvial init` does
        await self._send_records(self._first_records)
        await self._require_equal_views()
        for operation in self._operations:
            await self._let_events_expire()
            self.trace.note(f"operation: {operation}")
            await getattr(self, f"_{operation.replace(' ', '_')}")()
            await self._send_further_records()
            await self._require_equal_views()
            self._has_lost_system = False
            self.finished.append(operation)
        await self._let_events_expire()
        await self._send_further_records()
        await self._require_equal_views()

    def find_violations(self) -> list[str]:
        """Return what is wrong after the run."""
        return self._list_failures() or list(self._find_differences(self._compute_rows()))

    async def _let_events_expire(self) -> None:
        self._now += PAUSE
        self.kafka.start_ms += int(1000 * self._now.timestamp()) - self.kafka.now_ms
        await self._wait_until_none(self._find_waiting_horizons)
        await self._wait_until_none(self._find_unsaved, poll_seconds=5)  # Kafka keeps records for days
        await self._delete_processed_records()
        assert self.expired_records["readings"]

    def _list_origins_of_events(self) -> set[str]:
        """Readings leave Kafka even if they can change."""
        return super()._list_origins_of_events() | {"readings"}

    def _find_waiting_horizons(self) -> Iterator[str]:
        stages = [stage for process, worker in self._workers if process.alive for stage in worker.stages.values()]
        horizons = defaultdict(list)
        for stage in stages:
            for operator in stage.operators_of(TableOperator):
                horizons[stage.plan.tables[0].table.name].append(operator.table.history.horizon_ms)
        for table in ("readings", "visits"):
            if min(horizons[table], default=0) < 1000 * (self._now - RETENTION).timestamp():
                yield f"the horizons of {table} are {horizons[table]}"

    # --- operations

    async def _rebuild(self) -> None:
        """Rebuild all views, or only some, whose readers or inputs then stay."""
        names = [view.name for view in self._views]
        names = self._choices.choice([names, names, self._choices.sample(names, len(names) // 2)])
        former = read_deployment(self.settings).rebuilds
        await self._apply(partial(change.apply, rebuild=names))
        rebuilds = read_deployment(self.settings).rebuilds
        assert all(rebuilds[name] != former.get(name) for name in names)

    async def _restore(self) -> None:
        systems = LOSSES[self._seed % len(LOSSES)]
        self.trace.note(f"lost: {systems}")
        await self._run(partial(storage.backup, BACKUP))
        if "kafka" not in systems:
            await self._send_further_records()
        await self._stop_services()
        self._empty(systems)
        await self._start_services()
        await self._run(partial(storage.restore, BACKUP, None, yes=True))

    async def _resize(self) -> None:
        present_tasks = self.division.tasks or self.settings.kafka.partitions
        tasks = self._choices.choice([count for count in range(1, 5) if count != present_tasks])
        self.settings = configured(self.settings, worker={"parallelism": tasks})
        await self._apply(change.apply)
        assert self.division.tasks == tasks

    async def _add_column(self) -> None:
        self._tables = widen(self._tables)
        await self._apply(change.apply)

    async def _add_aggregate(self) -> None:
        """The command may ask, because older rows lack the new column."""
        buckets = self._views[0]
        self._views[0] = replace(
            buckets, select=buckets.select.replace(" AS x FROM (", f" AS x, {ADDED_AGGREGATE} FROM (", 1)
        )
        # The time of a local day is up to two hours after its start.
        self._added_from = self._now - RETENTION + timedelta(hours=2)
        await self._apply(partial(change.apply, yes=True))

    async def _add_reader(self) -> None:
        for view in (self._views[0], self._choices.choice(self._views[1:])):
            reader = DrawnView(f"{view.name}_reader", self._grammar.draw_reader(view.name))
            self._views.append(add_offered_option(self._views, reader))
            self.trace.note(str(self._views[-1]))
        await self._apply(change.apply)
        assert not any("does not have the records that follow its checkpoint" in line for line in self._output)

    async def _rename(self) -> None:
        """A table in Cassandra is replaced if its key is renamed. Nothing else may be lost."""
        self._renamed_columns = RENAMED_COLUMNS[self._seed % len(RENAMED_COLUMNS)]
        first_line = len(self._output)
        await self._apply(partial(change.apply, yes=True))
        losses = re.findall(r"^  LOSES +(.*(?:\n {11}.*)*)", "\n".join(self._output[first_line:]), re.MULTILINE)
        assert all(loss.startswith("its rows for a while") and "\n" not in loss for loss in losses), losses

    async def _restore_renamed(self) -> None:
        """The backup has the former names, unless an earlier operation has renamed the columns."""
        await self._run(partial(storage.backup, BACKUP))
        self._patch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)  # or the checkpoints would have all rows
        await self._rename()
        await self._send_further_records()
        await self._require_equal_views()
        await self._stop_services()
        self._empty(("storage", "cassandra"))
        await self._start_services()
        await self._run(partial(storage.restore, BACKUP, None, yes=True))

    async def _apply(self, command) -> None:
        messages = self._encode_records(self._source.draw(self._now, MAX_DELAY, FURTHER_RECORDS))
        self._install(Deployment(plan_catalog(*rename_columns(self._tables, self._views, self._renamed_columns))))
        await asyncio.gather(self._run(command), *(self._send_later(message) for message in messages))

    def _refuse_question(self, question: str) -> None:
        raise ViolationError(f"the command asks {question!r} after:\n" + "\n".join(self._output))

    # --- traffic and checks

    def _encode_records(self, records):
        for table, rows in records.items():
            self._records[table] += rows
        return [self._encode(table, row) for table, rows in records.items() for row in rows]

    async def _send_later(self, message) -> None:
        await asyncio.sleep(self._choices.choice([0, 4, 12]))
        await self._send([message])

    async def _send_records(self, records) -> None:
        await asyncio.gather(*(self._send([message]) for message in self._encode_records(records)))

    async def _send_further_records(self) -> None:
        await self._send_records(self._source.draw(self._now, MAX_DELAY, FURTHER_RECORDS))

    def _compute_rows(self):
        return compute_rows({view.name: view.select for view in self._views}, self._records, self._now)

    async def _require_equal_views(self) -> None:
        await self._wait_for_checkpoints(())
        await self._wait_until_none(partial(self._find_differences, self._compute_rows()), poll_seconds=5)

    def _find_differences(self, expected_rows) -> Iterator[str]:
        for view in self.catalog.views:
            expected = expected_rows[view.name]
            stored = self.stored_views.read(view)
            if view.name == "buckets" and self._added_from:
                expected = self._leave_out_unknown_aggregates(expected, stored)
            if difference := compare_rows(expected, stored):
                yield f"{view.name} differs from SQL: {difference}"

    def _leave_out_unknown_aggregates(self, expected, stored):
        """In a bucket with expired events, the added aggregate can be null. It is never wrong."""
        unknown = {(k, t) for k, t, _, _, added in stored if added is None and t < self._added_from}
        return [(k, t, n, x, None if (k, t) in unknown else added) for k, t, n, x, added in expected]
